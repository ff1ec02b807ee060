"""The stored form of the key table: the idempotency keys that a participant's agents have received, and their replies.

`LocalSnapshot.input_tokens` lists the table's sorted *runs*, oldest first. The chunks of one run are::

    header | index chunks, which joined are its `Row`s | reply blocks

A *reply block* is a msgpack array of ``[agent, encoded Answer]``. Rows hold only hashes and name a block by its number,
so deleting a reply deletes the agent's name too, and runs can be merged without reading their blocks.

Below data format 5, each chunk is instead a msgpack array of ``[message id, digest]``, and replies are in the agents'
records. A header is a msgpack map, which tells the two apart.
"""

import struct
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import starmap
from typing import Final

import msgspec
from blake3 import blake3

from protocol.calls import Answer, decode_answer
from protocol.epochs.contents import decode_tokens
from protocol.epochs.digests import pack_key
from protocol.epochs.manifest import ChunkRef, Count
from protocol.errors import ObjectCorrupt, printable
from protocol.shards import NO_SHARDS, Shards, shard_of

ROW: Final = struct.Struct(">16s16s16sIIII?I")
FOLLOWERS_MAX: Final = 2**32 - 1
OWNER_BYTES: Final = 16
SHARD_BYTES: Final = 8
"""An owner starts with this many bytes that identify its agent's kind and shard."""
_PREFIX_OF_ROW: Final = struct.Struct(f"16x{SHARD_BYTES}s{ROW.size - 16 - SHARD_BYTES}x")
UNKNOWN_OWNER: Final = bytes(OWNER_BYTES)
"""Owns the keys from data formats below 5, which did not record the agent."""
DEPARTED_OWNER: Final = b"\xff" * OWNER_BYTES
"""Owns a former host's copy of a key whose agent has moved on."""
NO_DIGEST: Final = bytes(16)
"""Placeholder for an unknown digest."""
KEY_BIT: Final = 0x80
"""Set in the first byte of an external message's id if the id is derived from an idempotency key."""
_ARRAY_HEADERS: Final = frozenset((*range(0x90, 0xA0), 0xDC, 0xDD))


class Row(msgspec.Struct, gc=False):
    """One input. It replaces the rows with the same message and owner in older runs."""

    message: bytes
    """The id of the input's message, by which rows are sorted."""
    owner: bytes
    """Identifies the agent: see `owner_of`."""
    digest: bytes
    """Digest of the input's target and content."""
    at: int = 0
    """Seconds since 1970 at the first cut that included this row."""
    block: int = 0
    offset: int = 0
    size: int = 0
    """The bytes of the reply's entry, at `offset` in the run's `block`. 0 if there is no reply."""
    forwarded: bool = False
    """Whether another participant accepted the input and forwarded it to the agent's host. If not, it is *direct*."""
    followers: int = 0
    """How many keys with the same `forwarded` its hosts had received after it, as of the run's `Header.counts`."""


class KeyCounts(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A table's counters of received keys, split by `Row.forwarded`. Only differences between them have a meaning."""

    direct: int = 0
    forwarded: int = 0

    def minus(self, other: KeyCounts) -> KeyCounts:
        """Subtract each counter."""
        return KeyCounts(self.direct - other.direct, self.forwarded - other.forwarded)


NO_KEYS: Final = KeyCounts()


class Header(msgspec.Struct, frozen=True, omit_defaults=True):
    """The first chunk of a run."""

    index: Count
    """The number of index chunks."""
    blocks: Count = 0
    oldest: Count = 0
    """The lowest `Row.at`."""
    departed: Shards = NO_SHARDS
    """Shards that have left since the run was written. Their replies in this run do not count."""
    forgotten: tuple[bytes, ...] = ()
    """Owners whose replies in *older* runs do not count."""
    counts: KeyCounts = NO_KEYS
    """The table's counters when `Row.followers` was computed. The highest of all runs are the table's current ones."""


class StoredRun(msgspec.Struct, frozen=True):
    """A run's header and chunks."""

    header: Header
    refs: Sequence[ChunkRef]

    @property
    def index(self) -> Sequence[ChunkRef]:
        """The chunks with its rows."""
        return self.refs[1 : 1 + self.header.index]

    @property
    def blocks(self) -> Sequence[ChunkRef]:
        """The chunks with its replies."""
        return self.refs[1 + self.header.index :]


_header: Final = msgspec.msgpack.Decoder(Header).decode
_block: Final = msgspec.msgpack.Decoder(list[tuple[str, bytes]]).decode
decode_entry: Final = msgspec.msgpack.Decoder(tuple[str, bytes]).decode


@lru_cache(256)  # each input asks several times
def owner_of(agent: str) -> bytes:
    """Identify an agent and its shard without revealing its name."""
    prefix = shard_prefix(agent.partition("/")[0], shard_of(agent))
    return prefix + blake3(agent.encode()).digest(OWNER_BYTES - SHARD_BYTES)


def shard_prefix(kind: str, shard: int) -> bytes:
    """Return the first bytes of all owners in a shard."""
    return _kind_hash(kind) + shard.to_bytes(2)


@lru_cache(256)
def _kind_hash(kind: str) -> bytes:
    return blake3(kind.encode()).digest(SHARD_BYTES - 2)


def shard_prefixes(shards: Shards) -> set[bytes]:
    """Return the `shard_prefix` of each shard."""
    return {prefix for kind, mask in shards.bits.items() for prefix in _prefixes_in(kind, mask)}


@lru_cache(16)  # every run of a table asks for the same shards
def _prefixes_in(kind: str, mask: int) -> tuple[bytes, ...]:
    return tuple(shard_prefix(kind, shard) for shard in range(mask.bit_length()) if mask >> shard & 1)


def owners_in(shards: Shards) -> Callable[[bytes], bool]:
    """Return a test of whether an owner belongs to these shards."""
    prefixes = shard_prefixes(shards)
    named = frozenset(map(owner_of, shards.named))
    return lambda owner: owner[:SHARD_BYTES] in prefixes and owner not in named


# --- reading: all raise `StoreError` ----------------------------------------------------------------------------------


def is_legacy(refs: Sequence[ChunkRef], read: Callable[[ChunkRef], bytes]) -> bool:
    """Whether these chunks were written below data format 5."""
    return bool(refs) and not _ARRAY_HEADERS.isdisjoint(read(refs[0])[:1])


def stored_runs(refs: Sequence[ChunkRef], read: Callable[[ChunkRef], bytes]) -> Iterator[StoredRun]:
    """Split a table's chunks into runs."""
    start = 0
    while start < len(refs):
        name = pack_key(refs[start].pack)
        header = _decoded(_header, read(refs[start]), name)
        end = start + 1 + header.index + header.blocks
        run = StoredRun(header, refs[start:end])
        if end > len(refs) or any(ref.bytes % ROW.size for ref in run.index):
            raise ObjectCorrupt("get", name, "a run of idempotency keys does not match its header")
        yield run
        start = end


def stored_rows(refs: Sequence[ChunkRef], read: Callable[[ChunkRef], bytes]) -> Iterator[Row]:
    """Yield all rows of a table in any format, including those that newer ones replace."""
    if is_legacy(refs, read):
        for ref in refs:
            for key, digest in decode_tokens(read(ref), pack_key(ref.pack)):
                # The first release stored the key's hash, which differs from the message id only in this bit.
                yield Row(bytes(byte | KEY_BIT for byte in key[:1]) + key[1:], UNKNOWN_OWNER, digest)
        return
    for run in stored_runs(refs, read):
        for ref in run.index:
            yield from decode_rows(read(ref))


def reply_blocks(refs: Sequence[ChunkRef], read: Callable[[ChunkRef], bytes]) -> list[ChunkRef]:
    """Return a table's reply blocks."""
    return [] if is_legacy(refs, read) else [ref for run in stored_runs(refs, read) for ref in run.blocks]


def decode_rows(data: bytes) -> Iterator[Row]:
    """Decode consecutive rows."""
    return starmap(Row, ROW.iter_unpack(data))


def decode_rows_in(data: bytes, prefixes: set[bytes]) -> Iterator[Row]:
    """Decode only the rows whose owner has one of these shard prefixes."""
    for number, (prefix,) in enumerate(_PREFIX_OF_ROW.iter_unpack(data)):
        if prefix in prefixes:
            yield Row(*ROW.unpack_from(data, number * ROW.size))


def decode_block(data: bytes, name: str) -> list[tuple[str, Answer]]:
    """Decode a block into (agent, reply) pairs, including those that no row references any more."""
    return [(agent, _decoded(decode_answer, reply, name)) for agent, reply in _decoded(_block, data, name)]


def _decoded[T](decode: Callable[[bytes], T], data: bytes, name: str) -> T:
    try:
        return decode(data)
    except (msgspec.MsgspecError, ValueError, OverflowError, RecursionError) as error:
        raise ObjectCorrupt("get", name, f"invalid table of idempotency keys: {printable(error)}") from None
