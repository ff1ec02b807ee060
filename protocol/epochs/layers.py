"""A local snapshot of format 2 as bytes: a head, and a layer with the agents that have changed.

Big endian::

    header   4s "CLSN" | u8 version | 3 zero bytes
    frames   each: u32 stored bytes | u32 bytes | one zstd frame

The first frame is the `Head` in msgpack. Every other frame is a msgpack map from agent to a list of edits (`Step`,
unrelated to a turn's steps). Applied to the agent's *record* in the older layers, they produce its new record, a
msgpack `AgentSnapshot`. An agent occurs once in a layer.

* bytes are the whole record. No bytes: the agent is gone;
* an array is a *patch*. Its parts joined are the record: new bytes, or ``[start, end]`` of the record so far.

The record under `SLEEPERS` holds `LocalSnapshot.sleepers`. Those under `TOKENS` and each `key_run_name`, joined in the
order of their names, are `LocalSnapshot.input_tokens`.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Generator, Iterable, Iterator
from compression import zstd
from itertools import accumulate
from typing import Final, TypeAlias

import msgspec

from protocol.epochs.digests import digest
from protocol.epochs.manifest import (
    LAYERED,
    AgentSnapshot,
    ChunkRef,
    Count,
    DigestText,
    FiledSleepers,
    LocalSnapshot,
    MaybeDigest,
)
from protocol.errors import ObjectCorrupt, UnsupportedVersion, printable
from protocol.limits import KIB, SNAPSHOT_OBJECT_BYTES_MAX

Patch: TypeAlias = tuple[bytes | tuple[Count, Count], ...]
Step: TypeAlias = bytes | Patch

MAGIC: Final = b"CLSN"
TOKENS: Final = ""
SLEEPERS: Final = "/"
_KEY_RUNS: Final = "/keys/"
LAYERS_MAX: Final = 96
"""Maximum number of objects in a local snapshot. Writers compact well before this."""

_HEADER: Final = MAGIC + bytes((LAYERED, 0, 0, 0))
_FRAME: Final = struct.Struct(">II")
_FRAME_BYTES: Final = 64 * KIB
"""Compressed between two yields: 0.3 ms."""
_PIECES_PER_STEP: Final = 1024
_DIGESTS: Final = re.compile(rb"(b3:.{64}\xd9\x43b3:.{64})", re.DOTALL)
"""Matches the two digests of a `ChunkRef`. Any split gives a correct patch; splitting here gives a small one."""
_COMPRESSION: Final[dict[int, int]] = {
    zstd.CompressionParameter.compression_level: 1,
    zstd.CompressionParameter.min_match: 7,  # shorter matches in hex digits are chance, and cost more than they save
}


class Head(msgspec.Struct, frozen=True, array_like=True):
    """All that a leader reads of a local snapshot."""

    snapshot: LocalSnapshot
    """Without agents, sleeper files and input tokens."""
    placed: DigestText
    """`names_digest` of its agents that are placed by name."""
    below: MaybeDigest = ""
    """The object with the next older layer."""


_head: Final = msgspec.msgpack.Decoder(Head)
_page: Final = msgspec.msgpack.Decoder(dict[str, tuple[Step, ...]])
_record: Final = msgspec.msgpack.Decoder(AgentSnapshot)
_tokens: Final = msgspec.msgpack.Decoder(tuple[ChunkRef, ...])
_sleepers: Final = msgspec.msgpack.Decoder(FiledSleepers)


def key_run_name(number: int) -> str:
    """Name the record of one run of the key table. With a record for each, an epoch writes only the new runs."""
    return f"{_KEY_RUNS}{number:06}"


def holds_keys(name: str) -> bool:
    """Whether a record is a part of `LocalSnapshot.input_tokens`."""
    return name == TOKENS or name.startswith(_KEY_RUNS)


def is_agent(name: str) -> bool:
    """Whether a record belongs to an agent."""
    return name[:1] not in {TOKENS, SLEEPERS}


def names_digest(agents: Iterable[str]) -> str:
    """Return an order-independent digest of agent ids."""
    return digest(msgspec.msgpack.encode(sorted(agents)))


def placed_by_name(snapshot: LocalSnapshot, agents: Iterable[str]) -> tuple[str, ...]:
    """Return the agents placed by name rather than by shard. The ledger and manifest list only these."""
    shards = snapshot.shards or ()
    return tuple(agent for agent in agents if is_agent(agent) and agent not in shards)


# --- writing ----------------------------------------------------------------------------------------------------------


def encode_object(head: Head, frames: Iterable[bytes] = ()) -> bytes:
    """The object, with frames from `layer_frames`."""
    return b"".join((_HEADER, _frame(head), *frames))


def encode_standalone(snapshot: LocalSnapshot) -> bytes:
    """A whole local snapshot as one object."""
    records = whole_records(snapshot)
    bare = msgspec.structs.replace(snapshot, agents=(), input_tokens=msgspec.UNSET, sleepers=msgspec.UNSET)
    frames = layer_frames((agent, (record,)) for agent, record in records.items())
    return encode_object(Head(bare, names_digest(placed_by_name(snapshot, records))), frames)


def whole_records(snapshot: LocalSnapshot) -> dict[str, bytes]:
    """The records of a whole local snapshot."""
    records = {agent.id: msgspec.msgpack.encode(agent) for agent in snapshot.agents}
    others = {TOKENS: snapshot.input_tokens, SLEEPERS: snapshot.sleepers}
    return records | {key: msgspec.msgpack.encode(value) for key, value in others.items() if value}


def layer_frames(entries: Iterable[tuple[str, tuple[Step, ...]]]) -> Iterator[bytes]:
    """Encode a layer, frame by frame."""
    page: dict[str, tuple[Step, ...]] = {}
    size = 0
    for agent, steps in entries:
        page[agent] = steps
        size += len(agent) + sum(map(step_bytes, steps))
        if size >= _FRAME_BYTES:
            yield _frame(page)
            page = {}
            size = 0
    if page:
        yield _frame(page)


def _frame(value: object) -> bytes:
    data = msgspec.msgpack.encode(value)
    stored = zstd.compress(data, options=_COMPRESSION)
    return _FRAME.pack(len(stored), len(data)) + stored


def step_bytes(step: Step) -> int:
    """Its size before compression."""
    return len(step if isinstance(step, bytes) else msgspec.msgpack.encode(step))


def make_patch(old: bytes, new: bytes) -> Generator[None, None, Patch]:
    """A patch that copies the references which both records have. Yields after each small step."""
    pieces = _DIGESTS.split(old)
    offsets = dict(zip(pieces[1::2], list(accumulate(map(len, pieces)))[::2], strict=False))
    yield
    parts: list[bytes | tuple[int, int]] = []
    start = end = 0
    for number, piece in enumerate(_DIGESTS.split(new), 1):
        if old.startswith(piece, end):
            end += len(piece)
        else:
            if end > start:
                parts.append((start, end))
            if piece in offsets:
                start = offsets[piece]
                end = offsets[piece] + len(piece)
            else:
                parts.append(piece)
                start = end
        if number % _PIECES_PER_STEP == 0:
            yield
    return (*parts, (start, end)) if end > start else tuple(parts)


# --- reading: all raise `ObjectCorrupt` or `UnsupportedVersion`, with the object's key as `name` ---


def decode_head(data: bytes, name: str, decode: Callable[[bytes], Head] | None = None) -> Head:
    """The head of an object. Its layer is not touched."""
    head = _decoded(decode or _head.decode, next(_frames(data, name), b""), name)
    if head.snapshot.format != LAYERED or head.snapshot.agents:
        raise ObjectCorrupt("get", name, f"its header does not have format {LAYERED}")
    return head


def apply_layer(
    records: dict[str, bytes], data: bytes, name: str, undo: dict[str, bytes] | None = None, *, prefix: str = ""
) -> None:
    """Apply this object's layer to `records` in place, or only its entries whose names start with `prefix`.

    `undo` receives the previous value of each changed record.
    """
    remaining = SNAPSHOT_OBJECT_BYTES_MAX
    for page in _pages(data, name, containing=prefix.encode()):
        for agent, steps in page.items():
            if prefix and not agent.startswith(prefix):
                continue
            if undo is not None:
                undo.setdefault(agent, records.get(agent, b""))
            remaining -= _apply_steps(records, agent, steps, remaining, name)


def skim_layer(records: dict[str, bytes], data: bytes, name: str) -> list[str]:
    """Like `apply_layer`, but only for the records of no agent. Return the agents of which the layer has any bytes."""
    agents = []
    remaining = SNAPSHOT_OBJECT_BYTES_MAX
    for page in _pages(data, name):
        for key, steps in page.items():
            if not is_agent(key):
                remaining -= _apply_steps(records, key, steps, remaining, name)
            elif any(steps):
                agents.append(key)
    return agents


def find_record(objects: Iterable[tuple[bytes, str]], key: str) -> bytes:
    """Return one record, or no bytes if there is none. `objects` has the data and name of each, newest first.

    Nothing is read below the newest layer that has the whole record.
    """
    encoded_key = msgspec.msgpack.encode(key)
    found: list[tuple[tuple[Step, ...], str]] = []
    for data, name in objects:
        steps = next((page[key] for page in _pages(data, name, containing=encoded_key) if key in page), ())
        found.append((steps, name))
        if any(isinstance(step, bytes) for step in steps):
            break
    records: dict[str, bytes] = {}
    for steps, name in reversed(found):
        _apply_steps(records, key, steps, SNAPSHOT_OBJECT_BYTES_MAX, name)
    return records.get(key, b"")


def _pages(data: bytes, name: str, *, containing: bytes = b"") -> Iterator[dict[str, tuple[Step, ...]]]:
    """Decode the frames of an object's layer in which these bytes occur. A layer is not sorted, and has no index."""
    frames = _frames(data, name)
    next(frames, None)
    return (_decoded(_page.decode, frame, name) for frame in frames if containing in frame)


def _apply_steps(records: dict[str, bytes], key: str, steps: Iterable[Step], size_max: int, name: str) -> int:
    """Change one record, and return by how many bytes it has grown."""
    record = before = records.pop(key, b"")
    for step in steps:
        record = step if isinstance(step, bytes) else _patched(record, step, size_max, name)
    if record:
        records[key] = record
    return len(record) - len(before)


def packs_in(data: bytes, name: str) -> Iterator[str]:
    """Yield the packs that a layer references, possibly with duplicates, without decoding records."""
    for frame in _frames(data, name):
        yield from dict.fromkeys(pair[-67:].decode("latin-1") for pair in _DIGESTS.findall(frame))


def decode_record(agent: str, record: bytes, name: str) -> AgentSnapshot:
    """Decode an agent's record and check its id."""
    snapshot = _decoded(_record.decode, record, name)
    if snapshot.id != agent:
        raise ObjectCorrupt("get", name, f"the record of {printable(agent)} is of agent {snapshot.id}")
    return snapshot


def decode_token_refs(record: bytes, name: str) -> tuple[ChunkRef, ...]:
    """Decode a record that `holds_keys`."""
    return _decoded(_tokens.decode, record, name)


def decode_sleepers(record: bytes, name: str) -> FiledSleepers:
    """The record under `SLEEPERS`."""
    return _decoded(_sleepers.decode, record, name)


def _patched(old: bytes, patch: Patch, size_max: int, name: str) -> bytes:
    copies = [part for part in patch if not isinstance(part, bytes)]
    in_bounds = all(start <= end <= len(old) for start, end in copies)
    if not in_bounds or sum(end - start for start, end in copies) > size_max:
        raise ObjectCorrupt("get", name, "a patch does not apply to its base record")
    return b"".join([part if isinstance(part, bytes) else old[part[0] : part[1]] for part in patch])


def _frames(data: bytes, name: str) -> Iterator[bytes]:
    offset = len(_HEADER)
    remaining = SNAPSHOT_OBJECT_BYTES_MAX
    if data.startswith(MAGIC) and len(data) >= offset and (version := data[len(MAGIC)]) > LAYERED:
        raise UnsupportedVersion(f"{name} has format version {version}; this build reads versions 1 and {LAYERED}")
    if not data.startswith(_HEADER):
        raise ObjectCorrupt("get", name, f"expected header {_HEADER!r}, found {data[:offset]!r}")
    while offset < len(data):
        decompressor = zstd.ZstdDecompressor()
        try:
            stored, size = _FRAME.unpack_from(data, offset)
            offset += _FRAME.size + stored
            frame = decompressor.decompress(data[offset - stored : offset], min(size, remaining) + 1)
        except (struct.error, zstd.ZstdError) as error:
            raise ObjectCorrupt("get", name, f"a frame cannot be read: {error}") from None
        remaining -= size
        if len(frame) != size or remaining < 0 or not decompressor.eof:
            raise ObjectCorrupt("get", name, f"a frame is too large, or does not decompress to its {size} bytes")
        yield frame


def _decoded[T](decode: Callable[[bytes], T], data: bytes, name: str) -> T:
    try:
        return decode(data)
    except (msgspec.MsgspecError, ValueError, OverflowError, RecursionError) as error:
        raise ObjectCorrupt("get", name, f"not a Cleancut document: {printable(error)}") from None
