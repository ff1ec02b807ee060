"""For `parsers.py`: the readers of a coordinator's journal and snapshot, and of the records in a participant's log.

A checksum refuses nearly every changed input before the code behind it runs. So most of these put the right one on
first.
"""

import json
import zlib
from types import SimpleNamespace

import msgspec
from blake3 import blake3
from msgspec import inspect

from coordinator.runtime.raft import journal, snapshot_file
from coordinator.runtime.raft.seats import Members, Seat
from participant.effects import ledger
from participant.logs import input_summary, inputs, recovery, segment
from participant.logs.parts import Extent, PartName, RecordRun
from participant.logs.turns import records
from protocol.errors import StoreError

IDENTITY = {"cluster": "demo", "coordinator": "c1", "members": ["c1", "c2"]}
HEAD = journal._encode_head(IDENTITY)


def journal_batch(offset, keep):
    entries = [(b"one", keep, 1), (b"two", keep + 1, 2)]
    return journal._encode_batch(offset, keep, journal._HardState(1, 2, "c2", rejoining=False), entries)


FIRST = HEAD + journal_batch(len(HEAD), 1)
SECOND = journal_batch(len(FIRST), 2)


def journal_file(data):
    opened = journal.DurableJournal(SimpleNamespace(read=lambda _: data, truncate=lambda *_: None), IDENTITY)
    indexes = [index for _, index, _ in opened[:]]
    assert indexes == [indexes[0] + step for step in range(len(indexes))]


def journal_head(text):
    head = journal._FILE_HEADER.pack(journal._FILE_MAGIC, len(text), zlib.crc32(text)) + text
    journal_file(head + journal_batch(len(head), 1))


def journal_second_batch(data):
    size = journal._BATCH.size
    _, _, _, keep, commit, term, count, _, _, vote, rejoining = journal._BATCH.unpack(data[:size].ljust(size, b"\0"))
    numbers = (len(FIRST), keep, commit, term, count, len(data[size:]), zlib.crc32(data[size:]), vote, rejoining)
    crc = zlib.crc32(journal._BATCH.pack(b"", 0, *numbers)[journal._CHECKED_FROM :])
    journal_file(FIRST + journal._BATCH.pack(journal._BATCH_MAGIC, crc, *numbers) + data[size:])


def snapshot(body):
    head = snapshot_file._HEADER.pack(snapshot_file._MAGIC, zlib.crc32(body), len(body))
    found = snapshot_file.decode_snapshot(head + body, IDENTITY, "x")
    assert [type(record) for record in (found.state, *found.last, *found.previous)] == [str, *[bytes, int, int] * 2]


def snapshot_sample():
    members = Members(version=2, seats={"c1": Seat()}, removals={"c2": 1})
    made = snapshot_file.Snapshot(state="{}", last=(b"a", 2, 1), previous=(b"b", 1, 1), members=members)
    return snapshot_file.encode_snapshot(made, IDENTITY)[snapshot_file._HEADER.size :]


def log_runs(items):
    numbers = dict.fromkeys(("incarnation", "session", "ordinal", "first"), 1)
    header = segment.SegmentHeader(kind=recovery.KIND, cluster="a", participant="b", **numbers)
    head, start = segment.encode_segment_header(header)
    batch, _ = segment.encode_batch(start, [items, b"", b""], 1)
    contents = recovery.contents_of(head + batch, recovery.Segment("x", header, start), None, None, "x")
    for part in PartName:
        list(recovery.runs_of(contents, part, 1, 3, "x"))


def input_records(body):
    index = inputs.InputIndex()
    for number, record in enumerate(inputs.decode_records(body, "x"), 1):
        index.apply(number, record)
    return input_summary.encode_summary(1, index.state())


def summary(data):
    if found := input_summary.decode_summary(blake3(data).digest() + data, Extent(1, 9, 9)):
        inputs.InputIndex().load(found.index)


def step_records(body):
    found = ledger.EffectLedger()
    for change in ledger.decode_changes(body):
        found.apply(change)


def example(kind):
    """A value of this type, so that a new kind of record has its sample at once."""
    match kind:
        case inspect.StructType():
            return kind.cls(**{field.name: example(field.type) for field in kind.fields if field.required})
        case inspect.UnionType():
            return example(kind.types[0])
        case inspect.TupleType():
            return tuple(map(example, kind.item_types))
        case inspect.CollectionType():
            return (example(kind.item_type),)
        case inspect.DictType():
            return {example(kind.key_type): example(kind.value_type)}
        case inspect.EnumType():
            return next(iter(kind.cls))
        case inspect.LiteralType():
            return kind.values[0]
    plain = {inspect.StrType: "a", inspect.IntType: 1, inspect.BytesType: b"b", inspect.BoolType: True}
    return plain.get(type(kind))


def batches(union):
    """One for each kind of record, behind a record of the first kind."""
    examples = [example(kind) for kind in inspect.type_info(union).types]
    return [msgspec.msgpack.encode([examples[0], other]) for other in examples]


RUNS = b"".join(recovery.encode_runs({part: RecordRun(1, 2, b"\x01\x02") for part in PartName}))
INPUTS = batches(inputs.LogRecord)
STORED = {
    "journal.file": (journal_file, (StoreError,), [FIRST + SECOND, FIRST + SECOND[:-9]]),
    "journal.head": (journal_head, (StoreError,), [json.dumps(IDENTITY).encode()]),
    "journal.batch": (journal_second_batch, (StoreError,), [SECOND]),
    "journal.snapshot": (snapshot, (StoreError,), [snapshot_sample()]),
    "log.runs": (log_runs, (StoreError,), [RUNS]),
    "log.input": (input_records, (StoreError,), INPUTS),
    "log.summary": (summary, (), [input_records(sample)[32:] for sample in INPUTS]),
    # The callers of these two name the log and the record.
    "log.turns": (records.decode_records, (ValueError,), batches(records.Record)),
    "log.steps": (step_records, (ValueError, KeyError), batches(ledger.Change)),
}
