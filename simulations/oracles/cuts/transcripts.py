"""Checks that both transcripts of a conversation agree with the messages in flight at a cut (invariant I5).

Utterances are numbered from 0. Each side stores how many it knows and the texts of the latest ones. If the sides
alternate, either exactly one has the floor or one utterance is in flight. One transcript is therefore a prefix of the
other. The missing utterances must be in the recorded channel or mailbox, once, in order and with the same texts.

The check uses no sequence numbers or markers. It finds what a reader of the two transcripts would notice.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Sequence


class Side(NamedTuple):
    """One side of a conversation at a cut."""

    who: str
    known: int
    """Number of utterances that this side knows."""
    last: Sequence[str]
    """Texts of the latest utterances."""
    floor: bool = False
    """This side has to speak next."""


class Utterance(NamedTuple):
    """An utterance in flight."""

    to: str
    number: int
    text: str


def check_conversation(
    epoch: int, name: str, one: Side, other: Side, on_its_way: Sequence[Utterance], *, turns: bool
) -> None:
    """Check one conversation at one cut.

    Args:
        epoch: Context for the failure message.
        name: The conversation's name.
        one: One side; in a lecture, the speaker.
        other: The other side.
        on_its_way: Utterances between them, in the order in which they will be heard.
        turns: The sides take turns; False: the first one lectures.

    Raises:
        Violation: I5.
    """
    ahead, behind = (one, other) if one.known >= other.known else (other, one)
    if not turns and ahead is not one:
        raise _violation(epoch, name, f"{other.who} has heard {other.known} of {one.known} utterances")
    if turns and len(on_its_way) + one.floor + other.floor != 1:
        floors = [side.who for side in (one, other) if side.floor]
        raise _violation(epoch, name, f"the floor is with {floors or 'nobody'}, and {len(on_its_way)} are on their way")
    numbers = [utterance.number for utterance in on_its_way]
    # A restarted listener only receives what was sent to its new process.
    first = behind.known if turns or behind.known else ahead.known - len(numbers)
    if numbers != list(range(first, ahead.known)):
        raise _violation(
            epoch,
            name,
            f"{ahead.who} knows {ahead.known} utterances and {behind.who} {behind.known}; on their way are {numbers}",
        )
    for utterance in on_its_way:
        if utterance.to != behind.who:
            raise _violation(
                epoch, name, f"utterance {utterance.number} is on its way to {utterance.to}, which has said it"
            )
    for number, text in [*_numbered(behind), *((said.number, said.text) for said in on_its_way)]:
        expected = dict(_numbered(ahead)).get(number, text)
        if expected != text:
            raise _violation(
                epoch, name, f"utterance {number} is {text!r} for {behind.who} and {expected!r} for {ahead.who}"
            )


def _numbered(side: Side) -> list[tuple[int, str]]:
    first = side.known - len(side.last)
    return [(first + index, text) for index, text in enumerate(side.last)]


def _violation(epoch: int, name: str, text: str) -> Violation:
    return Violation("I5", f"epoch {epoch}, talk {name}: {text}")
