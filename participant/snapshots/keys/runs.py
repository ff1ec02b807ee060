"""The two kinds of data in a key table: a `Batch` of changes in memory, and the immutable `SortedRun` that it becomes.

A run's rows are in a local temporary file, because the router must recognize a duplicate without waiting. Its replies
are in `Block`s, which stay in the store until a caller asks for one. `protocol.epochs.key_runs` has the format.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING, Final
from zlib import crc32

import msgspec

from protocol.calls import Answer, decode_answer
from protocol.epochs.key_runs import ROW, Row, decode_entry, decode_rows
from protocol.errors import ObjectCorrupt

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator

    from participant.snapshots.packing import EncodingLimits
    from participant.snapshots.scratch import NewScratch, Scratch
    from protocol.epochs.manifest import ChunkRef

_PAGE_ROWS: Final = 64
PAGE_BYTES: Final = _PAGE_ROWS * ROW.size
"""A lookup reads about one page of each run. Memory holds 12 bytes per page."""
_FINGERPRINT: Final = slice(8, 10)
"""These bytes of a message id are independent of the id's position in a run."""
_FINGERPRINTED_PAGES_MAX: Final = 4_096
"""Bounds a run's fingerprints to 512 KiB. Most runs are smaller than that."""
ROWS_PER_STEP: Final = 128
"""Rows processed between two yields."""
BLOCK_HEADER_BYTES: Final = 5
EMPTY_BLOCK: Final = b"\xdd\0\0\0\0"
"""Replaces a block that was damaged in the store."""


class Block:
    """Replies that are stored as one chunk. Runs share a block for as long as it is not rewritten."""

    __slots__ = ("data", "ref", "size", "spilled")

    def __init__(self, size: int = 0, data: bytes | None = None, ref: ChunkRef | None = None) -> None:
        self.size = size
        self.data = data
        """Set while the block is in memory."""
        self.ref = ref
        """Its chunk in the newest committed epoch, or None if no epoch has stored it yet."""
        self.spilled: tuple[Scratch, int] | None = None
        """The temporary file and offset at which it waits for an epoch."""

    def local(self) -> bytes | None:
        """Return the block's bytes, or None if only the store has them."""
        if self.spilled is None:
            return self.data
        scratch, start = self.spilled
        return scratch.read(start, start + self.size)


class ReplyLocation(msgspec.Struct, frozen=True, gc=False):
    """Where a reply is."""

    block: Block
    offset: int
    size: int

    def decode(self, block_data: bytes) -> tuple[str, Answer] | None:
        """Return the agent and its reply, or None if the block was lost."""
        entry = block_data[self.offset : self.offset + self.size]
        if not entry:
            return None
        agent, reply = decode_entry(entry)
        return agent, decode_answer(reply)


class SortedRun:
    """Rows sorted by message id. It is filled once, with `append`, and never changes afterwards."""

    def __init__(self, scratch: Scratch) -> None:
        self._scratch = scratch
        self._first_ids = array("Q")
        """The first 8 bytes of each page."""
        self._checksums = array("I")
        self._fingerprints: list[bytes] = []
        """For each page, two bytes of each id. With them, only one new key in 500 needs a read."""
        self.blocks: list[Block] = []
        self.oldest = 0
        """The lowest `Row.at`."""
        self.index: tuple[ChunkRef, ...] = ()
        """The chunks of its rows in the newest committed epoch. Empty if no epoch has stored them yet."""

    @property
    def count(self) -> int:
        """The number of rows."""
        return self._scratch.size // ROW.size

    @property
    def has_replies(self) -> bool:
        """Whether any row may have a reply."""
        return bool(self.blocks)

    def append(self, rows: bytes) -> None:
        """Add encoded rows. Every call but the last must add complete pages."""
        for start in range(0, len(rows), PAGE_BYTES):
            self._first_ids.append(int.from_bytes(rows[start : start + 8]))
            self._checksums.append(crc32(rows[start : start + PAGE_BYTES]))
            if len(self._fingerprints) < _FINGERPRINTED_PAGES_MAX:
                self._fingerprints.append(_fingerprints_of(rows[start : start + PAGE_BYTES]))
        self._scratch.append(rows)

    def keys(self, message: bytes) -> list[Row]:
        """Return the rows of a message: several only if its key was used for several agents."""
        prefix = int.from_bytes(message[:8])
        end = bisect_right(self._first_ids, prefix)
        # Nearly every lookup is for a new key, and ends here. Equal prefixes can span pages, so they are searched.
        is_filtered = 0 < end <= len(self._fingerprints) and self._first_ids[end - 1] != prefix
        if is_filtered and self._fingerprints[end - 1].find(message[_FINGERPRINT]) < 0:
            return []
        rows = []
        first_page = max(0, bisect_left(self._first_ids, prefix) - 1)
        for number in range(first_page, end):
            page = self._page(number)
            offset = page.find(message)
            while offset >= 0:
                if offset % ROW.size == 0:
                    rows.append(Row(*ROW.unpack_from(page, offset)))
                offset = page.find(message, offset + 1)
        return rows

    def reply(self, message: bytes, owner: bytes) -> tuple[bool, ReplyLocation | None]:
        """Return whether the input has a row here, which hides older ones, and where its reply is."""
        for row in self.keys(message):
            if row.owner == owner:
                return True, ReplyLocation(self.blocks[row.block], row.offset, row.size) if row.size else None
        return False, None

    def pages(self) -> Iterator[bytes]:
        """Yield the encoded rows."""
        return map(self._page, range(len(self._checksums)))

    def rows(self) -> Iterator[Row]:
        """Yield the rows in order."""
        for page in self.pages():
            yield from decode_rows(page)

    def _page(self, number: int) -> bytes:
        start = number * PAGE_BYTES
        page = self._scratch.read(start, min(start + PAGE_BYTES, self._scratch.size))
        # A flipped bit would make a duplicate look new.
        if crc32(page) != self._checksums[number]:
            remedy = "checksum mismatch. Restart the participant to copy them from the store again"
            raise ObjectCorrupt("get", "the local copy of the idempotency keys", remedy)
        return page


def _fingerprints_of(page: bytes) -> bytes:
    fingerprints = bytearray(len(page) // ROW.size * 2)
    fingerprints[0::2] = page[_FINGERPRINT.start :: ROW.size]
    fingerprints[1::2] = page[_FINGERPRINT.start + 1 :: ROW.size]
    return bytes(fingerprints)


class RunWriter:
    """Builds a run. With `spill`, large blocks wait for their epoch in a temporary file instead of in memory."""

    def __init__(self, new_scratch: NewScratch, limits: EncodingLimits, *, spill: bool = False) -> None:
        self._run = SortedRun(new_scratch())
        self._limits = limits
        self._spill = new_scratch() if spill else None
        self._page = bytearray()
        self._oldest: int | None = None
        self._numbers: dict[Block, int] = {}
        self._block = Block(BLOCK_HEADER_BYTES)
        self._entries: list[bytes] = []

    def add(self, row: Row, reply: ReplyLocation | None = None) -> None:
        """Add the next row in order."""
        block = offset = size = 0
        if reply is not None:
            block = self._numbers.setdefault(reply.block, len(self._numbers))
            offset = reply.offset
            size = reply.size
        self._page += ROW.pack(
            row.message, row.owner, row.digest, row.at, block, offset, size, row.forwarded, row.followers
        )
        if self._oldest is None or row.at < self._oldest:
            self._oldest = row.at
        if len(self._page) == PAGE_BYTES:
            self._end_page()

    def add_entry(self, entry: bytes) -> ReplyLocation:
        """Put an encoded ``[agent, reply]`` pair into a new block."""
        location = ReplyLocation(self._block, self._block.size, len(entry))
        self._entries.append(entry)
        self._block.size += len(entry)
        if self._block.size >= self._limits.reply_block_bytes:
            self._end_block()
        return location

    def finish(self) -> SortedRun:
        """Return the run."""
        self._end_page()
        self._end_block()
        self._run.blocks = list(self._numbers)
        self._run.oldest = self._oldest or 0
        return self._run

    def _end_page(self) -> None:
        self._run.append(bytes(self._page))
        self._page.clear()

    def _end_block(self) -> None:
        data = b"".join([b"\xdd", len(self._entries).to_bytes(4), *self._entries])  # a msgpack array 32
        if self._spill is None or is_small(len(data), self._limits):
            self._block.data = data
        else:
            self._block.spilled = self._spill, self._spill.size
            self._spill.append(data)
        self._block = Block(BLOCK_HEADER_BYTES)
        self._entries = []


def is_small(block_bytes: int, limits: EncodingLimits) -> bool:
    """Whether a block stays in memory, so that the next merge can join it with others. A run has at most one."""
    return block_bytes < limits.reply_block_bytes // 4


class Batch:
    """Changes that no run has yet."""

    def __init__(self) -> None:
        self.received: dict[bytes, Row] = {}
        """The new keys, by message id."""
        self.replies: dict[bytes, dict[bytes, tuple[Row, bytes]]] = {}
        """Owner -> message id -> (row, encoded ``[agent, reply]``). An empty entry deletes an older reply."""
        self.at = 0
        """The `Row.at` of all its rows; 0 until a cut includes it."""
        self.run: SortedRun | None = None
        """The result of `build`."""

    @property
    def count(self) -> int:
        """The number of new keys."""
        return len(self.received)

    @property
    def has_replies(self) -> bool:
        """See `SortedRun.has_replies`."""
        return bool(self.replies)

    def set_reply(self, row: Row, agent: str, reply: bytes) -> None:
        """Add an encoded `Answer`, or delete the reply if that is empty."""
        entry = msgspec.msgpack.encode((agent, reply)) if reply else b""
        self.replies.setdefault(row.owner, {})[row.message] = row, entry

    def keys(self, message: bytes) -> list[Row]:
        """See `SortedRun.keys`."""
        row = self.received.get(message)
        return [] if row is None else [row]

    def reply(self, message: bytes, owner: bytes) -> tuple[bool, ReplyLocation | None]:
        """See `SortedRun.reply`."""
        change = self.replies.get(owner, {}).get(message)
        if change is None:
            return message in self.received and self.received[message].owner == owner, None
        entry = change[1]
        return True, ReplyLocation(Block(len(entry), entry), 0, len(entry)) if entry else None

    def build(self, writer: RunWriter) -> Generator[None, None, SortedRun]:
        """Write the batch, which must not change any more, as a run. Yields after each small step."""
        rows: dict[bytes, tuple[Row, ReplyLocation | None]] = {}
        for number, row in enumerate(self.received.values(), 1):
            rows[row.message + row.owner] = row, None
            if number % ROWS_PER_STEP == 0:
                yield
        # Sorting by owner keeps a shard's replies together, so a handover splits few blocks.
        for owner in sorted(self.replies):
            for number, (message, (row, entry)) in enumerate(self.replies[owner].items()):
                rows[message + owner] = row, writer.add_entry(entry) if entry else None
                if number % ROWS_PER_STEP == 0 or len(entry) > PAGE_BYTES:
                    yield
        for number, key in enumerate(sorted(rows), 1):
            row, reply = rows[key]
            row.at = self.at
            writer.add(row, reply)
            if number % ROWS_PER_STEP == 0:
                yield
        self.run = self.run or writer.finish()  # an overlapping epoch may have finished first
        return self.run
