"""Small chunks are read through hints, and whatever the hints miss is left to the ordinary reader."""

import pytest

from participant.runtime.execution.sleep import small_chunks
from participant.runtime.execution.sleep.small_chunks import SmallChunks
from protocol.epochs.digests import digest, pack_key
from protocol.epochs.manifest import ChunkRef
from protocol.epochs.packs import PackBuilder, repack
from protocol.errors import ObjectMissing
from protocol.storage.memory import MemoryStore


class CountingStore(MemoryStore):
    def __init__(self):
        super().__init__("demo")
        self.reads = []

    def get(self, key, *, size_max):
        data = super().get(key, size_max=size_max)
        self.reads.append(len(data))
        return data

    def get_range(self, key, offset, length):
        self.reads.append(length)
        return super().get_range(key, offset, length)


@pytest.fixture
def store():
    return CountingStore()


def put(store, chunks):
    builder = PackBuilder()
    for chunk in chunks:
        builder.add(chunk)
    data, name, _ = builder.finish()
    store.put(pack_key(name), data)
    return data, {ChunkRef(digest(chunk), name, len(chunk)): chunk for chunk in chunks}


@pytest.mark.parametrize("count", [10, 8000])
def test_a_chunk_takes_one_read_of_its_own_size_in_a_pack_of_any_size(store, count):
    _, chunks = put(store, [b"%08d" % number for number in range(count)])
    first, *_, last = chunks
    reader = SmallChunks(store)
    assert reader.read([first]) == {first: chunks[first]}
    store.reads.clear()
    assert reader.read([last]) == {last: chunks[last]}
    assert store.reads == [8]


def test_compressed_and_empty_chunks_are_read_and_neighbours_share_a_request(store):
    _, chunks = put(store, [b"the same words " * 100, b"", b"short"])
    reader = SmallChunks(store)
    assert reader.read(chunks) == chunks
    store.reads.clear()
    assert reader.read(chunks) == chunks
    assert len(store.reads) == 1


def test_the_hints_of_a_repacked_pack_are_replaced(store):
    data, chunks = put(store, [b"garbage", b"live"])
    _, live = chunks
    reader = SmallChunks(store)
    reader.read([live])
    store.replace(pack_key(live.pack), repack(data, live.pack, {live.digest}))
    assert reader.read([live]) == {}
    assert reader.read([live]) == {live: b"live"}


def test_a_damaged_chunk_is_omitted_and_a_missing_pack_is_an_error(store):
    data, chunks = put(store, [b"balance=10"])
    [ref] = chunks
    store.replace(pack_key(ref.pack), data.replace(b"balance=10", b"balance=99"))
    assert SmallChunks(store).read([ref]) == {}
    store.delete(pack_key(ref.pack))
    assert isinstance(SmallChunks(store).read([ref])[ref], ObjectMissing)


def test_only_the_hints_that_were_used_last_are_kept(store, monkeypatch):
    monkeypatch.setattr(small_chunks, "HINTS_BYTES_MAX", 1500)
    old, used, new = (next(iter(put(store, [text])[1])) for text in (b"a", b"b", b"c"))
    reader = SmallChunks(store)
    for ref in (used, old, used, new):
        reader.read([ref])
    store.reads.clear()
    reader.read([used])
    reader.read([old])
    assert [size == 1 for size in store.reads] == [True, False], "only the second needs its index again"
