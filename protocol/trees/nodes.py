"""The stored form of a folder: a Merkle tree of content-addressed blobs. One digest identifies a whole tree.

The first byte of a blob says what follows it, so a file's content can never be taken for a node::

    0    bytes of a file, or the target of a link
    1    a node: a msgpack list of entries, each [name, kind, size, digest] or [name, kind, size, digest, mode]

The node of a folder has its entries in the order of their names. A file of up to `PIECE_BYTES_MAX` is one blob. A
larger one has a node that lists its pieces. A long list is cut into parts, at places that depend only on the entry
there. So a change makes a few small blobs, also in a huge folder or file.

Readers trust nothing: each blob is checked against its digest, and no name can lead out of its folder.
Callers provide blob storage through `Get` and `Put`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Annotated, Final, Literal, TypeAlias
from zlib import crc32

import msgspec

from protocol.epochs.digests import DIGEST_PATTERN, digest
from protocol.errors import ObjectCorrupt
from protocol.ids import Digest
from protocol.limits import KIB, WORKSPACE_DEPTH_MAX

Get: TypeAlias = Callable[[Digest], bytes]
Put: TypeAlias = Callable[[Digest, bytes], object]
Kind: TypeAlias = Literal["file", "executable", "link", "folder", "piece", "part"]

PIECE_BYTES_MAX: Final = 256 * KIB
_BYTES: Final = b"\0"
_NODE: Final = b"\1"
_PART_ENTRIES_MIN: Final = 16
_PART_ENTRIES: Final = 128
_PART_ENTRIES_MAX: Final = 512
_LEVELS_MAX: Final = 8
"""Parts within parts. Each level shortens a list to a sixteenth at least."""


class TreeEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a folder holds under one name. Pieces and parts have no name."""

    name: bytes
    kind: Kind
    size: Annotated[int, msgspec.Meta(ge=0)]
    """Bytes of the content; for a folder, of all that is in it."""
    digest: Digest
    mode: Annotated[int, msgspec.Meta(ge=0, le=0o777)] = 0
    """Its permissions; 0: the `usual_mode` of its kind."""

    @property
    def has_node(self) -> bool:
        """Whether the digest is that of a node."""
        return self.kind in {"folder", "part"} or self.size > PIECE_BYTES_MAX


_decode: Final = msgspec.msgpack.Decoder(list[TreeEntry]).decode
EMPTY: Final = digest(_NODE + msgspec.msgpack.encode([]))
"""The tree of an empty folder. It needs no blob."""


def usual_mode(kind: Kind) -> int:
    """The permissions that an entry need not store."""
    return 0o644 if kind == "file" else 0o755


def is_node(blob: bytes) -> bool:
    """Whether a blob names others."""
    return blob.startswith(_NODE)


def write_bytes(put: Put, data: bytes | memoryview) -> Digest:
    """Store a small file, a piece of a large one, or the target of a link."""
    assert len(data) <= PIECE_BYTES_MAX
    return _write(put, _BYTES + data)


def write_list(put: Put, name: bytes, kind: Kind, entries: list[TreeEntry]) -> TreeEntry:
    """Store a folder's entries, which are in the order of their names, or the pieces of a large file."""
    while len(entries) > _PART_ENTRIES_MAX:
        entries = [write_list(put, b"", "part", part) for part in _parts(entries)]
    rows = [entry if entry.mode else (entry.name, entry.kind, entry.size, entry.digest) for entry in entries]
    node = _write(put, _NODE + msgspec.msgpack.encode(rows)) if entries else EMPTY
    return TreeEntry(name, kind, sum(entry.size for entry in entries), node)


def _write(put: Put, blob: bytes) -> Digest:
    name = digest(blob)
    put(name, blob)
    return name


def _parts(entries: list[TreeEntry]) -> Iterator[list[TreeEntry]]:
    start = 0
    for end, entry in enumerate(entries, 1):
        chosen = end - start >= _PART_ENTRIES_MIN and crc32(entry.name or entry.digest.encode()) % _PART_ENTRIES == 0
        if chosen or end - start == _PART_ENTRIES_MAX or end == len(entries):
            yield entries[start:end]
            start = end


def _read(get: Get, name: Digest, form: bytes) -> bytes:
    blob = get(name)
    if digest(blob) != name:
        raise ObjectCorrupt("get", name, "this blob of a workspace does not match its digest")
    if blob[:1] != form:
        raise ObjectCorrupt("get", name, "this blob of a workspace does not match the format in its entry")
    return blob[1:]


def _node(get: Get, name: Digest) -> list[TreeEntry]:
    try:
        entries = [] if name == EMPTY else _decode(_read(get, name, _NODE))
    except msgspec.DecodeError as error:
        raise ObjectCorrupt("get", name, f"this node of a workspace cannot be read: {error}") from None
    if not all(DIGEST_PATTERN.fullmatch(entry.digest) for entry in entries):
        raise ObjectCorrupt("get", name, "this node of a workspace contains an invalid digest")
    return entries


def _list(get: Get, name: Digest, level: int = 0) -> Iterator[TreeEntry]:
    entries = _node(get, name)
    if level > _LEVELS_MAX or (level and not entries):
        raise ObjectCorrupt("get", name, "this part of a workspace's node is empty, or nested too deeply")
    for entry in entries:
        if entry.kind == "part":
            yield from _list(get, entry.digest, level + 1)
        else:
            yield entry


def listing(get: Get, tree: Digest, depth: int = 0) -> dict[bytes, TreeEntry]:
    """The entries of one folder, which lies `depth` folders below the top, in the order of their names.

    Raises:
        ObjectCorrupt: As from every reader here, beside what `get` raises.
    """
    if depth > WORKSPACE_DEPTH_MAX:
        raise ObjectCorrupt("get", tree, f"a workspace has at most {WORKSPACE_DEPTH_MAX} levels of nested folders")
    entries = {}
    last = b""
    for entry in _list(get, tree):
        name = entry.name
        if name <= last or name in {b".", b".."} or b"/" in name or b"\0" in name or entry.kind == "piece":
            raise ObjectCorrupt("get", tree, f"invalid or out-of-order folder entry: {entry.kind} {name[:100]!r}")
        entries[name] = entry
        last = name
    return entries


def below(entry: TreeEntry | None) -> Digest:
    """Return a folder entry's tree, or the empty tree for any other entry."""
    return entry.digest if entry is not None and entry.kind == "folder" else EMPTY


def walk(get: Get, tree: Digest, prefix: bytes = b"") -> Iterator[tuple[bytes, TreeEntry]]:
    """Every path of a tree with its entry. A folder comes before what is in it."""
    for name, entry in listing(get, tree, prefix.count(b"/")).items():
        yield prefix + name, entry
        if entry.kind == "folder":
            yield from walk(get, entry.digest, prefix + name + b"/")


def find(get: Get, tree: Digest, path: bytes) -> TreeEntry | None:
    """The entry at a path such as ``src/main.py``. No link is followed."""
    entry = None
    for name in path.split(b"/"):
        entry = listing(get, tree).get(name)
        tree = below(entry)
    return entry


def content(get: Get, entry: TreeEntry) -> Iterator[bytes]:
    """The bytes of a file, or the target of a link, piece by piece."""
    remaining = entry.size
    for piece in _list(get, entry.digest) if entry.has_node else (entry,):
        data = _read(get, piece.digest, _BYTES)
        remaining -= len(data)
        if remaining < 0 or not data:
            break
        yield data
    if remaining:
        raise ObjectCorrupt("get", entry.digest, f"{entry.name!r} does not have the {entry.size} bytes of its entry")


def nodes(get: Get, tree: Digest) -> Iterator[Digest]:
    """The blobs that are needed to list a tree, its own node last."""
    if tree != EMPTY:
        for entry in _node(get, tree):
            if entry.kind in {"folder", "part"}:
                yield from nodes(get, entry.digest)
        yield tree


def blobs(get: Get, tree: Digest, seen: set[Digest]) -> Iterator[Digest]:
    """The blobs that a tree needs and that are not in `seen`, to which they are added. Only nodes are read.

    A node in `seen` implies all its descendants. Nodes are added after their descendants, so this holds even after an
    error.
    """
    todo = [(tree, True)]
    while todo:
        name, unread = todo.pop()
        if name in seen or name == EMPTY:
            continue
        if unread:
            todo.append((name, False))
            todo += [(entry.digest, entry.has_node) for entry in reversed(_node(get, name))]
        else:
            seen.add(name)
            yield name
