"""Writes the table of idempotency keys into an epoch, reusing the chunks of the last committed epoch."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec

from participant.snapshots.keys.runs import Batch, Block, RunWriter, SortedRun, is_small
from participant.snapshots.packing import Chunk, ChunkWriter, EncodingLimits
from protocol.epochs.key_runs import Header

if TYPE_CHECKING:
    from collections.abc import Generator, Sequence

    from participant.snapshots.keys.table import Segment
    from participant.snapshots.scratch import NewScratch
    from protocol.epochs.manifest import ChunkRef

_PAGES_PER_CHUNK: Final = 64


class SavedKeys:
    """The table's segments in one epoch. Call `write`, then `records`, and `committed` if the epoch commits."""

    def __init__(self, segments: Sequence[Segment] = (), new_scratch: NewScratch | None = None) -> None:
        self._segments = segments
        self.count = len(segments)
        self._new_scratch = new_scratch
        self._new: dict[Segment, tuple[SortedRun, list[Chunk | ChunkRef]]] = {}
        self._stored: list[tuple[tuple[ChunkRef, ...], bytes]] = []
        """`Segment.refs` and `Segment.record` of each segment in this epoch."""

    def blocks(self) -> list[Block]:
        """Return the blocks of replies that exist before `write`."""
        runs = (segment.data.run if isinstance(segment.data, Batch) else segment.data for segment in self._segments)
        return [block for run in runs if run is not None for block in run.blocks]

    def write(self, writer: ChunkWriter, damaged: set[str], *, full: bool = False) -> Generator[None]:
        """Write what is new, or is in one of the `damaged` packs. Yields after each small step.

        With `full`, write everything. The writer must then have all `blocks` already.
        """

        def is_reusable(refs: Sequence[ChunkRef]) -> bool:
            is_damaged = bool(damaged) and any(ref.pack in damaged for ref in refs)
            return bool(refs) and not full and not is_damaged

        for segment in self._segments:
            self._stored.append((segment.refs, segment.record))
            if is_reusable(segment.refs):
                continue
            run = segment.data
            if isinstance(run, Batch):
                assert self._new_scratch is not None
                run = run.run or (yield from run.build(RunWriter(self._new_scratch, writer.limits)))
            index = list(run.index) if is_reusable(run.index) else (yield from _write_index(run, writer))
            blocks = yield from _write_blocks(run, writer, damaged, full=full)
            forgotten = tuple(sorted(segment.forgotten))
            header = Header(len(index), len(blocks), run.oldest, segment.departed, forgotten, segment.counts)
            self._new[segment] = run, [writer.put(msgspec.msgpack.encode(header), {}), *index, *blocks]

    def records(self) -> list[bytes]:
        """Return each segment's encoded chunk references. All packs must be finished."""
        for number, segment in enumerate(self._segments):
            if segment in self._new:
                refs = tuple(chunk.ref() if isinstance(chunk, Chunk) else chunk for chunk in self._new[segment][1])
                self._stored[number] = refs, msgspec.msgpack.encode(refs)
        return [record for _, record in self._stored]

    def packs(self) -> set[str]:
        """Return the packs that this epoch's table references."""
        return {ref.pack for refs, _ in self._stored for ref in refs}

    def committed(self, limits: EncodingLimits) -> None:
        """Let later epochs reference these chunks, and free the replies that can now be read from the store."""
        for segment, (refs, record) in zip(self._segments, self._stored, strict=False):
            if segment.refs is refs:
                continue
            segment.refs = refs
            segment.record = record
            run = segment.data.run if isinstance(segment.data, Batch) else segment.data
            assert run is not None, "`write` has built it"
            first_block = len(refs) - len(run.blocks)
            run.index = refs[1:first_block]
            for block, ref in zip(run.blocks, refs[first_block:], strict=True):
                block.ref = ref
                block.spilled = None
                if not is_small(ref.bytes, limits):
                    block.data = None
        # This object lives until the next commit, and must not keep the files of merged runs open.
        self._segments = ()
        self._new = {}


def _write_index(run: SortedRun, writer: ChunkWriter) -> Generator[None, None, list[Chunk | ChunkRef]]:
    chunks: list[Chunk | ChunkRef] = []
    pages = run.pages()
    while rows := b"".join(islice(pages, _PAGES_PER_CHUNK)):
        chunks.append(writer.put(rows, {}))
        yield
    return chunks


def _write_blocks(
    run: SortedRun, writer: ChunkWriter, damaged: set[str], *, full: bool
) -> Generator[None, None, list[Chunk | ChunkRef]]:
    chunks: list[Chunk | ChunkRef] = []
    for block in run.blocks:
        is_intact = block.ref is not None and block.ref.pack not in damaged
        data = None if is_intact else block.local()
        if data is None:
            assert block.ref is not None, "a block is local until an epoch has it"
            chunks.append(writer.copy_of(block.ref) if full else block.ref)
        else:
            chunks.append(writer.put(data, {}))
            yield
    return chunks
