"""Builds the records of the turn log, a participant's write-ahead log. No I/O.

How a driver uses it::

    writer.received(source, number, envelope, data)     # for each message that goes into a mailbox here
    writer.turn(...)                                    # when a turn commits
    for record in writer.take(): log.append(record)     # before anything is sent or acknowledged

A message that arrives and is handled between two calls of `take` needs only its turn's record, which names its origin.
Messages still in a mailbox at `take` are logged in full, because their senders discard them once acknowledged.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgspec

from participant.logs.turns.records import (
    AcknowledgedRecord,
    ArrivedRecord,
    CallRecord,
    CommitRecord,
    DeliveredRecord,
    EndedRecord,
    FailedRecord,
    PositionRecord,
    ProcessStartRecord,
    ReceivedRecord,
    Record,
    SentRecord,
    SignalsRecord,
    StreamRecord,
    TakenRecord,
    TurnRecord,
    encode_record,
)
from protocol.epochs.journal import RECEIVE, FinishedStep

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from participant.agents.hosting.turn import TurnResult
    from participant.state.changes import Change
    from protocol.envelope import Envelope
    from protocol.epochs.dead_letters import Letter
    from protocol.epochs.manifest import StopCause

_LOGGED = -1


class Committed(NamedTuple):
    """A turn that committed, for the log."""

    envelope: Envelope
    attempt: int
    result: TurnResult
    so_far: bool = False
    """See `CommitRecord`."""


class _Origin(NamedTuple):
    """The channel and sequence number of an unhandled message."""

    source: str
    number: int
    place: int
    """Index of its record in the pending list, or `_LOGGED` once it has been written."""


_HERE = _Origin("", 0, _LOGGED)


class TurnLogWriter:
    """Collects the records of one process of a participant, in order."""

    def __init__(self) -> None:
        self._waiting: list[bytes | tuple[bytes, ReceivedRecord] | None] = []
        self._origins: dict[bytes, _Origin] = {}
        self._positions: dict[str, int] = {}
        """Incoming channel -> highest number that a record names."""

    def process_started(
        self, incarnation: int, session: int, versions: Mapping[str, int], build: str, boot: str = ""
    ) -> None:
        """Write this process's first record. `boot` is the operating system's boot id (`protocol.system.uptime`)."""
        self._waiting.append(encode_record(ProcessStartRecord(incarnation, session, dict(versions), build, boot)))

    def arrived(self, record: ArrivedRecord) -> None:
        """Record that suspended agents were handed over to this participant."""
        self._waiting.append(encode_record(record))

    def received(self, source: str, number: int, envelope: Envelope, data: bytes) -> None:
        """A message came over a channel, and is in its agent's mailbox."""
        self._origins[envelope.id] = _Origin(source, number, len(self._waiting))
        self._positions[source] = number
        self._waiting.append((envelope.id, ReceivedRecord(source, number, msgspec.Raw(data))))

    def taken(self, position: int, data: bytes) -> None:
        """A message came out of the input log, and is in its agent's mailbox."""
        self._waiting.append(encode_record(TakenRecord(position, msgspec.Raw(data))))

    def turn(
        self,
        envelope: Envelope,
        *,
        changes: list[Change],
        sends: Iterable[tuple[str, int, bytes]],
        timers: Sequence[tuple[int, Envelope, bytes]],
        outputs: Iterable[tuple[bytes, str, bytes]],
        steps: Sequence[FinishedStep],
        attempt: int,
        at: int,
        uptime: int = 0,
        past: int = 0,
        so_far: bool = False,
        version: int = 0,
        state: bytes = b"",
    ) -> None:
        """A turn committed.

        Args:
            envelope: Envelope of the message that the turn handled. Its target is the agent.
            changes: Changes of the agent's state.
            sends: Messages that the turn sent, in order: participant of the channel (or empty), number on it (or 0),
                envelope.
            timers: Delay in nanoseconds, envelope, encoded envelope.
            outputs: Id, sink, encoded payload.
            steps: Finished steps, in the order in which they ended.
            attempt: From 1.
            at: Wall clock, nanoseconds.
            uptime: Uptime of the computer, nanoseconds.
            past: The agent's history digest after the turn.
            so_far: The turn ended with ``ctx.commit()``, so its message is not finished.
            version: The version of the state that the turn ran on.
            state: That state, encoded, if neither an epoch nor an earlier record has it.
        """
        source, number = ("", 0) if so_far else self._done(envelope.id)
        raw = msgspec.Raw
        self._waiting.append(
            encode_record(
                (CommitRecord if so_far else TurnRecord)(
                    envelope.target,
                    envelope.id,
                    source,
                    number,
                    changes,
                    [(target, sequence, raw(data)) for target, sequence, data in sends],
                    [(delay, raw(data)) for delay, _, data in timers],
                    list(outputs),
                    list(steps),
                    envelope.type,
                    envelope.source,
                    attempt,
                    at,
                    uptime if timers else 0,
                    past,
                    version,
                    state,
                )
            )
        )

    def ended(
        self,
        envelope: Envelope,
        *,
        stopped: bool,
        reason: str,
        attempts: int,
        at: int,
        letter: Letter | None = None,
        stop_cause: StopCause | None = None,
        steps: tuple[FinishedStep, ...] = (),
    ) -> None:
        """Record that a message became a dead letter, or that its agent was stopped."""
        if stopped:
            origin = self._origins.get(envelope.id, _HERE)
            source = origin.source
            number = origin.number
        else:
            source, number = self._done(envelope.id)
        self._waiting.append(
            encode_record(
                EndedRecord(
                    envelope.target,
                    envelope.id,
                    source,
                    number,
                    stopped,
                    reason,
                    envelope.type,
                    envelope.source,
                    attempts,
                    at,
                    letter,
                    stop_cause,
                    steps,
                )
            )
        )

    def add(self, record: Record) -> None:
        """An agent has changed outside of a turn."""
        self._waiting.append(encode_record(record))

    def add_encoded(self, record: bytes) -> None:
        self._waiting.append(record)

    def called(
        self,
        agent: str,
        entry: FinishedStep | None,
        sends: Iterable[tuple[str, int, bytes]],
        outputs: Iterable[tuple[bytes, str, bytes]] = (),
    ) -> None:
        """Record a call or signal that is sent before any turn commits. `sends` is as for `turn`."""
        routed = [(target, sequence, msgspec.Raw(data)) for target, sequence, data in sends]
        if entry is not None and entry.kind == RECEIVE:
            self._origins.pop(entry.key, None)
        self._waiting.append(encode_record(CallRecord(agent, entry, routed, list(outputs))))

    def signals(self, agent: str, identities: Sequence[bytes]) -> None:
        """Record that an agent consumed call answers or probes. Their arrival records keep the content."""
        for identity in identities:
            self._origins.pop(identity, None)
        self._waiting.append(encode_record(SignalsRecord(agent, len(identities))))

    def failed(self, envelope: Envelope, *, reason: str, at: int) -> None:
        """A message has failed and is handled again later. Its envelope says how often it has failed."""
        self._waiting.append(
            encode_record(FailedRecord(envelope.target, envelope.id, envelope.attempts, reason, envelope.type, at))
        )

    def position(self, source: str, number: int) -> None:
        """Everything up to this number of an incoming channel was received."""
        if self._positions.get(source, 0) < number:
            self._positions[source] = number
            self._waiting.append(encode_record(PositionRecord(source, number)))

    def sent(self, target: str, number: int, item: bytes) -> None:
        """Record an item that was sent outside a turn, such as a marker."""
        self._waiting.append(encode_record(SentRecord(target, number, item)))

    def forwarded(self, identity: bytes) -> None:
        """Forget the origin of a forwarded message. `sent` records its destination."""
        self._origins.pop(identity, None)

    def stream(self, peer: str, line: int) -> None:
        """Record the peer's session lineage, to which all later channel numbers belong."""
        self._waiting.append(encode_record(StreamRecord(peer, line)))
        self._positions.pop(peer, None)
        # Messages from the old lineage may be pending. A replay would mistake their numbers for the new channel's.
        self._origins = {message: origin for message, origin in self._origins.items() if origin.source != peer}

    def acknowledged(self, target: str, number: int) -> None:
        """A peer durably has everything up to this number."""
        self._waiting.append(encode_record(AcknowledgedRecord(target, number)))

    def delivered(self, outputs: Iterable[bytes]) -> None:
        """Sinks have durably taken these outputs."""
        self._waiting.append(encode_record(DeliveredRecord(list(outputs))))

    @property
    def waiting(self) -> bool:
        """Whether `take` would return anything."""
        return bool(self._waiting)

    def take(self) -> list[bytes]:
        """Return the records that are to be appended to the log now, in order."""
        records: list[bytes] = []
        for waiting in self._waiting:
            if waiting is None:
                continue
            if isinstance(waiting, bytes):
                records.append(waiting)
                continue
            identity, record = waiting
            records.append(encode_record(record))
            if identity in self._origins:
                self._origins[identity] = _Origin(record.source, record.number, _LOGGED)
        self._waiting = []
        return records

    def _done(self, identity: bytes) -> tuple[str, int]:
        """Forget a message that has been handled, and return where it came from."""
        origin = self._origins.pop(identity, _HERE)
        if origin.place != _LOGGED:
            self._waiting[origin.place] = None
        return origin.source, origin.number
