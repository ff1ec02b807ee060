"""One segment of a log on disk: a header, then batches. Each batch has a checksum and a chain over all before it.

::

    segment = "CLCTLOG2" | u32 length | u32 CRC | msgpack SegmentHeader | batches    made whole, with its first batch
    batch   = header (60 bytes) | body | line feed
    body    = msgpack array, with the records of each part (`participant.logs.recovery`)

A batch is one write. Its header has its own CRC, its offset in the file, the number of its first item, how many items
there are, and the *chain*: H(chain before, numbers, body), 16 bytes of BLAKE3. The next segment's header names the chain
and size at which this segment ends.

What damage means (I17):
    * A batch says whether all before it was durable when it was written. If such a header follows a bad batch, that batch
      was good once.
    * Otherwise a bad batch is *torn* if the file is too short for it, or if one of its disk sectors was never written and
      still reads as zeros. Then the process or the power ended before its sync, and nothing in it or after it was
      acknowledged. It is cut off. The header says how many sectors are zeros in the intact batch.
    * A batch that is complete and wrong is damaged, since it may have been acknowledged.
    * Bytes after the end that the next segment's header names are not read. A process that had been declared dead wrote
      them.

A file that has lost whole batches from its end is not noticed. Nothing on one disk can tell.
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
"""Of the three logs that earlier versions wrote (`participant.runtime.persistence.disk.old_logs`)."""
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


class Mark(msgspec.Struct, frozen=True, array_like=True):
    """Where a part of the log stands at the beginning of a segment."""

    first: int = 1
    """Number of its next record."""
    offset: int = 0
    """Bytes of all records that it has ever had."""
    start: int = 1
    """Its records count only from the segment with this number on. The highest value of all headers holds."""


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
    """How many bytes of the segment before count."""
    marks: tuple[Mark, ...] = ()
    """One for each part."""
    since: int = 0
    """Not 0: this was written again without dropped records, and stands for all segments from that number on. All its
    bytes count, whatever the next header says."""


class Batch(NamedTuple):
    """Records that follow each other."""

    first: int
    records_count: int
    at: int
    """Wall clock when it was written, nanoseconds: for people."""
    body: memoryview
    """msgpack array of the records."""
    damaged: bool = False
    """The body is not what was written."""


class End(NamedTuple):
    """The point in a segment up to which it counts."""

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
        synced: All before it is durable.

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
    """How a msgpack array of so many values begins."""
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
        raise CorruptLog(where, 0, "not a log of this program, or of another format version")
    end = _PREFIX.size + length
    text = data[_PREFIX.size : end]
    if length > LOG_HEADER_BYTES_MAX or len(text) != length or zlib.crc32(text) != crc:
        raise CorruptLog(where, 0, "its header is unreadable")
    try:
        header = msgspec.msgpack.decode(text, type=SegmentHeader)
    except msgspec.MsgspecError as error:
        raise CorruptLog(where, 0, f"its header is none: {error}") from None
    return header, End(end, header.first, blake3(data[:end]).digest(length=CHAIN_BYTES))


def read_batches(
    data: bytes, start: End, where: str, *, size: int | None = None, salvage: bool = False
) -> tuple[list[Batch], End]:
    """Read the batches of a segment.

    Args:
        data: The whole file.
        start: Where the batches begin, from `decode_segment_header`.
        where: The file's path, for messages.
        size: How many bytes count, as the next segment says; None for the last segment, whose tail may be torn.
        salvage: A batch with a good header and a damaged body is returned, too.

    Returns:
        All batches that count, and their end. If the tail is torn, that is before the end of the file.

    Raises:
        CorruptLog: There is damage that is no torn tail.
    """
    limit = len(data) if size is None else size
    if limit > len(data):
        raise CorruptLog(where, len(data), f"ends here; the segment after it was begun at byte {limit}")
    view = memoryview(data)[:limit]
    batches: list[Batch] = []
    end = start
    while end.size < limit:
        found = _batch_at(view, end)
        if found is None or found[0].damaged:
            why = "unreadable, and later segments follow" if size is not None else _not_torn(view, end)
            if not batches and (found is None or not salvage):
                break
            if batches and not why:
                break
            if found is None or not salvage:
                raise CorruptLog(where, end.size, why)
        batch, end = found
        batches.append(batch)
    if not batches:
        raise CorruptLog(where, start.size, "the first batch is unreadable; a segment is made together with it")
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
    """Why the bad batch here is damaged; "": its writing was interrupted."""
    data = bytes(view[end.size :])
    later = data.find(_BATCH_MAGIC, 1)
    while later != -1:
        header = _header_at(view, end.size + later)
        if header is not None and header[1] > end.next:
            return f"unreadable, but a batch that was good follows at byte {header[0]}"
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
    found = 0
    start = 0
    while start < len(data):
        stop = min(len(data), start - (offset + start) % _SECTOR + _SECTOR)
        if not data[start:stop].strip(b"\0"):
            found += 1
        start = stop
    return found
