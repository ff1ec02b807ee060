"""Finds the side effects that a rollback has undone, among the entries of the effect ledger. No I/O.

Such a side effect *binds* its agent until a turn reaches it again, or an operator writes it off. The ledger records
both, so the result is the same after a crash or a move. `participant.agents.rollbacks.undone_first` has the rules.

These do not bind, and delay a new side effect only briefly:
    * An entry without an `Entry.order`. An earlier release has written it, or the rules do not cover its turn.
    * A step about which an operator has decided, because a replay had left it over.
    * A call of an agent that is known to have no undone side effect. The rollback has taken all of that call back.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from blake3 import blake3

from participant.agents.replay.history import decode_page
from participant.agents.steps.side_effects import has_acted
from participant.effects.entries import LEFT_OVER, Entry, Kind, shown_call, step_around
from protocol.control.blocked_turns import BlockedTurn, SideEffect

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from participant.effects.recovery_history import RecoveryHistory
    from protocol.envelope import Envelope
    from protocol.restore.ancestry import Ancestry

_SHOWN_CHARS_MAX: Final = 160
_LISTED_MAX: Final = 50
_REASON: Final = (
    "a rollback has undone these side effects in the agent's state, and no turn has reached them again. The agent "
    "continues by itself if their turns are replayed. Otherwise reverse them, or plan to correct its state, and accept"
)
_REASON_IF_QUEUED: Final = (
    "a rollback has undone these side effects, and the next message is ahead of their turns. It could use up what "
    "they have spent. End it, or accept to let the queued messages run. Do not reverse the side effects: they are "
    "listed again if their turns then end without them"
)


class UndoneEffect(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A step, or the calls of a turn, that the agent's state no longer shows."""

    token: str
    """The id of its entry. For calls, that is the page of the replay history which lists them."""
    turn_id: bytes
    incarnation: int
    """The incarnation in which its turn ran. Input from a later one is new work."""
    shown: str
    is_finished: bool
    is_call: bool
    is_own_step: bool
    """Nothing inside it has acted, so its own outcome shows whether it has happened."""
    binds: bool
    is_queued: bool = False
    """Its turn is in the mailbox, behind a message that must not pass it."""


def is_undone(entry: Entry, history: RecoveryHistory) -> bool:
    """Whether an entry belongs to a turn that was undone, and nothing has accounted for it since."""
    if history.owner_of(entry) is not None or entry.assignments[-1].is_written_off:
        return False
    return entry.closed_after < 0 or bool(history.lost(entry))  # otherwise its turn has run again and ended


def find_effects(entries: Sequence[Entry], may_have_acted: Callable[[str], bool]) -> Iterator[UndoneEffect]:
    """Yield the side effects among one agent's undone entries. `may_have_acted` is asked about each callee."""
    by_id = {entry.token: entry for entry in entries}
    # A replay does not reach the steps inside a finished one, so the outermost step stands for them. If that one is
    # not undone, its turn was open in the epoch, and continues first.
    enclosing = {_outermost(entry, by_id).token for entry in entries if has_acted(entry) and step_around(entry.name)}
    for entry in entries:
        if (has_acted(entry) or entry.token in enclosing) and not step_around(entry.name):
            shown = shown_call(entry.name, entry.shown)
            yield _effect(
                entry, shown, binds=not entry.accepted.startswith(LEFT_OVER), is_own_step=entry.token not in enclosing
            )
        elif entry.kind is Kind.REPLAY_HISTORY and entry.result:
            targets = dict.fromkeys(request.target for _, request in decode_page(entry.result).requests)
            if targets:
                yield _effect(entry, f"a call of {', '.join(targets)}", binds=any(map(may_have_acted, targets)))


def without_repeated_calls(entries: Sequence[Entry], ancestry: Ancestry) -> Iterator[Entry]:
    """Leave out the pages of turns that have an entry which no rollback has undone.

    A replay moves a step's entry to its own turn, but leaves a page as it is. So a turn that repeats its calls writes a
    further page. A crash alone undoes no call, since the turn log has it before it is sent.
    """
    places = (entry.assignments[-1] for entry in entries)
    present = {place.message_id for place in places if not ancestry.undone(place.incarnation, place.after)}
    return (entry for entry in entries if entry.kind is not Kind.REPLAY_HISTORY or entry.message_id not in present)


def describe_block(agent: str, waiting: Envelope | None, effects: Sequence[UndoneEffect]) -> BlockedTurn:
    """Describe a blocked agent for an operator. `waiting` is the message at its head, if that must wait."""
    seen = agent, waiting and waiting.turn_id, [effect.token for effect in effects]
    in_doubt_first = sorted(effects, key=lambda effect: effect.is_finished)
    return BlockedTurn(
        id=blake3(msgspec.msgpack.encode(seen)).hexdigest(length=16),
        agent=agent,
        task="" if waiting is None else waiting.origin,
        type="" if waiting is None else waiting.type,
        cause="undone",
        reason=_REASON_IF_QUEUED if are_queued(effects) else _REASON,
        can_accept=True,
        effects=[SideEffect(effect.shown, effect.is_finished) for effect in in_doubt_first[:_LISTED_MAX]],
        effect_count=len(effects),
    )


def are_queued(effects: Sequence[UndoneEffect]) -> bool:
    """Whether an agent is blocked only by the order of its mailbox."""
    return all(effect.is_queued for effect in effects)


def _outermost(entry: Entry, by_id: dict[str, Entry]) -> Entry:
    while (outer := by_id.get(step_around(entry.name))) is not None:
        entry = outer
    return entry


def _effect(entry: Entry, shown: str, *, binds: bool, is_own_step: bool = False) -> UndoneEffect:
    place = entry.assignments[-1]
    return UndoneEffect(
        token=entry.token,
        turn_id=place.message_id,
        incarnation=place.incarnation,
        shown=shown[:_SHOWN_CHARS_MAX],
        is_finished=entry.ended,
        is_call=entry.kind is Kind.REPLAY_HISTORY,
        is_own_step=is_own_step,
        binds=binds and bool(entry.order),
    )
