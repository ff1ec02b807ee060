"""Represents a list or dict as *blocks*: small msgpack arrays or maps whose items, concatenated, form the value.

An item of a dict is a key with its value. Unchanged blocks need not be encoded, logged or stored again.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import accumulate
from operator import add
from typing import Final

import msgspec

BLOCK_ITEMS: Final = 32
"""Most items in one block. An epoch writes the whole block of an item that has changed."""
BLOCK_BYTES: Final = 8 * 1024
"""Blocks of large items hold fewer: with 32 items of 1 KB, 1 % growth of 500 KB would write 5 % of the bytes."""

_raws: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class Blocks(tuple[bytes, ...]):  # noqa: SLOT001 - a tuple can have no slot for `counts`
    """The blocks of one value. None of them is empty."""

    @cached_property
    def counts(self) -> bytes:
        """The item count of each block. Callers that already know the counts may assign them."""
        return bytes(size_of(block)[0] for block in self)


NO_BLOCKS: Final = Blocks()


def container_header(count: int, *, is_map: bool) -> bytes:
    """The msgpack header of an array or map with `count` entries."""
    if count < 16:
        return bytes([(0x80 if is_map else 0x90) | count])
    if count < 1 << 16:
        return bytes([0xDE if is_map else 0xDC]) + count.to_bytes(2, "big")
    return bytes([0xDF if is_map else 0xDD]) + count.to_bytes(4, "big")


def size_of(data: bytes) -> tuple[int, int]:
    """Return the item count and header length of a msgpack array or map."""
    first = data[0]
    if first & 0xF0 in {0x80, 0x90}:
        return first & 0x0F, 1
    header = 3 if first in {0xDC, 0xDE} else 5
    return int.from_bytes(data[1:header], "big"), header


def is_full(block: bytes) -> bool:
    """Whether a block has reached its size or item limit."""
    return len(block) >= BLOCK_BYTES or size_of(block)[0] >= BLOCK_ITEMS


def joined_blocks(blocks: Iterable[bytes], *, is_map: bool) -> Iterator[bytes]:
    """One msgpack array or map out of blocks: its header, then each block without its own."""
    bodies = []
    total = 0
    for block in blocks:
        count, header = size_of(block)
        total += count
        bodies.append(memoryview(block)[header:])
    yield container_header(total, is_map=is_map)
    yield from bodies  # type: ignore[misc]  # views are bytes-like; b"".join takes them


def split_items(data: bytes, *, is_map: bool) -> list[bytes]:
    """The encoded items of a msgpack array or map."""
    if not is_map:
        return list(map(bytes, _raws(data)))
    count, header = size_of(data)
    parts = list(map(bytes, _raws(container_header(2 * count, is_map=False) + data[header:])))
    return list(map(add, parts[::2], parts[1::2], strict=False))


def into_blocks(items: Sequence[bytes], *, is_map: bool) -> Iterator[bytes]:
    """Blocks out of encoded items. All but the last are full."""
    ends = list(accumulate(map(len, items), initial=0))
    at = 0
    while at < len(items):
        end = bisect_left(ends, ends[at] + BLOCK_BYTES, at, min(at + BLOCK_ITEMS, len(items)))
        yield b"".join((container_header(end - at, is_map=is_map), *items[at:end]))
        at = end
