"""Matches outgoing calls to journal entries, and records their answers. No I/O.

A turn's journal holds its finished steps and its calls until the turn commits, so that a replay does not repeat them.
Live execution and log replay call the same functions, so both reach the same state.

For each call entry, a snapshot contains exactly one of: the request, the answer in flight, or the answer in the entry.

A *lane* is the handler or one of its asyncio tasks, with a name that stays the same on replay.
"""

from __future__ import annotations

from collections import Counter, deque
from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple

import msgspec
from blake3 import blake3

from participant.agents.calls.answers import after_drop, is_withdrawn
from participant.agents.mailbox.cancelling import CLEANUP_SUFFIX, apply_cancellation, mark_failed_child
from participant.agents.steps.identity import Identity, Match, compare, decode_identity
from protocol.calls import (
    ANSWER_TYPE,
    CALL,
    CANCEL_TYPE,
    FAILING_TYPE,
    REJECTED,
    SIGNAL,
    Answer,
    decode_answer,
    decode_note,
)
from protocol.envelope import OUTSIDE
from protocol.epochs.journal import SEND, with_call_note
from protocol.ids import MESSAGE_ID_BYTES

if TYPE_CHECKING:
    from participant.agents.hosting.host import AgentHost
    from protocol.calls import CallNote
    from protocol.envelope import Envelope
    from protocol.epochs.journal import FinishedStep


class Request(NamedTuple):
    """The key by which a replay finds an equal call."""

    target: str
    name: str
    intent: bytes
    """Digest of the message."""


class RequestIds:
    """Assigns request ids to the calls of one attempt.

    A call that an earlier attempt made gets the same id, even if the calls are now made in another order. A call is
    *placed* if it is identified by its position in the handler, rather than by its content. `within` is the id of the
    enclosing step, if any.
    """

    def __init__(self, host: AgentHost, message: bytes, within: str = "") -> None:
        self._prefix = b"cleancut call\0" + message + host.id_bytes + (b"\0" + within.encode() if within else b"")
        self._counts: Counter[str] = Counter()
        self.unclaimed: dict[bytes, Request] = {}
        """Calls of earlier attempts that this attempt has not matched yet."""
        self._equal: dict[Request, deque[bytes]] = {}
        self._in_lane: dict[tuple[Request, str], deque[bytes]] = {}
        self._placed: dict[str, deque[bytes]] = {}
        self._by_lane: dict[tuple[str, str], deque[bytes]] = {}
        self._by_target: dict[tuple[str, str], deque[bytes]] = {}
        """The calls that may have side effects, by name and target."""
        self.identities: dict[bytes, bytes] = {}
        """The encoded identities of the calls of earlier attempts."""
        self.recorded: dict[bytes, tuple[Request, str]] = {}
        """All calls of earlier attempts, with their lanes."""
        self._cleanup: list[tuple[bytes, CallNote]] = []
        self.left_unsent: dict[bytes, bytes] = {}
        """The ids of calls that an earlier attempt had not sent, each with that of the next call that it did send."""
        self._made: Counter[str] = Counter()
        """The calls of this attempt by series. They are counted only if some were left unsent."""
        self._unsent: dict[bytes, None] = {}
        """The ids that this attempt has given out, and that neither have an entry nor are named in one."""
        for entry in host.journals.get(message, {}).values():
            if entry.kind == CALL and entry.shown == within:
                note = decode_note(entry.result)
                if note.unsent_before:
                    self.left_unsent |= dict.fromkeys(note.unsent_before, entry.key)
                if note.sentence and is_withdrawn(note):
                    continue  # it never happened, so this attempt may make it again, change it or leave it out
                self.unclaimed[entry.key] = Request(note.target, entry.name, entry.intent)
                self.recorded[entry.key] = self.unclaimed[entry.key], note.lane
                self.identities[entry.key] = entry.identity
                if note.lane.endswith(CLEANUP_SUFFIX):
                    self._cleanup.append((entry.key, note))
                else:
                    self._index(entry.key, note)
        self.used = set(self.unclaimed)

    def _index(self, request_id: bytes, note: CallNote) -> None:
        request = self.unclaimed[request_id]
        self._equal.setdefault(request, deque()).append(request_id)
        self._in_lane.setdefault((request, note.lane), deque()).append(request_id)
        if not note.read:
            self._by_lane.setdefault((request.name, note.lane), deque()).append(request_id)
            self._by_target.setdefault((request.name, request.target), deque()).append(request_id)
        if note.placed:
            self._placed.setdefault(request.name, deque()).append(request_id)

    def include_cleanup(self) -> None:
        """Let calls match an earlier run's cleanup, now that this run has received the cancellation too.

        The cancellation may have stopped a call before it was sent. That call has no entry, and must not take one.
        """
        for request_id, note in self._cleanup:
            self._index(request_id, note)
        self._cleanup.clear()

    def find_equal(self, request: Request, lane: str) -> bytes | None:
        """An unclaimed call that equals this one, of the same lane if there is one."""
        if not self.unclaimed:
            return None
        return self._first(self._in_lane.get((request, lane))) or self._first(self._equal.get(request))

    def find_same(self, request: Request, identity: Identity, lane: str, *, placed: bool) -> bytes | None:
        """An unclaimed call that equals this one, or else the next one if it is similar."""
        equal = self.find_equal(request, lane)
        if equal is not None or not self.unclaimed:
            return equal
        following = (
            self.find_by_position(request.name) if placed else self._first(self._by_lane.get((request.name, lane)))
        )
        return following if following is not None and self.is_same(following, request, identity) else None

    def is_same(self, request_id: bytes, request: Request, identity: Identity) -> bool:
        """Whether an unclaimed call is at least similar to this one."""
        recorded = decode_identity(self.identities[request_id])
        if recorded is None or self.unclaimed[request_id].target != request.target:
            return False
        return compare(recorded, identity) is not Match.DIFFERENT

    def find_replaced(self, request: Request, lane: str) -> bytes | None:
        """An unclaimed call that this one may be a changed version of: its lane's next, or one to the same agent."""
        in_lane = self._first(self._by_lane.get((request.name, lane)))
        if in_lane is not None:
            return in_lane
        return self._first(self._by_target.get((request.name, request.target)))

    def find_by_position(self, name: str) -> bytes | None:
        """The unclaimed call that the handler had made next with this type of message."""
        return self._first(self._placed.get(name))

    def _first(self, identities: deque[bytes] | None) -> bytes | None:
        while identities and identities[0] not in self.unclaimed:
            identities.popleft()
        return identities[0] if identities else None

    def new(self, request: Request, *, placed: bool) -> bytes:
        """The id of a new request. It is the same after a rollback, so the callee's steps keep their ids."""
        series = _series(request, placed=placed)
        while True:
            self._counts[series] += 1
            identity = self._id_at(series, self._counts[series])
            if identity not in self.used:
                self._unsent[identity] = None
                return identity

    def find_unsent(self, request: Request, *, placed: bool) -> bytes | None:
        """Count a call, and return its id if an earlier attempt has left it unsent."""
        series = _series(request, placed=placed)
        self._made[series] += 1
        identity = self._id_at(series, self._made[series])
        if identity not in self.left_unsent or identity in self.used or identity in self._unsent:
            return None
        self.used.add(identity)
        self._unsent[identity] = None
        return identity

    def note_sent(self, identity: bytes) -> tuple[bytes, ...]:
        """Note that a call gets its entry. Return the ids that were given out before its own, and still have none."""
        if identity not in self._unsent:
            return ()
        earlier = tuple(takewhile(identity.__ne__, self._unsent))
        for named in (*earlier, identity):
            del self._unsent[named]
        return earlier

    def give_back(self, identity: bytes) -> None:
        """Note that a call has taken a record, and will not use the id that it was given."""
        self._unsent.pop(identity, None)

    def _id_at(self, series: str, number: int) -> bytes:
        return blake3(self._prefix + f"\0{series}\0{number}".encode()).digest(MESSAGE_ID_BYTES)


def _series(request: Request, *, placed: bool) -> str:
    """Concurrent tasks make their calls in any order, so those are numbered among equal calls only."""
    return request.name if placed else f"{request.name}\0{request.target}\0{request.intent.hex()}"


def record_call(host: AgentHost, entry: FinishedStep) -> None:
    """Write the entry of a call into the journal of its turn."""
    host.journals.setdefault(entry.message_id, {})[entry.position] = entry


def remove_message(host: AgentHost, message_id: bytes) -> bytes | None:
    """Remove a message that the running turn has consumed, and return its encoding. None: it is not in the mailbox."""
    for index, (message, data) in enumerate(host.mailbox):
        if message.id == message_id:
            del host.mailbox[index]
            host.forget_journal(message.turn_id)
            host.calls_end_at_turn = None
            return data
    return None


def pop_signals(host: AgentHost, count: int) -> list[tuple[Envelope, bytes]]:
    """Remove the newest `count` signals (such as answers and probes) from a mailbox, and return them oldest first."""
    signals: list[tuple[Envelope, bytes]] = []
    others: list[tuple[Envelope, bytes]] = []
    while len(signals) < count and host.mailbox:
        message = host.mailbox.pop()
        (signals if message[0].version == SIGNAL else others).append(message)
    host.mailbox.extend(reversed(others))
    return signals[::-1]


def _answered(entry: FinishedStep, answer: Answer) -> FinishedStep:
    """Add an answer to a call entry. A retried dead letter is answered again, but a value or a rejection is final."""
    if entry.kind == SEND:
        return msgspec.structs.replace(entry, reason=REJECTED)
    earlier = decode_note(entry.result).answer
    if earlier is not None and (earlier.value or earlier.error):
        return entry
    is_withdrawal = answer == Answer(answer.request, answer.to)
    return with_call_note(entry, answer=None if is_withdrawal else answer)


def _note_if_set_aside(host: AgentHost, notice: Answer) -> None:
    if notice.cause != "awaits-code":
        return
    position = CALL, notice.to, 0, notice.request
    for journal in host.journals.values():
        if position in journal:
            journal[position] = with_call_note(journal[position], awaits_code=True)
            host.touch()


def apply_signal(host: AgentHost, message: Envelope) -> Answer | None:
    """Apply a signal, and return it if it is an answer.

    An answer is stored with its call, or dropped if the calling turn has ended. So is the rejection of a send.
    A deadlock probe changes nothing. The reply to an external call is only returned, for the key table.
    """
    if message.type == CANCEL_TYPE:
        apply_cancellation(host, message)
        if host.dead_letters and message.source != OUTSIDE:
            mark_failed_child(host.dead_letters, message, is_workflow=host.agent.__cleancut_fallback__ is not None)
    elif message.type == FAILING_TYPE:
        _note_if_set_aside(host, decode_answer(message.body))
    if message.type != ANSWER_TYPE:
        return None
    answer = decode_answer(message.body)
    if not answer.to:
        return answer
    position = SEND if answer.reason == REJECTED else CALL, answer.to, 0, answer.request
    for journal in host.journals.values():
        if position in journal:
            journal[position] = _answered(journal[position], answer)
            if answer.dropped and host.stop_cause is not None:
                reason = after_drop(host.stop_cause.reason, answer.request)
                host.stop_cause = msgspec.structs.replace(host.stop_cause, reason=reason)
            return answer
    # The calling turn may have become a dead letter. Its retry needs the answer.
    letter = host.dead_letters.find_by_request(answer.request)
    if letter is not None:
        steps = tuple(_answered(step, answer) if step.position == position else step for step in letter.steps)
        reason = after_drop(letter.reason, answer.request) if answer.dropped else letter.reason
        host.dead_letters.replace(msgspec.structs.replace(letter, steps=steps, reason=reason))
    return answer
