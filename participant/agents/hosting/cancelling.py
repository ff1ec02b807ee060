"""Orders to cancel, and the marks that they leave at an agent. Pure.

Rules:
    * An order names messages by their ids. "The running turn" is looked up once, before the order is logged. So an order
      that enters again after a rollback hits no later turn.
    * An order is a signal, so it waits for no turn. It leaves a *mark* in the journal of each message, which cuts save.
    * A marked message is handled to its end only if its handler has seen the cancellation. Commits that it had made
      before the order are made again after a rollback.
    * A commit after the handler has seen the cancellation says that it has *tidied up*, and the mark records that. The
      handler would tidy up once more if it started from its top. So it does not run again, unless it has begun more since.
    * After a rollback an order may come before its message. Its mark then waits for the message.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, TypeAlias, get_args

import msgspec

from participant.agents.messaging.messages import RESERVED_PREFIX
from participant.agents.scheduling.timers import is_tick
from protocol.calls import UNDO_PREFIX
from protocol.envelope import OUTSIDE
from protocol.epochs.journal import CANCEL, FinishedStep, Position
from protocol.errors import Refused
from protocol.headers import LEFT_OUT, ORDERED_BY
from protocol.limits import CANCEL_COMMITS_MAX, EARLY_CANCELS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from participant.agents.hosting.host import AgentHost
    from protocol.envelope import Envelope

WhenBusy: TypeAlias = Literal["wait", "cancel", "refuse"]
"""What a new input does if its agent has other work."""

Named: TypeAlias = tuple[bytes, int]
"""A message in an order: its id, and how often it is known to have committed."""

MARK: Final[Position] = (CANCEL, "order", 0, b"")
"""The position of the mark in a journal, and of the cancellation in a trail."""

_ORDERED: Final = "ordered"
_TIDIED_UP: Final = "tidied up"
_decode_order: Final = msgspec.msgpack.Decoder(list[Named]).decode


def check_when_busy(when_busy: object) -> None:
    """Raise `ValueError` unless this is a `WhenBusy`."""
    if when_busy not in get_args(WhenBusy):
        raise ValueError(f"when_busy is {when_busy!r:.60}; it must be wait, cancel or refuse")


def take_order(host: AgentHost, order: Envelope) -> None:
    """Mark the messages that an order names. A mark says in ``shown`` who has given the order."""
    here = {message.id: message for message, _ in host.unhandled()}
    by = dict(order.headers).get(ORDERED_BY, "") if order.source == OUTSIDE else order.source
    for identity, commits in _decode_order(order.body):
        message = here.get(identity)
        # An agent's order comes behind its request. So a request that is not here has been answered.
        if message is not None or order.source == OUTSIDE:
            turn = identity if message is None else message.turn_id
            put_mark(host, turn, new_mark(turn, commits, by))
    turns = {message.turn_id for message in here.values()}
    early = [turn for turn, journal in host.journals.items() if turn not in turns and MARK in journal]
    for turn in early[:-EARLY_CANCELS_MAX]:
        del host.journals[turn]
    host.touch()


def new_mark(turn: bytes, commits: int, by: str) -> FinishedStep:
    """The mark of a message that is known to have committed so often."""
    return FinishedStep(turn, CANCEL, MARK[1], 0, "done", msgspec.msgpack.encode(commits), _ORDERED, b"", by)


def put_mark(host: AgentHost, turn: bytes, mark: FinishedStep | None) -> None:
    """Write a mark into the journal of a turn. At a commit, the next turn gets that of the one before."""
    if mark is not None:
        host.journals.setdefault(turn, {}).setdefault(MARK, msgspec.structs.replace(mark, message_id=turn))


def tidied_mark(turn: bytes) -> FinishedStep:
    """The mark of a message whose handler has tidied up, with the commit that ends this turn."""
    return FinishedStep(turn, CANCEL, MARK[1], 0, "done", msgspec.msgpack.encode(0), _TIDIED_UP, b"", "")


def has_tidied_up(host: AgentHost, message: Envelope) -> bool:
    """Whether the handler of a marked message has committed since it saw the cancellation."""
    mark = mark_of(host, message)
    if mark is not None and not mark.reason:
        # A release that did not record it has made this mark. There, a commit after the order waited for the cancellation.
        return message.commits > msgspec.msgpack.decode(mark.result, type=int)
    return mark is not None and mark.reason == _TIDIED_UP


def mark_of(host: AgentHost, message: Envelope) -> FinishedStep | None:
    """None: no order has named this message, or it is an undo, which other agents may have followed already."""
    mark = host.journals.get(message.turn_id, {}).get(MARK) if host.journals else None
    return None if mark is None or message.type.startswith(UNDO_PREFIX) else mark


def why_left_out(message: Envelope) -> str:
    """Which restore has left an input out (`participant.logs.later_input`), in words; "": none has."""
    return message.headers[0][1] if message.headers and message.headers[0][0] == LEFT_OUT else ""


def is_due(host: AgentHost, message: Envelope) -> bool:
    """Whether a message is marked, and has made the commits again that it had made before the order."""
    mark = mark_of(host, message)
    return mark is not None and message.commits >= msgspec.msgpack.decode(mark.result, type=int)


def later_turns(host: AgentHost, message: Envelope) -> Iterator[bytes]:
    """Ids of the turns to which a message may have come before a rollback, beyond those that its order knew of."""
    for more in range(1, CANCEL_COMMITS_MAX + 1) if host.undone is not None else ():
        yield msgspec.structs.replace(message, commits=message.commits + more).turn_id


def work_of(host: AgentHost | None, coming: Iterable[Envelope] = (), asleep: Iterable[Envelope] = ()) -> list[Envelope]:
    """The messages that an order may name, that of the current turn first.

    `coming` are inputs that wait for the disk, and `asleep` is the mailbox of a turn that is not in memory.
    """
    found = [] if host is None else [message for message, _ in host.unhandled()]
    if host is not None and host.parked is not None:
        found.sort(key=lambda message: message.id != host.mailbox[0][0].id)
    return [
        each for each in (*asleep, *found, *coming) if not each.type.startswith(RESERVED_PREFIX) and not is_tick(each)
    ]


def in_the_way(
    agent: str, host: AgentHost | None, coming: Iterable[Envelope], when_busy: WhenBusy, asleep: Iterable[Envelope] = ()
) -> list[Named]:
    """The messages that a new input cancels: that of the current turn, and all inputs that wait.

    Raises:
        Refused: The agent is busy, and the input says ``refuse``.
    """
    work = work_of(host, coming, asleep)
    wanted = [message for message in work if host is None or mark_of(host, message) is None]
    if wanted and when_busy == "refuse":
        raise Refused(
            "agent-busy", f"{agent} is busy with a {wanted[0].type}; try again when that is done, or cancel it"
        )
    return [(message.id, message.commits) for message in wanted if message is work[0] or message.source == OUTSIDE]
