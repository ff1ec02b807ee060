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
"""One timer that a turn set: nanoseconds from turn commit on, encoded envelope."""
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
    """Wall clock, nanoseconds. For people, and for timers after a restart of the computer."""
    uptime: int = 0
    """Uptime of the computer in nanoseconds, if the turn set timers. They run from here (`protocol.system.uptime`)."""
    past: int = 0
    """The agent's past after the turn (`participant.agents.replay.history.past_after`)."""
    version: int = 0
    """The state version that the turn was made on; 0: a release that logged none has written this."""
    state: bytes = b""
    """That state, if neither an epoch nor an earlier turn has it (`participant.agents.persistence.logged_state`)."""


class CommitRecord(TurnRecord, tag=30):
    """A turn that has ended with ``ctx.commit()``. Its message stays the next to handle, and counts one more commit."""


class EndedRecord(msgspec.Struct, array_like=True, tag=2, gc=False):
    """A message was put aside, or its agent was stopped. No turn committed."""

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
    """A message came over a channel and is in its agent's mailbox. It was not handled before the end of its batch."""

    source: str
    number: int
    envelope: msgspec.Raw


class PositionRecord(msgspec.Struct, array_like=True, tag=4, gc=False):
    """Everything up to this number of an incoming channel was received, with markers, which no other record names."""

    source: str
    number: int


class SentRecord(msgspec.Struct, array_like=True, tag=5, gc=False):
    """An item with this number left on a channel, and no turn sent it.

    It is a marker or a message. A message came from outside or from another channel, or it waited until somebody hosted
    its agent. The log has such a message already: as taken, received or sent.
    """

    target: str
    number: int
    item: bytes
    """Encoded."""


class AcknowledgedRecord(msgspec.Struct, array_like=True, tag=6, gc=False):
    """The peer durably has everything up to this number, so it need not be sent again."""

    target: str
    number: int


class LifeRecord(msgspec.Struct, array_like=True, tag=7, gc=False):
    """A new process of the participant begins to write. Versions before 0.3 also wrote one at each own checkpoint."""

    incarnation: int
    session: int
    versions: dict[str, int]
    """Agent, or kind of agents on demand -> state version of its class."""
    build: str
    boot: str = ""
    """Identifies the boot of the computer on which it runs (`protocol.system.uptime`)."""
    journaled: tuple[bytes, ...] = ()
    """Only before version 0.3: messages whose turns went on with finished steps from a checkpoint. These were not undone."""


class TakenRecord(msgspec.Struct, array_like=True, tag=8, gc=False):
    """A message from the input log is in its agent's mailbox."""

    position: int
    """The message's position in the input log."""
    envelope: msgspec.Raw


class DeliveredRecord(msgspec.Struct, array_like=True, tag=9, gc=False):
    """Sinks have durably taken these outputs."""

    outputs: list[bytes]
    """Their ids."""


class StreamRecord(msgspec.Struct, array_like=True, tag=10, gc=False):
    """From here on, channels to and from a peer belong to this line of the peer. With a new line, they begin at 1 again."""

    peer: str
    line: int


class FailedRecord(msgspec.Struct, array_like=True, tag=11, gc=False):
    """A message has failed and is handled again later, so it is still here."""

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
    """A stopped agent goes on."""

    agent: str


class ArrivedRecord(msgspec.Struct, array_like=True, tag=15):
    """Suspended agents are here from now on. The store has their state."""

    order: Resume
    versions: dict[str, int]
    """Agent -> state version of its class."""
    at: int
    uptime: int
    """The clocks when the order came (`protocol.system.uptime`)."""
    ledger: str
    """The effect ledger that the agents have here."""


class CallRecord(msgspec.Struct, array_like=True, tag=16, gc=False):
    """A running turn has made a call, or noted its error. Or an agent has sent a signal outside of a turn."""

    agent: str
    entry: FinishedStep | None
    sends: list[Send]


class SignalsRecord(msgspec.Struct, array_like=True, tag=17, gc=False):
    """An agent has taken so many answers and probes out of its mailbox."""

    agent: str
    count: int


class ShardsRecord(msgspec.Struct, array_like=True, tag=18):
    held: Shards
    closed: Shards


class BegunRecord(msgspec.Struct, array_like=True, tag=19, gc=False):
    """A message has begun an agent on demand."""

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
    """An agent on demand has ended for good."""

    agent: str
    with_mailbox: bool
    """Otherwise the messages of others begin a new one."""


class HistoryRecord(msgspec.Struct, array_like=True, tag=TAG, gc=False):
    """A `protocol.history.records.Turn`, whose fields a replay skips."""


Record: TypeAlias = (
    TurnRecord
    | HistoryRecord
    | CommitRecord
    | WokenRecord
    | ForgottenRecord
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
    | LifeRecord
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
    """The encoded records of the history among those after this number. Raises `ValueError`."""
    for batch in batches:
        for record in map(bytes, _split(batch.body)[max(0, after + 1 - batch.first) :]):
            if record[1 if record[0] < 0xA0 else 3] == TAG:  # the header of an array has one byte or three
                yield record
