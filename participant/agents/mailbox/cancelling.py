"""Applies cancellation requests to an agent's messages. No I/O.

Rules:
    * A request names messages by id. "The running turn" is resolved once, before the request is logged, so a request
      that is redelivered after a rollback cannot hit a later turn.
    * A request is a signal: it takes effect without waiting for a turn. It leaves a *mark* in each message's journal,
      which snapshots save.
    * A marked message runs to completion only if its handler has seen the cancellation. Commits that it made before
      the request are repeated after a rollback.
    * A commit after the handler has seen the cancellation means that it has *cleaned up*, and the mark records that.
      A restarted handler would clean up twice, so it does not run again unless it has started more work since.
    * After a rollback, a request may arrive before its message. Its mark then waits for the message.
    * An operator's end of a turn is logged as a request too. After a rollback, its mark ends the message without a run.
    * The cancellation is forwarded to the calls that were sent before the handler received it. Every replay forwards it
      again, but never to later calls: those are the cleanup. Nor is it forwarded to a saga's compensations.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, TypeAlias, get_args

import msgspec

from participant.agents.messaging.messages import RESERVED_PREFIX
from participant.agents.scheduling.timers import is_tick
from protocol.calls import CALL, CHILD, UNDO_PREFIX, decode_note
from protocol.envelope import OUTSIDE
from protocol.epochs.journal import CANCEL, FinishedStep, Position
from protocol.errors import Refused
from protocol.headers import ENDED, LEFT_OUT, ORDERED_BY
from protocol.limits import CANCEL_COMMITS_MAX, EARLY_CANCELS_MAX

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator

    from participant.agents.hosting.interface import MailboxHost
    from participant.agents.mailbox.dead_letters import DeadLetterQueue
    from protocol.envelope import Envelope

WhenBusy: TypeAlias = Literal["wait", "cancel", "refuse"]
"""What a new input does if its agent has other work."""

CancelTarget: TypeAlias = tuple[bytes, int]
"""A message to cancel: its id, and how many times it is known to have committed."""

CANCELLATION: Final[Position] = (CANCEL, "order", 0, b"")
"""The position of the mark in a journal, and of the cancellation in a replay history."""

CLEANUP_SUFFIX: Final = " tidying"
"""Ends the lane of a call by code that has received the cancellation, so that a refund never matches a payment."""
COMPENSATION_LANE: Final = "compensation-"
"""Begins the lane of a saga's compensations."""

_ORDERED: Final = "ordered"
_ENDED: Final = "ended"
_CLEANED_UP: Final = "tidied up"
_decode_request: Final = msgspec.msgpack.Decoder(list[CancelTarget]).decode


def check_when_busy(when_busy: object) -> None:
    """Raise `ValueError` unless this is a `WhenBusy`."""
    if when_busy not in get_args(WhenBusy):
        raise ValueError(f"when_busy is {when_busy!r:.60}; it must be wait, cancel or refuse")


def apply_cancellation(host: MailboxHost, request: Envelope) -> None:
    """Mark the messages that a cancellation request names. The mark's ``shown`` field holds the requester."""
    pending = {message.id: message for message, _ in host.unhandled()}
    requester = dict(request.headers).get(ORDERED_BY, "") if request.source == OUTSIDE else request.source
    for identity, commits in _decode_request(request.body):
        message = pending.get(identity)
        # An agent's cancellation arrives after its call, so a call that is no longer pending has been answered.
        if message is not None or request.source == OUTSIDE:
            turn = identity if message is None else message.turn_id
            mark = new_mark(turn, commits, requester)
            if ENDED in request.headers:
                host.journals.get(turn, {}).pop(CANCELLATION, None)  # it may have been cancelled first
                mark = msgspec.structs.replace(mark, reason=_ENDED)
            put_mark(host, turn, mark)
    turns = {message.turn_id for message in pending.values()}
    early = [turn for turn, journal in host.journals.items() if turn not in turns and CANCELLATION in journal]
    for turn in early[:-EARLY_CANCELS_MAX]:
        del host.journals[turn]
    host.touch()


def mark_failed_child(letters: DeadLetterQueue, request: Envelope, *, is_workflow: bool) -> None:
    """Mark the dead letter of a cancelled child, or of a call that awaits its code, so that a retry only cleans up."""
    for identity, commits in _decode_request(request.body):
        letter = letters.get(identity)
        if letter is None or not (is_workflow or letter.cause == "awaits-code"):
            continue
        if not any(step.kind == CANCEL for step in letter.steps):
            mark = new_mark(letter.message.turn_id, commits, request.source)
            letters.replace(msgspec.structs.replace(letter, steps=(*letter.steps, mark)))


def new_mark(turn: bytes, commits: int, by: str) -> FinishedStep:
    """Create the mark for a message that is known to have committed `commits` times."""
    return FinishedStep(turn, CANCEL, CANCELLATION[1], 0, "done", msgspec.msgpack.encode(commits), _ORDERED, b"", by)


def put_mark(host: MailboxHost, turn: bytes, mark: FinishedStep | None) -> None:
    """Write a mark into a turn's journal, unless it has one. At a commit, the next turn inherits the mark."""
    if mark is not None:
        host.journals.setdefault(turn, {}).setdefault(CANCELLATION, msgspec.structs.replace(mark, message_id=turn))


def cleaned_up_mark(turn: bytes) -> FinishedStep:
    """Create the mark for a message whose handler cleaned up in the commit that ends this turn."""
    return FinishedStep(turn, CANCEL, CANCELLATION[1], 0, "done", msgspec.msgpack.encode(0), _CLEANED_UP, b"", "")


def has_cleaned_up(host: MailboxHost, message: Envelope) -> bool:
    """Whether the handler of a marked message has committed since it saw the cancellation."""
    mark = mark_of(host, message)
    if mark is not None and not mark.reason:
        # Older releases did not record cleanup. In them, any commit after the request followed the cancellation.
        return message.commits > msgspec.msgpack.decode(mark.result, type=int)
    return mark is not None and mark.reason == _CLEANED_UP


def mark_of(host: MailboxHost, message: Envelope) -> FinishedStep | None:
    """The message's cancellation mark, if any. An undo cannot be cancelled: other agents may have followed it."""
    mark = host.journals.get(message.turn_id, {}).get(CANCELLATION) if host.journals else None
    return None if mark is None or message.type.startswith(UNDO_PREFIX) else mark


def ended_by(host: MailboxHost, message: Envelope) -> str | None:
    """Who has ended a message that a rollback has brought back. None if nobody has, or it has commits to repeat."""
    mark = mark_of(host, message)
    return mark.shown if mark is not None and mark.reason == _ENDED and is_due(host, message) else None


def forget_early_mark(host: MailboxHost, message: Envelope) -> None:
    """Drop the mark of a message that has just ended. It would hit the next input with the same idempotency key."""
    if host.journals.get(message.id, {}).keys() == {CANCELLATION}:
        del host.journals[message.id]
        host.touch()


def why_left_out(message: Envelope) -> str:
    """Describe the restore that skipped this input (`participant.logs.later_input`), or return "" if none did."""
    return message.headers[0][1] if message.headers and message.headers[0][0] == LEFT_OUT else ""


def is_due(host: MailboxHost, message: Envelope) -> bool:
    """Whether a message is marked, and has repeated all the commits that it made before the request."""
    mark = mark_of(host, message)
    return mark is not None and message.commits >= msgspec.msgpack.decode(mark.result, type=int)


def calls_to_cancel(entries: Iterable[FinishedStep], unreached: Container[bytes] = ()) -> dict[str, list[CancelTarget]]:
    """Select the requests to which a turn forwards its cancellation, by their target.

    Args:
        entries: Entries of the turn's journal, in order.
        unreached: If the cancellation is being replayed, the requests that this run has not made yet.
    """
    requests: dict[str, list[CancelTarget]] = {}
    follows_mark = False
    for entry in entries:
        follows_mark = follows_mark or entry.kind == CANCEL
        if entry.kind != CALL or entry.shown == CHILD:  # a started child is a task of its own
            continue
        note = decode_note(entry.result)
        # Releases before 0.5.0 did not set the flag, so their cleanup shows only in the order of the journal.
        is_cleanup = note.after_cancel or (follows_mark and entry.key in unreached)
        is_compensation = note.lane.startswith(COMPENSATION_LANE)
        if note.answer is None and not (note.read or is_cleanup or is_compensation):
            requests.setdefault(note.target, []).append((entry.key, 0))
    return requests


def later_turns(host: MailboxHost, message: Envelope) -> Iterator[bytes]:
    """Ids of later turns that the message may have reached before a rollback, unknown to the cancellation request."""
    if host.undone_effects is None:
        return
    for more in range(1, CANCEL_COMMITS_MAX + 1):
        yield msgspec.structs.replace(message, commits=message.commits + more).turn_id


def cancellable_messages(
    host: MailboxHost | None, coming: Iterable[Envelope] = (), asleep: Iterable[Envelope] = ()
) -> list[Envelope]:
    """The messages that can be cancelled, starting with that of the current turn.

    `coming` are inputs that are not yet durable, and `asleep` is the mailbox of a turn that was evicted from memory.
    """
    pending = [] if host is None else [message for message, _ in host.unhandled()]
    if host is not None and host.parked is not None:
        pending.sort(key=lambda message: message.id != host.mailbox[0][0].id)
    return [
        message
        for message in (*asleep, *pending, *coming)
        if not message.type.startswith(RESERVED_PREFIX) and not is_tick(message)
    ]


def messages_to_cancel(
    agent: str,
    host: MailboxHost | None,
    coming: Iterable[Envelope],
    when_busy: WhenBusy,
    asleep: Iterable[Envelope] = (),
) -> list[CancelTarget]:
    """The messages that a new input cancels: that of the current turn, and all inputs that wait.

    Raises:
        Refused: The agent is busy, and the input says ``refuse``.
    """
    work = cancellable_messages(host, coming, asleep)
    wanted = [message for message in work if host is None or mark_of(host, message) is None]
    if wanted and when_busy == "refuse":
        raise Refused(
            "agent-busy", f"{agent} is busy with a {wanted[0].type}; try again when that is done, or cancel it"
        )
    return [(message.id, message.commits) for message in wanted if message is work[0] or message.source == OUTSIDE]


def is_undoing(lane: str) -> bool:
    """Whether a lane is that of a cancelled turn's cleanup, or of a saga's compensations."""
    return lane.endswith(CLEANUP_SUFFIX) or lane.startswith(COMPENSATION_LANE)
