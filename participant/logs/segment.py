"""The format of a log segment file: a header, then batches with checksums and a running hash.

::

    segment = "CLCTLOG2" | u32 length | u32 CRC | msgpack SegmentHeader | batches    created atomically with one batch
    batch   = header (60 bytes) | body | line feed
    body    = msgpack array, with the records of each part (`participant.logs.recovery`)

A batch is one write. Its header has its own CRC, its offset in the file, the number of its first item, how many items
there are, and the *chain*: H(chain before, numbers, body), 16 bytes of BLAKE3. The next segment's header has the chain
and size at which this segment ends.

Telling a torn write from corruption (design invariant I17):
    * Each batch header says whether everything before it was already durable. If such a header follows an invalid
      batch, that batch was once valid and is now corrupt.
    * Otherwise an invalid batch is *torn* if the file is too short for it, or if one of its disk sectors was never
      written and reads as zeros. (The header counts the sectors that are legitimately zero.) The crash then came before
      the sync, so nothing from there on was acknowledged, and the tail is discarded.
    * A complete but invalid batch is corrupt, since it may have been acknowledged.
    * Bytes beyond the size given in the next segment's header were written by a fenced process, and are ignored.

The loss of whole batches from the end of the log cannot be detected from one disk alone.
"""

from __future__ import annotations

import struct
import zlib
from typing import Final, NamedTuple

import msgspec
from blake3 import blake3

from protocol.errors import StoreError
from protocol.limits import LOG_BATCH_BYTES_MAX, LOG_HEADER_BYTES_MAX

_MAGIC: Final = b"CLCTLOG2"
_OLD_MAGIC: Final = b"CLCTLOG1"
"""Magic of the three separate logs of earlier versions (`participant.legacy.old_logs`)."""
_PREFIX: Final = struct.Struct(">8sII")
_BATCH_MAGIC: Final = b"CLB1"
_UNSYNCED_MAGIC: Final = b"CLB2"
"""In place of `_BATCH_MAGIC`: the batch before this one had not been synced."""
_BATCH: Final = struct.Struct(">4sIQQQIII16s")
# magic, CRC of the rest of the header, file offset, first number, time, record count, body length, sectors of zeros,
# chain
_CHECKED_FROM: Final = 8
_NUMBERS: Final = struct.Struct(">QQII")
_END: Final = b"\n"
"""The last byte of each batch. Because of it, the batch's last sector is never all zeros."""
_SECTOR: Final = 512
_ZEROS: Final = bytes(_SECTOR)
CHAIN_BYTES: Final = 16
BATCH_OVERHEAD: Final = _BATCH.size + len(_END)


class CorruptLog(StoreError):
    """A log is damaged, and records that were acknowledged may be lost."""

    def __init__(self, where: str, offset: int, reason: str) -> None:
        self.offset = offset
        super().__init__("open", where, f"damaged at byte {offset}: {reason}")


class PartPosition(msgspec.Struct, frozen=True, array_like=True):
    """The position of one log part (inputs, turns or steps) at the start of a segment."""

    first: int = 1
    """Number of its next record."""
    offset: int = 0
    """Total bytes ever written to this part."""
    start: int = 1
    """Ordinal of the first segment with live records of this part. The maximum over all headers applies."""


class SegmentHeader(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The header at the beginning of a segment."""

    kind: str
    """``log``; in a segment of an earlier version, the part that its log has."""
    cluster: str
    participant: str
    incarnation: int
    session: int
    """Session of the process that wrote the segment. Each process begins a segment of its own."""
    ordinal: int
    """Number of the segment, from 1. The file's name is made of it."""
    first: int
    """Number that the segment's first item has."""
    base: bool = False
    """Only in a segment of an earlier version: its log begins here."""
    chain: bytes = b""
    """The chain at the end of the segment before."""
    size: int = 0
    """Valid length of the previous segment, in bytes."""
    marks: tuple[PartPosition, ...] = ()
    """One for each part."""
    since: int = 0
    """If nonzero, this is a compacted segment that replaces all segments from that ordinal on.

    All of its bytes are valid, regardless of the next header's `size`.
    """


class Batch(NamedTuple):
    """Consecutive records that were written together."""

    first: int
    records_count: int
    at: int
    """Wall-clock time of the write in nanoseconds, for display only."""
    body: memoryview
    """msgpack array of the records."""
    damaged: bool = False
    """The body is not what was written."""


class End(NamedTuple):
    """The end of a segment's valid data."""

    size: int
    """Bytes."""
    next: int
    """Number of the next record."""
    chain: bytes


def segment_name(ordinal: int) -> str:
    """A segment's file name. Names in alphabetical order are in the order of their numbers."""
    return f"{ordinal:012d}.log"


def ordinal_of(name: str) -> int | None:
    """The number of a segment's file, None for other files."""
    stem = name.removesuffix(".log")
    return int(stem) if name.endswith(".log") and len(stem) == 12 and stem.isascii() and stem.isdigit() else None


# --- writing ----------------------------------------------------------------------------------------------------------


def encode_segment_header(header: SegmentHeader) -> tuple[bytes, End]:
    """Encode a segment's header. Returns its bytes, and where the first batch goes."""
    text = msgspec.msgpack.encode(header)
    data = _PREFIX.pack(_MAGIC, len(text), zlib.crc32(text)) + text
    return data, End(len(data), header.first, blake3(data).digest(length=CHAIN_BYTES))


def encode_batch(end: End, records: list[bytes], at: int, *, synced: bool = True) -> tuple[bytes, End]:
    """Encode a batch that is appended to a segment.

    Args:
        end: The segment's end, where the batch goes.
        records: At least one record, each encoded as one msgpack value.
        at: Wall clock, nanoseconds.
        synced: Whether all earlier batches are durable.

    Returns:
        The batch's bytes, and the segment's new end.
    """
    count = len(records)
    assert count, "a batch has records"
    body = b"".join([array_header(count), *records])
    chain = _chained(end.chain, end.next, at, count, body)
    tail = body + _END
    zeros = 0
    if _ZEROS in tail:
        # Sectors of the header are not counted, since the header is never all zeros.
        zeros = _zero_pieces(tail, end.size + _BATCH.size)
    header = _BATCH.pack(
        _BATCH_MAGIC if synced else _UNSYNCED_MAGIC, 0, end.size, end.next, at, count, len(body), zeros, chain
    )
    crc = zlib.crc32(header[_CHECKED_FROM:])
    data = b"".join((header[:4], crc.to_bytes(4, "big"), header[_CHECKED_FROM:], tail))
    return data, End(end.size + len(data), end.next + count, chain)


def array_header(count: int) -> bytes:
    """Return the msgpack header of an array with `count` values."""
    if count < 16:
        return bytes([0x90 | count])
    if count < 1 << 16:
        return b"\xdc" + count.to_bytes(2, "big")
    return b"\xdd" + count.to_bytes(4, "big")


def _chained(before: bytes, first: int, at: int, count: int, body: bytes | memoryview) -> bytes:
    hasher = blake3(before + _NUMBERS.pack(first, at, count, len(body)))
    hasher.update(body)
    return hasher.digest(length=CHAIN_BYTES)


# --- reading ----------------------------------------------------------------------------------------------------------


def decode_segment_header(data: bytes, where: str) -> tuple[SegmentHeader, End]:
    """Decode a segment's header from the first bytes of its file.

    Raises:
        CorruptLog: There is no valid header. It cannot be torn, since a segment gets its name only when it is durable.
    """
    if len(data) < _PREFIX.size:
        raise CorruptLog(where, 0, "too short to be a log's segment")
    magic, length, crc = _PREFIX.unpack_from(data)
    if magic not in {_MAGIC, _OLD_MAGIC}:
        raise CorruptLog(where, 0, "not a Cleancut log, or written in an unsupported format version")
    end = _PREFIX.size + length
    text = data[_PREFIX.size : end]
    if length > LOG_HEADER_BYTES_MAX or len(text) != length or zlib.crc32(text) != crc:
        raise CorruptLog(where, 0, "its header is unreadable")
    try:
        header = msgspec.msgpack.decode(text, type=SegmentHeader)
    except msgspec.MsgspecError as error:
        raise CorruptLog(where, 0, f"its header is invalid: {error}") from None
    return header, End(end, header.first, blake3(data[:end]).digest(length=CHAIN_BYTES))


def read_batches(
    data: bytes, start: End, where: str, *, size: int | None = None, salvage: bool = False
) -> tuple[list[Batch], End]:
    """Read the batches of a segment.

    Args:
        data: The whole file.
        start: Where the batches begin, from `decode_segment_header`.
        where: The file's path, for messages.
        size: The valid length according to the next segment, or None for the last one, whose tail may be torn.
        salvage: A batch with a good header and a damaged body is returned, too.

    Returns:
        The valid batches and their end, which is before the end of the file if the tail is torn.

    Raises:
        CorruptLog: There is corruption other than a torn tail.
    """
    limit = len(data) if size is None else size
    if limit > len(data):
        raise CorruptLog(where, len(data), f"the file ends here, but the next segment expects {limit} bytes")
    view = memoryview(data)[:limit]
    batches: list[Batch] = []
    end = start
    while end.size < limit:
        parsed = _batch_at(view, end)
        if parsed is None or parsed[0].damaged:
            corruption = "unreadable, and later segments follow" if size is not None else _not_torn(view, end)
            if not batches and (parsed is None or not salvage):
                break
            if batches and not corruption:
                break
            if parsed is None or not salvage:
                raise CorruptLog(where, end.size, corruption)
        batch, end = parsed
        batches.append(batch)
    if not batches:
        raise CorruptLog(where, start.size, "the first batch is unreadable, although it is written atomically")
    return batches, end


def _batch_at(view: memoryview, end: End) -> tuple[Batch, End] | None:
    fields = _header_at(view, end.size)
    if fields is None:
        return None
    _, first, at, count, length, _, chain = fields
    start = end.size + _BATCH.size
    stop = start + length
    if first != end.next or stop >= len(view):
        return None
    body = view[start:stop]
    damaged = view[stop] != _END[0] or _chained(end.chain, first, at, count, body) != chain
    return Batch(first, count, at, body, damaged), End(stop + len(_END), first + count, chain)


def _header_at(view: memoryview, offset: int) -> tuple[int, int, int, int, int, int, bytes] | None:
    """Offset, first number, time, count, length, zero sectors, chain; None if there is no header here."""
    if offset + _BATCH.size > len(view):
        return None
    magic, crc, own, first, at, count, length, zeros, chain = _BATCH.unpack_from(view, offset)
    if magic not in {_BATCH_MAGIC, _UNSYNCED_MAGIC} or own != offset or not count or length > LOG_BATCH_BYTES_MAX:
        return None
    if zlib.crc32(view[offset + _CHECKED_FROM : offset + _BATCH.size]) != crc:
        return None
    return own, first, at, count, length, zeros, chain


def _not_torn(view: memoryview, end: End) -> str:
    """Return why the invalid batch at `end` is corrupt, or "" if it is merely a torn write."""
    data = bytes(view[end.size :])
    later = data.find(_BATCH_MAGIC, 1)
    while later != -1:
        header = _header_at(view, end.size + later)
        if header is not None and header[1] > end.next:
            return f"unreadable, but a valid batch follows at byte {header[0]}"
        later = data.find(_BATCH_MAGIC, later + 1)
    header = _header_at(view, end.size)
    if header is None:
        # The rest is too short for a header, or a sector of the header was never written.
        torn = len(data) < _BATCH.size or _zero_pieces(data[: _BATCH.size], end.size) > 0
    else:
        _, _, _, _, length, zeros, _ = header
        rest = data[_BATCH.size : _BATCH.size + length + len(_END)]
        torn = len(rest) < length + len(_END) or _zero_pieces(rest, end.size + _BATCH.size) > zeros
    return "" if torn else "the last batch was written completely and does not verify"


def _zero_pieces(data: bytes, offset: int) -> int:
    """Count the disk sectors whose part in `data` is all zeros. `data` begins at this offset of the file."""
    count = 0
    start = 0
    while start < len(data):
        stop = min(len(data), start - (offset + start) % _SECTOR + _SECTOR)
        if not data[start:stop].strip(b"\0"):
            count += 1
        start = stop
    return count
