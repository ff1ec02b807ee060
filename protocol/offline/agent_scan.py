"""Reads the records of one kind's agents in an epoch, and chosen chunks. Memory does not grow with the sleepers.

All functions block, and raise `StoreError`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import suppress
from heapq import merge
from itertools import chain
from operator import attrgetter
from typing import TYPE_CHECKING, TypeAlias

from protocol.epochs.contents import decode_channel, messages_of
from protocol.epochs.packs import ChunkReader
from protocol.epochs.sleeper_files import FiledAgent
from protocol.errors import ObjectCorrupt, ObjectMissing, StoreError
from protocol.offline.reader import EpochReader
from protocol.ports import ObjectStore, map_parallel

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from protocol.epochs.manifest import AgentSnapshot, ChunkRef
    from protocol.epochs.stored import StoredEpoch

Chunks: TypeAlias = "dict[ChunkRef, bytes | StoreError]"
"""The bytes of each chunk, or the error that says how it is damaged."""


def sorted_records(epoch: StoredEpoch, after: str, *, prefix: str = "") -> Iterator[AgentSnapshot]:
    """Yield the agents of all members whose ids start with `prefix` and are above `after`. No others are decoded."""
    return merge(*(epoch.records(member, prefix=prefix, after=after) for member in epoch.rows), key=attrgetter("id"))


def messages_outside_mailboxes(store: ObjectStore, epoch: StoredEpoch, kind: str) -> Counter[str]:
    """Count, for each agent of a kind, the messages in channels and those that a participant holds for it."""
    reader = EpochReader(store, epoch.outline, samples=True)
    counts: Counter[str] = Counter()
    for member, row in epoch.rows.items():
        snapshot = epoch.head(member)
        messages = reader.unrouted(member) if snapshot.unrouted or snapshot.backlog else []
        # The snapshot of a participant that has left is from an earlier epoch, and its channels are gone.
        for channel in () if row.left else snapshot.incoming:
            if channel.messages:
                name = f"channel {channel.source}->{member}"
                messages += messages_of(decode_channel(reader.read(channel.chunks), channel.items, name), name)
        counts.update(message.target for message in messages if message.target.startswith(f"{kind}/"))
    return counts


def sample_records(epoch: StoredEpoch, is_wanted: Callable[[str], bool]) -> Iterator[AgentSnapshot]:
    """Yield at least one agent of each wanted kind and set of fields."""

    def has_wanted_kind(agent: str, _record: bytes = b"") -> bool:
        return is_wanted(agent.partition("/")[0])

    for member in epoch.rows:
        yield from epoch.awake(member, has_wanted_kind)
        for view in epoch.views(member):
            for agent in filter(has_wanted_kind, view.file.summary().samples):
                yield FiledAgent(agent, None, view, b"").record()


def read_chunks(store: ObjectStore, refs: Iterable[ChunkRef]) -> Chunks:
    """Read many small chunks with few requests. A damaged chunk does not affect the others."""
    by_pack: defaultdict[str, list[ChunkRef]] = defaultdict(list)
    for ref in dict.fromkeys(refs):
        by_pack[ref.pack].append(ref)
    packs = map_parallel(store, lambda wanted: _read_pack(store, wanted), by_pack.values())
    return dict(chain.from_iterable(chunks.items() for chunks in packs))


def _read_pack(store: ObjectStore, refs: list[ChunkRef]) -> Chunks:
    reader = ChunkReader(store)
    try:
        pack = reader.pack(refs[0].pack)
        spans = pack.spans(ref.digest for ref in refs)
    except (ObjectCorrupt, ObjectMissing) as error:
        return dict.fromkeys(refs, error)
    in_spans: dict[str, bytes] = {}
    for span in spans:
        with suppress(ObjectCorrupt):  # reading them one by one tells which is damaged
            in_spans |= pack.read_span(span)
    chunks: Chunks = {}
    for ref in refs:
        try:
            chunks[ref] = in_spans.get(ref.digest) or reader.read(ref)
        except ObjectCorrupt as error:
            chunks[ref] = error
    return chunks
