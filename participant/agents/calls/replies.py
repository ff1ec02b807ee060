"""Caches an agent's latest replies to external calls, so that a repeated idempotency key gets the same reply. No I/O.

Replies are grouped in blocks, each stored as one chunk of an epoch. New replies go into the newest block. When the
cache is full, the oldest block is evicted.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from participant.state.forms import container_header
from protocol.calls import decode_answer, encode
from protocol.limits import KIB, REPLIES_BYTES_MAX, REPLIES_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable

    from protocol.calls import Answer

_BLOCK_REPLIES: Final = 256
_BLOCK_BYTES: Final = 64 * KIB
_BLOCKS_MIN: Final = 16
"""This many blocks are kept regardless of size, because their callers may still be waiting for an epoch."""


class Block:
    """Encoded replies by the id of their request."""

    __slots__ = ("replies", "size")

    def __init__(self, replies: dict[bytes, bytes], size: int) -> None:
        self.replies = replies
        self.size = size

    def encoded(self) -> bytes:
        """A msgpack array."""
        return container_header(len(self.replies), is_map=False) + b"".join(self.replies.values())


class ReplyCache:
    __slots__ = ("_blocks", "_bytes", "_count", "_frozen")

    def __init__(self, answers: Iterable[Answer] = ()) -> None:
        self._blocks: deque[Block] = deque()
        self._bytes = self._count = 0
        self._frozen = False
        for answer in answers:
            self.add(answer.request, encode(answer))

    def get(self, request: bytes) -> Answer | None:
        """The reply to the message with this id."""
        for block in reversed(self._blocks):
            if request in block.replies:
                return decode_answer(block.replies[request])
        return None

    def newest(self) -> list[Answer]:
        """At least a block of the newest replies, the oldest first."""
        return [decode_answer(data) for block in list(self._blocks)[-2:] for data in block.replies.values()]

    def add(self, request: bytes, data: bytes) -> None:
        """Keep an encoded `Answer`."""
        blocks = self._blocks
        last = blocks[-1] if blocks else None
        if last is None or len(last.replies) >= _BLOCK_REPLIES or last.size >= _BLOCK_BYTES or request in last.replies:
            blocks.append(Block({}, 0))
        elif self._frozen:
            # Copy on write: a snapshot refers to this block.
            blocks[-1] = Block(dict(last.replies), last.size)
        self._frozen = False
        blocks[-1].replies[request] = data
        blocks[-1].size += len(data)
        self._count += 1
        self._bytes += len(data)
        while self._count - len(blocks[0].replies) >= REPLIES_MAX or (
            self._bytes - blocks[0].size >= REPLIES_BYTES_MAX and len(blocks) > _BLOCKS_MIN
        ):
            oldest = blocks.popleft()
            self._count -= len(oldest.replies)
            self._bytes -= oldest.size

    def __bool__(self) -> bool:
        return bool(self._blocks)

    def remove(self, request: bytes) -> None:
        """Remove a reply. Its block is copied, because a snapshot may refer to it."""
        blocks = self._blocks
        index = next((index for index in reversed(range(len(blocks))) if request in blocks[index].replies), None)
        if index is None:
            return
        replies = dict(blocks[index].replies)
        size = len(replies.pop(request))
        self._count -= 1
        self._bytes -= size
        if replies:
            blocks[index] = Block(replies, blocks[index].size - size)
        else:
            del blocks[index]
            self._frozen = True  # a snapshot may refer to the block that is now the last

    def freeze(self) -> tuple[Block, ...]:
        """The blocks, for a cut. They never change afterwards, so the same object has the same chunk."""
        self._frozen = True
        return tuple(self._blocks)
