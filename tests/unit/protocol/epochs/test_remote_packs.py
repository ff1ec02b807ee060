"""What chunks cost at a remote store, and that damage and repacking are found there as anywhere."""

import pytest

from protocol.epochs import packs
from protocol.epochs.digests import pack_key
from protocol.epochs.packs import ChunkReader, remember_index, repack
from protocol.errors import ObjectCorrupt, ObjectMissing, StoreError
from protocol.ports import map_parallel
from protocol.storage import remote_reads
from tests.support.fakes.high_latency_store import DistantStore
from tests.unit.protocol.epochs.sample_packs import read, stored


def test_chunks_of_many_packs_cost_one_round_trip():
    store = DistantStore()
    small = [stored(store, 3) for _ in range(20)]
    data, refs, chunks = stored(store, 100)
    remember_index(store, refs[0].pack, data)
    with store.round_trips(22):
        found = read(store, [ref for _, pack_refs, _ in small for ref in pack_refs] + [refs[0], refs[1], refs[50]])
    assert found == [chunk for *_, pack_refs in small for chunk in pack_refs] + [chunks[0], chunks[1], chunks[50]]


def test_a_large_pack_that_nobody_here_has_seen_costs_three_requests_and_then_one():
    store = DistantStore()
    _, refs, chunks = stored(store, 100)
    with store.round_trips(1, 1, 1):
        assert read(store, refs[:2]) == chunks[:2]
    with store.round_trips(1):
        assert read(store, refs[40:42]) == chunks[40:42]


def test_much_state_is_read_a_part_at_a_time(monkeypatch):
    monkeypatch.setattr(packs, "EXPECTED_BYTES_MAX", 4_000_000)
    store = DistantStore()
    data, refs, chunks = stored(store, 80, 100_000)
    remember_index(store, refs[0].pack, data)
    reader = ChunkReader(store).expect(refs)
    for part in (slice(40), slice(40, 80)):
        with store.round_trips(2):
            assert [reader.read(ref) for ref in refs[part]] == chunks[part]


def test_only_the_newest_indexes_are_remembered(monkeypatch):
    monkeypatch.setattr(remote_reads, "INDEXES_BYTES_MAX", 6000)
    store = DistantStore()
    old, middle, new = every = [stored(store, 30) for _ in range(3)]
    for data, refs, _ in every:
        remember_index(store, refs[0].pack, data)
    with store.round_trips(2):
        read(store, [middle[1][0], new[1][0]])
    with store.round_trips(1, 1, 1):
        read(store, old[1][:1])


def test_a_cached_index_is_refreshed_after_a_repack_or_its_reversal():
    store = DistantStore()
    data, refs, chunks = stored(store, 100)
    name = refs[0].pack
    remember_index(store, name, data)
    store.replace(pack_key(name), repack(data, name, {ref.digest for ref in refs[60:]}))
    for _ in range(2):
        assert read(store, refs[60:62]) == chunks[60:62]
    store.replace(pack_key(name), data)
    assert read(store, refs[:1]) == chunks[:1]


@pytest.mark.parametrize("count", [3, 100])
def test_a_damaged_chunk_and_a_lost_pack_fail_only_their_own_reads(count):
    store = DistantStore()
    data, refs, chunks = stored(store, count)
    remember_index(store, refs[0].pack, data)
    store.replace(pack_key(refs[0].pack), data.replace(chunks[1], bytes(len(chunks[1]))))
    _, (lost,), _ = stored(store, 1)
    store.delete(pack_key(lost.pack))
    reader = ChunkReader(store).expect([lost, *refs[:3]])
    with pytest.raises(ObjectMissing):
        reader.read(lost)
    with pytest.raises(ObjectCorrupt, match=refs[1].digest):
        reader.read(refs[1])
    assert [reader.read(refs[0]), reader.read(refs[2])] == [chunks[0], chunks[2]]


def test_unavailable_store_gets_one_request_per_attempt():
    store = DistantStore()
    _, refs, chunks = stored(store, 1)
    store.operations.clear()

    def fail(operation, key):
        raise StoreError(operation, key, "away")

    store.before_operation = fail
    reader = ChunkReader(store).expect(refs)
    with pytest.raises(StoreError, match="away"):
        reader.read(refs[0])
    assert len(store.operations) == 1
    store.before_operation = None
    assert reader.read(refs[0]) == chunks[0]


def test_parallel_reads_keep_their_order_and_raise_the_earliest_error():
    store = DistantStore()
    assert map_parallel(store, lambda each: map_parallel(store, str, range(each)), range(200))[199][198] == "198"
    with store.round_trips(3), pytest.raises(ObjectMissing, match="packs/a"):
        map_parallel(store, store.size, ["packs/a", "packs/b", "packs/c"])
