"""Determines from the files alone which segments of a log are live, and reads their records.

A log has three parts: inputs, turns and steps (`participant.logs.parts`). A batch has one item per part, either nil or
a run of records with its own checksum, so corruption in one part leaves the others readable.

Rules:
    * Every ordinal from 1 to the newest is covered by a segment. A compacted segment covers a range of ordinals; other
      files in that range are remnants of an interrupted deletion. Any other gap is corruption.
    * Each segment header has the final chain hash and size of its predecessor, and the position of each part.
    * (incarnation, session) never decreases between segments: an older process cannot write after a newer one.
"""

from __future__ import annotations

import struct
import zlib
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from participant.logs.compression import RECORD_BYTES_MIN, decompressed, stored_run
from participant.logs.encryption import KeySource, decrypted, encrypted, reencrypted
from participant.logs.parts import PartName, RecordRun
from participant.logs.segment import (
    Batch,
    CorruptLog,
    End,
    SegmentHeader,
    array_header,
    decode_segment_header,
    encode_batch,
    encode_segment_header,
    ordinal_of,
    read_batches,
)
from protocol.errors import ObjectCorrupt, StoreError
from protocol.limits import LOG_HEADER_BYTES_MAX, LOG_SEGMENTS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from protocol.storage.encrypted import Key

KIND: Final = "log"
_HEAD_BYTES: Final = LOG_HEADER_BYTES_MAX + 64
_JOINED_BYTES: Final = 256 * 1024
"""Short runs are joined up to this size when they are read."""
_NUMBERS: Final = struct.Struct(">QQ")
_NO_RUNS: Final = (msgspec.msgpack.encode(None),) * len(PartName)

_Item = tuple[int, int, int, bytes] | None
"""Number of the first record, how many there are, the checksum, and the records, compressed or encrypted or not."""
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(tuple[_Item, _Item, _Item]).decode
_split: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class LogIdentity(NamedTuple):
    """The owner of a log. Opening another owner's log is an error."""

    cluster: str
    participant: str


class Segment(NamedTuple):
    """A live segment of the log."""

    name: str
    header: SegmentHeader
    start: End
    """Where the segment's batches begin."""


class Contents(NamedTuple):
    """What a segment holds."""

    runs: tuple[list[RecordRun], ...]
    """The runs of records, indexed by `PartName`."""
    damage: dict[PartName, CorruptLog]
    """The error for each part that has lost records."""
    end: End


def encode_runs(runs: Mapping[PartName, RecordRun], key: KeySource | None = None) -> list[bytes]:
    """The items of a batch."""
    items = [*_NO_RUNS]
    for part, run in runs.items():
        data = run.data if len(run.data) < RECORD_BYTES_MIN else stored_run(part, run)  # saves a step two calls
        if key is not None:
            data = encrypted(data, key)
        items[part] = _encode((run.first, run.records_count, _checksum(run.first, run.records_count, data), data))
    return items


def _checksum(first: int, count: int, data: bytes) -> int:
    return zlib.crc32(data, zlib.crc32(_NUMBERS.pack(first, count)))


def newest_first(
    names: Iterable[str], read_head: Callable[[str, int], bytes], identity: LogIdentity | None, where: str
) -> Iterator[Segment]:
    """Lazily yield the live segments, newest first. Only the segments that the caller consumes are validated.

    Args:
        names: Files in the log's folder, in any order. Files that are not segments are skipped.
        read_head: Returns the first bytes of a file: at least the given number, or all if there are fewer.
        identity: The log must belong to this participant; None: to any.
        where: The folder, for messages.

    Raises:
        CorruptLog: A segment's header cannot be read, or the segments do not follow each other.
        StoreError: It is another participant's log, or has far too many segments.
    """
    files = sorted(((ordinal, name) for name in names if (ordinal := ordinal_of(name)) is not None), reverse=True)
    if len(files) > LOG_SEGMENTS_MAX:
        raise StoreError("open", where, f"{len(files)} segments exceed the limit of {LOG_SEGMENTS_MAX}")
    later: SegmentHeader | None = None
    for ordinal, name in files:
        if later is not None and ordinal >= oldest_in(later):
            continue
        path = f"{where}/{name}"
        header, start = decode_segment_header(read_head(name, _HEAD_BYTES), path)
        if identity is not None and (header.cluster, header.participant) != identity:
            raise StoreError(
                "open",
                path,
                f"this is the log of participant {header.participant} in cluster {header.cluster}; expected "
                f"{identity.participant} in {identity.cluster}. Each participant needs a local folder of its own",
            )
        if header.ordinal != ordinal:
            raise CorruptLog(path, 0, f"its header says that it is segment {header.ordinal}")
        if later is not None and ordinal != oldest_in(later) - 1:
            raise CorruptLog(path, 0, f"segment {later.ordinal} follows segment {ordinal}; those between are missing")
        if later is not None and (later.incarnation, later.session) < (header.incarnation, header.session):
            raise CorruptLog(path, 0, "a segment of an older session follows one of a newer session")
        yield Segment(name, header, start)
        later = header


def oldest_in(header: SegmentHeader) -> int:
    """Return the lowest ordinal that a segment covers."""
    return header.since or header.ordinal


def segments_of(
    names: Iterable[str], read_head: Callable[[str, int], bytes], identity: LogIdentity | None, where: str
) -> list[Segment]:
    """Return all live segments, oldest first. See `newest_first`."""
    segments = list(newest_first(names, read_head, identity, where))[::-1]
    for name, header, _ in segments:
        if header.kind != KIND or len(header.marks) != len(PartName):
            raise CorruptLog(
                f"{where}/{name}", 0, f"it belongs to a log of {header.kind}, which has a different format"
            )
    if segments and oldest_in(segments[0].header) != 1:
        raise CorruptLog(f"{where}/{segments[0].name}", 0, "the segments before it are missing")
    # A reader also gets here if the writer began a segment and dropped records after the names were listed.
    if any(mark.start > segments[-1].header.ordinal for segment in segments for mark in segment.header.marks):
        raise CorruptLog(f"{where}/{segments[-1].name}", 0, "the segments after it are missing")
    return segments


def contents_of(data: bytes, segment: Segment, size: int | None, following: Segment | None, where: str) -> Contents:
    """Read a segment.

    Args:
        data: The whole file.
        segment: Its header.
        size: The valid length of the newest segment, or None if its tail may be torn.
        following: The next segment; None: this is the newest.
        where: The file's path, for messages.

    Raises:
        CorruptLog: There is corruption, other than a torn tail, that cannot be attributed to one part.
        StoreError: A key is missing.
    """
    batches, end = _batches_of(data, segment, size, following, where)
    contents = Contents(tuple([] for _ in PartName), {}, end)
    for batch in batches:
        try:
            items = _decode(batch.body)
        except msgspec.MsgspecError, ValueError:
            raise CorruptLog(where, _offset(data, batch.body), "a batch of log records is unreadable") from None
        if batch.damaged:
            bad = [part for part, item in zip(PartName, items, strict=True) if item and not _is_intact(*item)]
            error = CorruptLog(
                where, _offset(data, batch.body), f"records of {' and '.join(map(str, bad or PartName))} do not verify"
            )
            if not bad:
                raise error
            contents.damage.update(dict.fromkeys(bad, error))
        for runs, item in zip(contents.runs, items, strict=True):
            if item is not None and (not batch.damaged or _is_intact(*item)):
                try:
                    runs.append(RecordRun(item[0], item[1], decompressed(decrypted(item[3], where))))
                except (ValueError, ObjectCorrupt) as reason:
                    raise CorruptLog(where, _offset(data, batch.body), str(reason)) from None
    return contents


def _batches_of(
    data: bytes, segment: Segment, size: int | None, following: Segment | None, where: str
) -> tuple[list[Batch], End]:
    if following is not None:
        size = len(data) if segment.header.since else following.header.size
    batches, end = read_batches(data, segment.start, where, size=size, salvage=True)
    if following is not None and not segment.header.since and end.chain != following.header.chain:
        raise CorruptLog(where, end.size, "its final chain hash does not match the header of the next segment")
    return batches, end


def reencrypted_segment(data: bytes, segment: Segment, following: Segment | None, key: Key, where: str) -> bytes:
    """Return a segment with all its records encrypted by `key`; unchanged if they are already.

    The result counts as compacted, so it can replace the file without any change to the next segment's header.

    Raises:
        CorruptLog: A batch is damaged. New checksums would hide that.
        StoreError: As `reencrypted`.
    """
    head, end = encode_segment_header(msgspec.structs.replace(segment.header, since=oldest_in(segment.header)))
    pieces = [head]
    has_changed = False
    for batch in _batches_of(data, segment, None, following, where)[0]:
        if batch.damaged:
            raise CorruptLog(where, _offset(data, batch.body), "a batch of log records does not verify")
        items = [*_NO_RUNS]
        for part, item in enumerate(_decode(batch.body)):
            if item is not None:
                first, count, _, old = item
                new = reencrypted(old, key, where)
                has_changed |= new != old
                items[part] = _encode((first, count, _checksum(first, count, new), new))
        piece, end = encode_batch(end, items, batch.at)
        pieces.append(piece)
    return b"".join(pieces) if has_changed else data


def _is_intact(first: int, count: int, checksum: int, data: bytes) -> bool:
    return min(first, count) > 0 and _checksum(first, count, data) == checksum


def _offset(data: bytes, body: memoryview) -> int:
    return data.find(body)


def runs_of(contents: Contents, part: PartName, first: int, end: int, where: str) -> Iterator[RecordRun]:
    """Yield a part's records in a segment. Raise `CorruptLog` unless they are exactly `first` to `end - 1`."""
    if part in contents.damage:
        raise contents.damage[part]
    joined: list[bytes] = []
    number = first
    size = 0
    for run in contents.runs[part]:
        if run.first != number:
            break
        if size + len(run.data) > _JOINED_BYTES and joined:
            yield RecordRun(first, number - first, b"".join(joined))
            joined = []
            first = number
            size = 0
        joined.append(run.data)
        number = number + run.records_count
        size = size + len(run.data)
    if number != end:
        raise CorruptLog(where, contents.end.size, f"its {part} end before record {number}, expected before {end}")
    if joined:
        yield RecordRun(first, number - first, b"".join(joined))


def batch_of(run: RecordRun, after: int, before: int | None) -> Batch | None:
    """The records of a run whose numbers lie between these two; None: it has none."""
    end = run.first + run.records_count
    first = max(run.first, after + 1)
    data = run.data
    count = min(end, before or end) - first
    if count <= 0:
        return None
    if count < run.records_count:
        data = b"".join(_split(array_header(run.records_count) + data)[first - run.first :][:count])
    return Batch(first, count, 0, memoryview(array_header(count) + data))
