"""Stores a value with long nested lists or dicts as a *shell*, in which they are empty, plus the blocks of each.

Blocks are small msgpack arrays or maps. A *path* is the sequence of encoded map keys that leads to one such *part*.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple, TypeAlias

import msgspec

from participant.state.long.blocks import (
    NO_BLOCKS,
    Blocks,
    container_header,
    into_blocks,
    joined_blocks,
    size_of,
    split_items,
)
from participant.state.long.edits import Edit, edited, edits_between

Path: TypeAlias = tuple[bytes, ...]

_CONTAINERS: Final[dict[int, type]] = {
    **dict.fromkeys((*range(0x80, 0x90), 0xDE, 0xDF), dict),
    **dict.fromkeys((*range(0x90, 0xA0), 0xDC, 0xDD), list),
}
_raws: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class Split(NamedTuple):
    """An encoded value, split into its shell and its long parts."""

    shell: bytes
    parts: dict[Path, Blocks]
    """None of them is empty."""

    def pieces(self) -> Iterator[bytes | Blocks]:
        """The shell's bytes, with the parts in their places."""
        return _pieces(self.shell, self.parts, ())


class _Logged(msgspec.Struct, array_like=True):
    before: list[Path]
    """Where the old value was split. The replaying process may have split it differently."""
    shell: dict[bytes, bytes]
    """The shell's entries. An empty value means unchanged."""
    parts: list[tuple[Path, bool, list[Edit]]]


_decode_logged: Final = msgspec.msgpack.Decoder(_Logged).decode


def container_of(data: bytes) -> type | None:
    """`list` or `dict` if a msgpack value is one."""
    return _CONTAINERS.get(data[0])


def entries(data: bytes) -> dict[bytes, bytes]:
    """Encoded keys and values of a msgpack map."""
    count, header = size_of(data)
    parts = list(map(bytes, _raws(container_header(2 * count, is_map=False) + memoryview(data)[header:])))
    return dict(zip(parts[::2], parts[1::2], strict=True))


def as_blocks(data: bytes) -> Blocks:
    """The blocks of a msgpack array or map."""
    is_map = container_of(data) is dict
    return Blocks(into_blocks(split_items(data, is_map=is_map), is_map=is_map))


def joined(stored: bytes | Blocks | Split) -> bytes:
    """Reassemble a stored value into one msgpack value. Empty `Blocks` give an empty map."""
    if isinstance(stored, Split):
        return b"".join(map(joined, stored.pieces()))
    if isinstance(stored, Blocks):
        return b"".join(joined_blocks(stored, is_map=not stored or container_of(stored[0]) is dict))
    return stored


def split_at(data: bytes, paths: Collection[Path], known: Mapping[Path, Blocks]) -> Split:
    """Split an encoded value at these paths, reusing the blocks in `known`."""
    parts: dict[Path, Blocks] = {}

    def shell(data: bytes, path: Path) -> bytes:
        if path in paths and container_of(data):
            parts[path] = known.get(path) or as_blocks(data)
            return container_header(0, is_map=container_of(data) is dict)
        if container_of(data) is not dict or not _leads_on(path, paths):
            return data
        return _as_map({key: shell(value, (*path, key)) for key, value in entries(data).items()})

    return Split(shell(data, ()), parts)


def logged(after: Split, before: object) -> msgspec.Raw:
    """Encode the change from `before` to `after` for the turn log."""
    old, old_entries = (before.parts, entries(before.shell)) if isinstance(before, Split) else ({}, {})
    shell = {key: b"" if old_entries.get(key) == value else value for key, value in entries(after.shell).items()}
    parts: list[tuple[Path, bool, list[Edit]]] = []
    for path, blocks in after.parts.items():
        old_blocks = old.get(path, NO_BLOCKS)
        is_map = container_of(blocks[0]) is dict
        if old_blocks and container_of(old_blocks[0]) is not container_of(blocks[0]):
            old_blocks = NO_BLOCKS
        parts.append(
            (
                path,
                is_map,
                [(0, sum(old_blocks.counts))]
                if old_blocks is blocks
                else edits_between(old_blocks, blocks, is_map=is_map),
            )
        )
    return msgspec.Raw(msgspec.msgpack.encode(_Logged(list(old), shell, parts)))


def replayed(payload: msgspec.Raw, before: bytes | Blocks | Split) -> Split:
    """Apply a change from `logged`. Raises `msgspec.DecodeError` if it does not match `before`."""
    change = _decode_logged(payload)
    if not isinstance(before, Split) or before.parts.keys() != set(change.before):
        before = split_at(joined(before if change.before else NO_BLOCKS), change.before, {})
    old_entries = entries(before.shell) if container_of(before.shell) is dict else {}
    shell = {key: value or old_entries.get(key, b"") for key, value in change.shell.items()}
    if not all(shell.values()):
        raise msgspec.DecodeError("the log refers to an entry that the value does not have")
    old = before.parts
    return Split(
        _as_map(shell),
        {path: edited(old.get(path, NO_BLOCKS), edits, is_map=is_map) for path, is_map, edits in change.parts},
    )


def _pieces(data: bytes, parts: dict[Path, Blocks], path: Path) -> Iterator[bytes | Blocks]:
    if path in parts or not _leads_on(path, parts):
        yield parts.get(path, data)
        return
    yield data[: size_of(data)[1]]
    for key, value in entries(data).items():
        yield key
        yield from _pieces(value, parts, (*path, key))


def _leads_on(path: Path, paths: Collection[Path]) -> bool:
    return any(candidate[: len(path)] == path for candidate in paths)


def _as_map(pairs: dict[bytes, bytes]) -> bytes:
    return b"".join([container_header(len(pairs), is_map=True), *(key + value for key, value in pairs.items())])
