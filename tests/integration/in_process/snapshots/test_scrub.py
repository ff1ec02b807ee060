"""A participant finds damage in the objects that its epochs keep naming, and writes their content again."""

import asyncio

import pytest

from participant.testing import Cluster
from protocol.epochs.digests import PACKS_PREFIX, SNAPSHOTS_PREFIX, snapshot_key
from protocol.epochs.walk import walk_epoch
from protocol.limits import SCRUB_BYTES, SCRUB_REQUEST_BYTES
from protocol.offline.verify import verify_epoch
from protocol.storage import MemoryStore
from tests.integration.in_process.sleep.sleeping_guests import ANN, BOB, Do
from tests.integration.in_process.snapshots.counted_epochs import Add, Book, Edit, Remind, library, written
from tests.integration.in_process.snapshots.scrub_rig import DAMAGES, damage, next_is_whole, scrub
from tests.support.fakes.high_latency_store import DistantStore
from tests.support.waiting import until


def packs(store, epoch):
    return sorted(
        {
            stored_object.key
            for stored_object in walk_epoch(store, epoch.number)
            if stored_object.key.startswith(PACKS_PREFIX)
        }
    )


@pytest.mark.parametrize("how", DAMAGES)
@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_state_timers_replies_and_tokens_of_a_damaged_pack_are_rewritten(how, durability, tmp_path, caplog):
    async with library(1, 3, pages=100, local=str(tmp_path), durability=durability) as cluster:
        await cluster.send("book/0-1", Remind(1000))
        await cluster.call("book/0-0", Add(), token="once")
        pages = dict(cluster["book/0-2"].pages)
        keys = packs(cluster.store, await cluster.epoch())
        for key in keys:
            damage(cluster.store, key, how)
        assert not await next_is_whole(cluster)
        await scrub(cluster)
        assert any(key in caplog.text for key in keys)
        assert await next_is_whole(cluster)
        assert len(await written(cluster)) == 1, "it is written again once"
        await cluster.restore(await cluster.epoch())
        assert await cluster.call("book/0-0", Add(), token="once") == 1
        await cluster.advance(1000)
        assert cluster["book/0-1"].count == 1
        assert dict(cluster["book/0-2"].pages) == pages


async def test_only_damaged_data_is_rewritten_and_the_participant_requests_the_epoch():
    async with library(1, 10, pages=100) as cluster:
        first = packs(cluster.store, await cluster.epoch())
        await cluster.send("book/0-0", Edit("a"))
        await cluster.idle()
        (key,) = {*packs(cluster.store, await cluster.epoch())} - {*first}
        damage(cluster.store, key)
        cluster.store.sizes = []
        await scrub(cluster)
        await cluster.committed(4)
        assert verify_epoch(cluster.store, 4, None).ok
        assert sum(cluster.store.sizes) < 110_000


async def test_a_damaged_older_layer_is_found_and_later_epochs_do_without_it(caplog):
    async with library(1, 50) as cluster:
        key = snapshot_key((await cluster.epoch()).manifest.members[0].snapshot)
        await cluster.send("book/0-0", Add())
        await written(cluster)
        cluster.store.replace(key, b"rot")
        assert [finding.key for finding in verify_epoch(cluster.store, 2, None).findings] == [key]
        await scrub(cluster)
        assert key in caplog.text
        assert await next_is_whole(cluster)


@pytest.mark.parametrize("prefix", [PACKS_PREFIX, SNAPSHOTS_PREFIX])
async def test_a_cluster_at_rest_is_scrubbed_every_ten_minutes(prefix):
    async with library(1, 3, pages=100) as cluster:
        await cluster.epoch()
        (key,) = cluster.store.list(prefix)
        damage(cluster.store, key)
        (link,) = (participant._running().coordinators for participant in cluster.participants.values())
        await cluster.advance(590)
        link.heartbeat_message()
        assert cluster.statistics()["scrub_rounds"] == 0
        assert not any(task.get_name() == "scrub" for task in asyncio.all_tasks())
        await cluster.advance(11)
        await until(lambda: cluster.statistics()["scrub_rounds"] == 1)
        await cluster.committed(2)
        assert verify_epoch(cluster.store, 2, None).ok


async def test_at_rest_a_bucket_is_read_once_a_day_and_more_often_after_damage():
    """An idle cluster on a remote store loses a pack.

    Requests cost money there, so the clock is advanced to count them.
    """
    async with Cluster([Book("0-0", 100)], store=DistantStore()) as cluster:
        await cluster.epoch()
        (key,) = cluster.store.list(PACKS_PREFIX)
        damage(cluster.store, key, "gone")
        (driver,) = (participant._running() for participant in cluster.participants.values())
        requests = []
        cluster.store.before_operation = lambda operation, key: requests.append(operation)

        async def rounds_after(seconds):
            await cluster.advance(seconds)
            driver.coordinators.heartbeat_message()
            await until(lambda: driver.scrubber._due is not None)
            return driver.scrubber.rounds

        assert await rounds_after(86_390) == 0
        assert requests == []
        assert await rounds_after(11) == 1
        await cluster.committed(2)
        assert verify_epoch(cluster.store, 2, None).ok
        assert await rounds_after(601) == 2
        requests.clear()
        assert await rounds_after(86_000) == 2
        assert requests == []


class ReadStore(MemoryStore):
    def __init__(self):
        super().__init__("test")
        self.read = []

    def get(self, key, **options):
        if key.startswith(PACKS_PREFIX):
            self.read.append(key)
        return super().get(key, **options)


async def test_scrub_rounds_read_a_few_packs_each_and_cover_all():
    each_round = SCRUB_BYTES // SCRUB_REQUEST_BYTES
    async with Cluster([Book("a", 400)], store=ReadStore()) as cluster:
        for number in range(2 * each_round):
            await cluster.send("book/a", Edit(str(number)))
            await cluster.idle()
            epoch = await cluster.epoch()
        assert cluster.store.read == []
        for rounds in (1, 2):
            await scrub(cluster, 70)
            assert len(cluster.store.read) == len({*cluster.store.read}) <= rounds * each_round
        await scrub(cluster, 70)
        assert sorted({*cluster.store.read}) == packs(cluster.store, epoch)


async def test_damaged_sleeping_agent_is_reported_and_its_neighbour_stays_asleep(inn, caplog):
    await inn.do(ANN, "fragile")
    await inn.do(BOB, "b")
    await inn.night()
    await scrub(inn)
    whole = {key: inn.store.get(key, size_max=1 << 20) for key in inn.store.list(PACKS_PREFIX)}
    for key, data in whole.items():
        inn.store.replace(key, data.replace(b"fragile", b"FRAGILE"))
    await scrub(inn)
    await inn.idle()
    (alert,) = inn.host._running().alerts.collect().listed
    assert alert.kind == "cannot-wake"
    assert alert.agent == ANN
    assert inn.statistics()["agents_asleep"] == 1
    assert f"such as {ANN}" in caplog.text
    for key, data in whole.items():
        inn.store.replace(key, data)
    await inn.advance(6)
    assert await inn.call(ANN, Do("c")) == ["fragile", "c"]


async def test_an_agent_does_not_fall_asleep_into_a_pack_that_is_known_to_be_damaged(inn):
    await inn.do(ANN, "a")
    (key,) = packs(inn.store, await inn.epoch())
    driver = inn.host._running()
    assert driver.epoch_writer.capturer.avoid("b3:" + key.rpartition("/")[2], [driver.core.roster.get(ANN)])
    damage(inn.store, key, "gone")
    assert not driver.epoch_writer.capturer.try_evict(driver.roster.get(ANN))
    await inn.night()
    assert inn.awake() == set()
    assert await inn.call(ANN, Do("b")) == ["a", "b"]
