"""Encodes lists of messages and timers as content-addressed chunks for a snapshot.

`before` holds the same list's chunks in the last committed epoch, which are reused where possible. All functions are
generators that yield after each small step, so that the event loop can run.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final, TypeAlias
from zlib import crc32

from participant.snapshots.packing import PIECE_BYTES, Chunk, ChunkWriter
from participant.state.encoding.schema import ENCODER
from participant.state.forms import container_header
from protocol.errors import LimitExceeded
from protocol.limits import CONTENT_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Sequence

    Chunks: TypeAlias = tuple[Chunk, ...]


PARTS_PER_STEP: Final = 512
"""Messages or timers encoded between two yields, which takes about 0.3 ms."""
GROUP_ITEMS: Final = 256
"""The size of a group in `grouped_chunks`. So many journal entries fill about one chunk."""
SHIFTING_BYTES: Final = 16 * 1024
"""Mean chunk size of `shifting_chunks`. A change rewrites one chunk, plus the record that lists them all."""


def array_chunks(
    parts: Iterable[bytes], count: int, before: Chunks, writer: ChunkWriter
) -> Generator[None, None, Chunks]:
    """Write encoded parts as chunks that concatenate to one msgpack array. An empty list has no chunks."""
    if not count:
        return ()
    return (yield from joined_chunks(container_header(count, is_map=False), parts, before, writer))


def lasting_chunks(
    parts: Iterable[bytes], count: int, before: Chunks, writer: ChunkWriter
) -> Generator[None, None, Chunks]:
    """Like `array_chunks`, for large, long-lived lists that grow at the end, such as dead letters and journals."""
    # The header has a chunk of its own, so that the other chunks stay the same when items are added.
    header = writer.put(container_header(count, is_map=False), {chunk.digest: chunk for chunk in before[:1]})
    return (header, *(yield from joined_chunks(b"", _pieces(parts), before, writer)))


def grouped_chunks(
    items: Sequence[object], old_items: Sequence[object], old_groups: Sequence[int], before: Chunks, writer: ChunkWriter
) -> Generator[None, None, tuple[Chunks, tuple[int, ...]]]:
    """Like `lasting_chunks`, but encode only the groups of items that have changed.

    Returns the chunks, and how many of them each group has. `old_groups` is that count for `before`, if it is known.
    """
    chunks = [writer.put(container_header(len(items), is_map=False), {chunk.digest: chunk for chunk in before[:1]})]
    groups: list[int] = []
    old_chunks = iter(before[1:])
    for number, start in enumerate(range(0, len(items), GROUP_ITEMS)):
        group = items[start : start + GROUP_ITEMS]
        own = tuple(islice(old_chunks, old_groups[number])) if number < len(old_groups) else ()
        if not own or group != old_items[start : start + GROUP_ITEMS]:
            own = yield from joined_chunks(b"", _pieces(map(ENCODER.encode, group)), before, writer)
        chunks += own
        groups.append(len(own))
    _check_size(sum(chunk.size for chunk in chunks))
    return tuple(chunks), tuple(groups)


def _pieces(parts: Iterable[bytes]) -> Iterable[bytes]:
    return (part[start : start + PIECE_BYTES] for part in parts for start in range(0, len(part), PIECE_BYTES))


def _check_size(total: int) -> None:
    if total > CONTENT_BYTES_MAX:
        raise LimitExceeded(
            f"a queue of messages, timers or outputs holds more than {CONTENT_BYTES_MAX} bytes and could not be "
            "restored; epochs will fail until it shrinks"
        )


def shifting_chunks(
    parts: Iterable[bytes], count: int, before: Chunks, writer: ChunkWriter, mean_bytes: int = SHIFTING_BYTES
) -> Generator[None, None, Chunks]:
    """Like `array_chunks`, for a list with insertions and removals anywhere, such as timers.

    Chunk boundaries are content-defined, so a change does not affect later chunks.
    """
    header = writer.put(container_header(count, is_map=False), {chunk.digest: chunk for chunk in before[:1]})
    chunks = yield from joined_chunks(b"", parts, before, writer, lambda part: crc32(part) % mean_bytes < len(part))
    return (header, *chunks)


def joined_chunks(
    header: bytes,
    parts: Iterable[bytes],
    before: Chunks,
    writer: ChunkWriter,
    ends: Callable[[bytes], bool] | None = None,
) -> Generator[None, None, Chunks]:
    """Write the header and parts as chunks. Raise `LimitExceeded` if the total is too large to restore."""
    known = {chunk.digest: chunk for chunk in before}
    chunks: list[Chunk] = []
    waiting = [header]
    size = total = len(header)
    piece_bytes = writer.limits.piece_bytes
    for part in parts:
        waiting.append(part)
        size += len(part)
        total += len(part)
        if size >= piece_bytes or (ends is not None and ends(part)):
            _check_size(total)
            chunks.append(writer.put(b"".join(waiting), known))
            waiting = []
            size = 0
            yield
        elif len(waiting) % PARTS_PER_STEP == 0:
            yield
    if size:
        _check_size(total)
        chunks.append(writer.put(b"".join(waiting), known))
        yield
    return tuple(chunks)
