"""A value with long lists or dicts inside, as bytes: a *shell* in which they are empty, and the blocks of each.

A *path* leads to one of them through msgpack maps, by their encoded keys.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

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

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

Path: TypeAlias = tuple[bytes, ...]

_CONTAINERS: Final[dict[int, type]] = {
    **dict.fromkeys((*range(0x80, 0x90), 0xDE, 0xDF), dict),
    **dict.fromkeys((*range(0x90, 0xA0), 0xDC, 0xDD), list),
}
_raws: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class Split(NamedTuple):
    """A committed form."""

    shell: bytes
    parts: dict[Path, Blocks]
    """None of them is empty."""

    def pieces(self) -> Iterator[bytes | Blocks]:
        """The shell's bytes, with the parts in their places."""
        return _pieces(self.shell, self.parts, ())


class _Logged(msgspec.Struct, array_like=True):
    before: list[Path]
    """The process that replays may have split the old value elsewhere."""
    shell: dict[bytes, bytes]
    """Its entries. No bytes: as before."""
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
    """A committed form as one msgpack value. No blocks count as a map."""
    if isinstance(stored, Split):
        return b"".join(map(joined, stored.pieces()))
    if isinstance(stored, Blocks):
        return b"".join(joined_blocks(stored, is_map=not stored or container_of(stored[0]) is dict))
    return stored


def split_at(data: bytes, paths: Collection[Path], known: Mapping[Path, Blocks]) -> Split:
    """Take parts out of a value. Those whose blocks are `known` keep them."""
    parts: dict[Path, Blocks] = {}

    def shell(data: bytes, path: Path) -> bytes:
        if path in paths and container_of(data):
            parts[path] = known.get(path) or as_blocks(data)
            return container_header(0, is_map=container_of(data) is dict)
        if container_of(data) is not dict or not _leads_on(path, paths):
            return data
        return _as_map({key: shell(each, (*path, key)) for key, each in entries(data).items()})

    return Split(shell(data, ()), parts)


def logged(after: Split, before: object) -> msgspec.Raw:
    """A change, for the log of turns."""
    old, had = (before.parts, entries(before.shell)) if isinstance(before, Split) else ({}, {})
    shell = {key: b"" if had.get(key) == each else each for key, each in entries(after.shell).items()}
    parts: list[tuple[Path, bool, list[Edit]]] = []
    for path, blocks in after.parts.items():
        was, is_map = old.get(path, NO_BLOCKS), container_of(blocks[0]) is dict
        if was and container_of(was[0]) is not container_of(blocks[0]):
            was = NO_BLOCKS
        parts.append(
            (path, is_map, [(0, sum(was.counts))] if was is blocks else edits_between(was, blocks, is_map=is_map))
        )
    return msgspec.Raw(msgspec.msgpack.encode(_Logged(list(old), shell, parts)))


def replayed(payload: msgspec.Raw, before: bytes | Blocks | Split) -> Split:
    """Apply what `logged` gave. Raises `msgspec.DecodeError` if it does not fit the value before."""
    change = _decode_logged(payload)
    if not isinstance(before, Split) or before.parts.keys() != set(change.before):
        before = split_at(joined(before if change.before else NO_BLOCKS), change.before, {})
    had = entries(before.shell) if container_of(before.shell) is dict else {}
    shell = {key: each or had.get(key, b"") for key, each in change.shell.items()}
    if not all(shell.values()):
        raise msgspec.DecodeError("the log keeps an entry that the value does not have")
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
    for key, each in entries(data).items():
        yield key
        yield from _pieces(each, parts, (*path, key))


def _leads_on(path: Path, paths: Collection[Path]) -> bool:
    return any(each[: len(path)] == path for each in paths)


def _as_map(pairs: dict[bytes, bytes]) -> bytes:
    return b"".join([container_header(len(pairs), is_map=True), *(key + each for key, each in pairs.items())])
