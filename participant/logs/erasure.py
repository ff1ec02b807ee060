"""Removes some agents' messages from the records of an input log, for ``cleancut agent erase``. No I/O.

Each message is replaced by a receipt for its idempotency key. Record numbers, which epochs refer to, stay the same. A
rollback does not replay the message, and a sender's retry is still a duplicate.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

import msgspec

from participant.agents.hosting.host import decode_envelope
from participant.logs.inputs import InputRecord, LogRecord, TokensRecord, decode_records, encode_record
from participant.logs.segment import array_header
from protocol.sources import RECEIVED_TYPE

if TYPE_CHECKING:
    from participant.logs.parts import RecordRun
    from protocol.agent_selection import AgentSelection


class InputEraser:
    """Selects and replaces the inputs to `agents`, up to the position `through` if one is given."""

    def __init__(self, agents: AgentSelection, through: int | None = None) -> None:
        self._agents = agents
        self._through = through
        self.needle = agents.prefix.encode()
        """Input is stored uncompressed, so plain data without these bytes need not be decoded."""
        self.count = 0
        """The inputs that `edit` has replaced."""
        self.targets: set[str] = set()
        """The agents of the inputs that were selected."""

    def selects(self, position: int, record: LogRecord) -> bool:
        """Whether to erase a record. Cancellation requests, which have no digest, hold only ids."""
        if self._through is not None and position > self._through:
            return False
        if not isinstance(record, InputRecord) or not record.digest:
            return False
        envelope = decode_envelope(record.envelope)
        target: str = envelope.target
        if envelope.type == RECEIVED_TYPE and target not in self._agents:
            target = msgspec.msgpack.decode(envelope.body).get("agent", "")
        if target not in self._agents:
            return False
        self.targets.add(target)
        return True

    def edit(self, run: RecordRun) -> RecordRun:
        """Return consecutive records with the selected inputs replaced."""
        records = decode_records(array_header(run.records_count) + run.data, "the input log")
        count_before = self.count
        for index, record in enumerate(records):
            position = run.first + index
            if isinstance(record, InputRecord) and self.selects(position, record):
                receipt = TokensRecord(((record.token, record.digest, position),), times=(record.at,))
                records[index] = receipt if record.token else TokensRecord(())
                self.count += 1
        if self.count == count_before:
            return run
        return run._replace(data=b"".join(map(encode_record, records)))


class ErasableLog(Protocol):
    """What erasure needs of a `LogBackend`. Each method is safe to interrupt and to repeat."""

    def seal(self) -> None:
        """Make all existing records erasable as soon as one more record is durable."""
        ...

    def erase_inputs(self, eraser: InputEraser) -> None:
        """Durably replace the selected inputs. Blocks."""
        ...

    def purge(self, turns_before: int) -> None:
        """Drop the turns below this number, and delete the dropped records that `drop` leaves for later. Blocks."""
        ...
