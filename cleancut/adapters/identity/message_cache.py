"""Caches the digests of blocks of messages, since each request of a long conversation repeats the earlier ones."""

# ruff: noqa: ANN401 - the fields of any message

from __future__ import annotations

import weakref
from collections import OrderedDict
from contextlib import suppress
from types import NoneType
from typing import Any, Final, NamedTuple

from cleancut.adapters.identity.parts import Shape, shape_of
from cleancut.adapters.pinned import is_system_message

BLOCK_ITEMS: Final = 32
"""Stored digests depend on this."""
_BLOCKS_MAX: Final = 1_024


class _Entry(NamedTuple):
    first: weakref.ref[object]
    """Removes the entry when the conversation leaves memory."""
    fields: list[object]
    """Copies of the messages' fields. Comparing them detects in-place edits, and is much faster than digesting."""
    digest: tuple[Any, ...]


_ENTRIES: Final[OrderedDict[int, _Entry]] = OrderedDict()
"""By the `id` of a block's first message, the oldest first."""


def lookup(block: list[object]) -> tuple[Any, ...] | None:
    """Return the digest of a block that is unchanged since `store`."""
    entry = _ENTRIES.get(id(block[0]))
    with suppress(TypeError, ValueError):  # an item is no longer a message with plain fields
        if entry is not None and entry.fields == list(map(vars, block)):
            return entry.digest
    return None


def store(block: list[object], digest: tuple[Any, ...]) -> None:
    """Cache a full block of plain messages, unless it has a system prompt, whose digest depends on the kind."""
    if len(block) < BLOCK_ITEMS or any(
        shape_of(item) is not Shape.MESSAGE or is_system_message(item) for item in block
    ):
        return
    key = id(block[0])
    with suppress(TypeError):
        fields = [_plain_copy(vars(message)) for message in block]
        _ENTRIES[key] = _Entry(weakref.ref(block[0], lambda _: _ENTRIES.pop(key, None)), fields, digest)
    if len(_ENTRIES) > _BLOCKS_MAX:
        _ENTRIES.popitem(last=False)


def _plain_copy(value: Any) -> Any:
    if type(value) is dict:
        return {key: _plain_copy(item) for key, item in value.items()}
    if type(value) is list:
        return [_plain_copy(item) for item in value]
    if isinstance(value, (str, NoneType, int, float, bytes)):
        return value
    raise TypeError(f"{type(value).__name__} is not plain data")
