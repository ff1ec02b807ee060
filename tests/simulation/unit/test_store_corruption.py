"""The simulator's store: what is spoiled, what is still known of it, and what a reader gets."""

import pytest

from protocol.epochs.digests import digest, pack_key
from protocol.errors import ObjectMissing, StoreError
from protocol.storage.repair import put_content
from simulations.cluster.cluster import SimulatedCluster
from simulations.cluster.stores import ProcessStore
from simulations.options import Options
from simulations.world.event_queue import SECOND
from simulations.world.prng import stream
from simulations.world.storage.store_rot import DAMAGE_KINDS, damaged
from simulations.world.trace import Trace

DATA = b"what a participant has written, and means" * 20


class Put:
    """A store in a world of its own, and puts that are waited for."""

    def __init__(self, *, disk: bool = False, seed: int = 1) -> None:
        cluster = SimulatedCluster(Options(seed=seed, disk=disk), Trace())
        self.world = cluster.world
        self.store = cluster.store
        self.store.put_seen = None  # these bytes are no packs, so no oracle may look at them
        self._of_process = ProcessStore(cluster, "p1", 1)

    def put(self, data: bytes, *, name=pack_key) -> tuple[str, list[StoreError | None]]:
        answers: list[StoreError | None] = []
        key = name(digest(data))
        self.world.run(self.world.now + SECOND)
        try:
            put_content(self._of_process, key, data)
        except StoreError as error:
            answers.append(error)
        else:
            answers.append(None)
        self.world.run(self.world.now + 19 * SECOND)
        return key, answers


@pytest.mark.parametrize("how", sorted({*DAMAGE_KINDS} - {"gone"}))
@pytest.mark.parametrize("data", [b"", b"x", DATA])
def test_damage_never_leaves_the_bytes_as_they_were(how, data):
    for seed in range(50):
        assert damaged(stream(seed, "damage"), how, data, [data, b"an older object"]) != data


@pytest.mark.parametrize("disk", [False, True])
def test_a_corrupted_object_reads_as_corrupt_and_its_original_is_remembered(disk):
    """However it was spoiled: the oracles see what was written, readers what lies there."""
    for seed in range(12):
        where = Put(disk=disk, seed=seed)
        key, answers = where.put(DATA)
        assert answers == [None]
        assert where.store.rot()
        assert where.store.is_spoiled(key)
        assert where.store.as_written.get(key, size_max=1 << 20) == DATA
        assert where.store.image().get(key, size_max=1 << 20) == DATA
        assert list(where.store.as_written.list("packs/")) == [key]
        reader = where.store.reader()
        try:
            assert reader.get(key, size_max=1 << 20) != DATA
        except ObjectMissing:
            continue
        assert reader.rotten == [key]


@pytest.mark.parametrize("disk", [False, True])
def test_rewriting_the_right_bytes_repairs_a_corrupted_object(disk):
    for seed in range(12):
        where = Put(disk=disk, seed=seed)
        key, _ = where.put(DATA)
        where.store.rot()
        assert where.put(DATA)[1] == [None]
        assert not where.store.is_spoiled(key)
        assert where.store.objects.get(key, size_max=1 << 20) == DATA


def test_a_listing_that_is_behind_knows_older_objects_only():
    where = Put()
    first, _ = where.put(b"first")
    second, _ = where.put(b"second")
    assert sorted(where.store.stale(0).list("packs/")) == sorted((first, second))
    assert list(where.store.stale(20 * SECOND).list("packs/")) == [first]
    assert list(where.store.stale(where.world.now).list("packs/")) == []


def test_a_put_without_an_answer_may_arrive_later_or_never():
    arrived = set()
    for seed in range(20):
        where = Put(seed=seed)
        where.store.hang = 1000
        key, answers = where.put(DATA)
        (error,) = answers
        assert error is not None
        assert not error.definite
        arrived.add(key in set(where.store.objects.list("packs/")))
    assert arrived == {False, True}


def test_a_busy_store_says_so_and_has_done_nothing():
    where = Put()
    where.store.busy = 1000
    key, answers = where.put(DATA)
    assert [error.reason[:3] in {"429", "500", "503"} for error in answers if error is not None] == [True]
    assert key not in set(where.store.objects.list("packs/"))
