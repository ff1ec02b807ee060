"""The records of the write-ahead log of turns.

Records are flat msgpack arrays that begin with a number for their kind. One call in C decodes a whole batch. New fields
are only appended at the end, where older versions skip them.

A field's change has the form that it has in an epoch (`protocol.epochs.manifest.FieldRef`):

=========  ===================================================================================================
shape      `Change`
=========  ===================================================================================================
value      payload: the encoded value
value, in  payload: ``[nil, [edit, ...]]`` (`participant.state.long.edits`); removed: 0 for a list, 1 for a dict.
blocks     Older builds wrote no such mark, or ``[number of blocks, [[index, encoded block], ...]]``
keyed      payload: ``[[key, value], ...]`` of keys that were set; removed: ``[key, ...]``
whole      payload: what the agent's `capture` gave, encoded
=========  ===================================================================================================

cloudpickle values are byte strings.
"""

# No postponed annotations here: msgspec would compile each of them at every start.

from collections.abc import Iterable, Iterator
from typing import TypeAlias

import msgspec

from participant.logs.segment import Batch
from participant.state.changes import Change
from protocol.control.messages import Resume
from protocol.epochs.dead_letters import Letter
from protocol.epochs.journal import FinishedStep
from protocol.epochs.manifest import StopCause
from protocol.history.records import TAG
from protocol.shards import Shards

Send: TypeAlias = tuple[str, int, msgspec.Raw]
"""One message of a turn: participant whose channel it took (empty: it went to an agent here, or to one that nobody
hosts yet), number on that channel (0: none), encoded envelope."""
Timer: TypeAlias = tuple[int, msgspec.Raw]
"""A timer that a turn set: delay from the commit in nanoseconds, and encoded envelope."""
EmittedOutput: TypeAlias = tuple[bytes, str, bytes]
"""One output of a turn: id, sink, msgpack of plain data."""


class TurnRecord(msgspec.Struct, array_like=True, tag=1, gc=False):
    """A committed turn. Its parts take effect in this order."""

    agent: str
    message: bytes
    """Id of the message that the turn handled."""
    source: str
    """The participant from whose channel the message came; empty: from an agent here, a timer, or from outside."""
    number: int
    """The message's number on that channel; 0: there is no channel."""
    changes: list[Change]
    sends: list[Send]
    timers: list[Timer]
    outputs: list[EmittedOutput]
    steps: list[FinishedStep]
    """Only for the agent's history. A replay uses the effect ledger."""
    message_type: str
    """Registered name of the message's type."""
    sender: str
    """The agent that sent the message."""
    attempt: int
    at: int
    """Wall-clock time in nanoseconds. Used for display, and for timers after a reboot."""
    uptime: int = 0
    """Uptime of the computer in nanoseconds, if the turn set timers. They run from here (`protocol.system.uptime`)."""
    past: int = 0
    """The agent's history digest after the turn (`participant.agents.replay.history.next_history_digest`)."""
    version: int = 0
    """The version of the state that the turn ran on, or 0 if an older release did not log it."""
    state: bytes = b""
    """That state, if neither an epoch nor an earlier turn has it (`participant.agents.persistence.logged_state`)."""


class CommitRecord(TurnRecord, tag=30):
    """A turn ended by ``ctx.commit()``. Its message stays first in the mailbox, with its commit count incremented."""


class EndedRecord(msgspec.Struct, array_like=True, tag=2, gc=False):
    """A message became a dead letter, or its agent was stopped. No turn committed."""

    agent: str
    message: bytes
    source: str
    number: int
    stopped: bool
    """The agent was stopped, and the message stays the next to handle."""
    reason: str
    message_type: str
    sender: str
    attempts: int
    at: int
    letter: Letter | None = None
    """The dead letter. None: the agent was stopped, or an older build wrote this."""
    stop_cause: StopCause | None = None
    steps: tuple[FinishedStep, ...] = ()
    """The journal with which a stopped agent resumes."""


class ReceivedRecord(msgspec.Struct, array_like=True, tag=3, gc=False):
    """A message arrived over a channel and was still unhandled when its batch was written."""

    source: str
    number: int
    envelope: msgspec.Raw


class PositionRecord(msgspec.Struct, array_like=True, tag=4, gc=False):
    """An incoming channel was received up to this number. Accounts for markers, which have no record of their own."""

    source: str
    number: int


class SentRecord(msgspec.Struct, array_like=True, tag=5, gc=False):
    """An item was sent on a channel outside a turn.

    It is a marker or a forwarded message: external input, a message from another channel, or one that had waited for a
    route. Such a message already appears in an earlier record.
    """

    target: str
    number: int
    item: bytes
    """Encoded."""


class AcknowledgedRecord(msgspec.Struct, array_like=True, tag=6, gc=False):
    """The peer durably has everything up to this number, so it need not be sent again."""

    target: str
    number: int


class ProcessStartRecord(msgspec.Struct, array_like=True, tag=7, gc=False):
    """A new process of the participant begins to write. Versions before 0.3 also wrote one at each own checkpoint."""

    incarnation: int
    session: int
    versions: dict[str, int]
    """State version by agent id, or by kind for on-demand agents."""
    build: str
    boot: str = ""
    """Identifies the boot of the computer on which it runs (`protocol.system.uptime`)."""
    journaled: tuple[bytes, ...] = ()
    """Before version 0.3 only: messages whose turns resumed with a checkpoint's finished steps, and were not undone."""


class TakenRecord(msgspec.Struct, array_like=True, tag=8, gc=False):
    """A message from the input log is in its agent's mailbox."""

    position: int
    """The message's position in the input log."""
    envelope: msgspec.Raw


class DeliveredRecord(msgspec.Struct, array_like=True, tag=9, gc=False):
    """Sinks have durably accepted these outputs."""

    outputs: list[bytes]
    """Their ids."""


class StreamRecord(msgspec.Struct, array_like=True, tag=10, gc=False):
    """Sets a peer's session lineage. If it changes, the channels to and from that peer restart at number 1."""

    peer: str
    line: int


class FailedRecord(msgspec.Struct, array_like=True, tag=11, gc=False):
    """Handling a message failed, and it is kept for a retry."""

    agent: str
    message: bytes
    attempts: int
    """How often it has failed."""
    reason: str
    message_type: str
    at: int


class UndeliveredRecord(msgspec.Struct, array_like=True, tag=12, gc=False):
    """A message became a dead letter before it reached a mailbox."""

    agent: str
    """The agent that keeps it."""
    letter: Letter


class DecidedRecord(msgspec.Struct, array_like=True, tag=13, gc=False):
    """A dead letter was retried or dropped."""

    agent: str
    message: bytes
    retried: bool
    rejected: Letter | None = None
    """The retried message and its journal, if it was a rejected call instead of a dead letter."""


class ResumedRecord(msgspec.Struct, array_like=True, tag=14, gc=False):
    """A stopped agent was resumed."""

    agent: str


class ArrivedRecord(msgspec.Struct, array_like=True, tag=15):
    """Suspended agents were handed over to this participant. Their state is in the store."""

    order: Resume
    versions: dict[str, int]
    """Agent -> state version of its class."""
    at: int
    uptime: int
    """With `at`, the clock readings when the `Resume` command arrived (`protocol.system.uptime`)."""
    ledger: str
    """The effect ledger that the agents have here."""


class CallRecord(msgspec.Struct, array_like=True, tag=16, gc=False):
    """A running turn added to its journal, as for a call, or an agent sent a signal outside a turn."""

    agent: str
    entry: FinishedStep | None
    """The entry of a received message also removes that from the mailbox."""
    sends: list[Send]
    outputs: list[EmittedOutput] = []


class SignalsRecord(msgspec.Struct, array_like=True, tag=17, gc=False):
    """An agent consumed `count` signals (call answers and probes) from its mailbox."""

    agent: str
    count: int


class ShardsRecord(msgspec.Struct, array_like=True, tag=18):
    """The hosted shards changed. `closed` are those being handed over."""

    held: Shards
    closed: Shards


class BegunRecord(msgspec.Struct, array_like=True, tag=19, gc=False):
    """An on-demand agent was created by its first message."""

    agent: str
    version: int
    """State version of its class."""
    start: bytes
    """The encoded envelope for which its ``on_start`` is called."""


class WokenRecord(msgspec.Struct, array_like=True, tag=20, gc=False):
    """A sleeping agent was loaded."""

    agent: str
    version: int
    """State version of its class."""


class ForgottenRecord(msgspec.Struct, array_like=True, tag=21, gc=False):
    """An on-demand agent was deleted."""

    agent: str
    with_mailbox: bool
    """Whether its mailbox was deleted too. If not, pending messages from others create a new agent."""


class DiscardedRecord(msgspec.Struct, array_like=True, tag=22, gc=False):
    """All messages in the backlog of an agent that does not exist were cancelled. The agent was not created."""

    agent: str
    messages: list[bytes]


class OvertakingRecord(msgspec.Struct, array_like=True, tag=23, gc=False):
    """A message moved to the head of its mailbox, ahead of those of paused tasks."""

    agent: str
    turn_id: bytes


class HistoryRecord(msgspec.Struct, array_like=True, tag=TAG, gc=False):
    """A `protocol.history.records.Turn`, whose fields a replay skips."""


Record: TypeAlias = (
    TurnRecord
    | HistoryRecord
    | CommitRecord
    | WokenRecord
    | ForgottenRecord
    | DiscardedRecord
    | OvertakingRecord
    | CallRecord
    | SignalsRecord
    | ArrivedRecord
    | ShardsRecord
    | BegunRecord
    | EndedRecord
    | ReceivedRecord
    | PositionRecord
    | SentRecord
    | AcknowledgedRecord
    | ProcessStartRecord
    | TakenRecord
    | DeliveredRecord
    | StreamRecord
    | FailedRecord
    | UndeliveredRecord
    | DecidedRecord
    | ResumedRecord
)

encode_record = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Record]).decode


def decode_records(body: bytes | memoryview) -> list[Record]:
    """The records in a batch's body. Raises `ValueError` if it has anything else."""
    try:
        return _decode(body)
    except RecursionError:
        raise ValueError("a value is nested too deeply") from None


_split = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def history_in(batches: Iterable[Batch], after: int = 0) -> Iterator[bytes]:
    """Yield the encoded history records after this record number. Raises `ValueError` for an invalid batch."""
    for batch in batches:
        for record in map(bytes, _split(batch.body)[max(0, after + 1 - batch.first) :]):
            if record[1 if record[0] < 0xA0 else 3] == TAG:  # the header of an array has one byte or three
                yield record
