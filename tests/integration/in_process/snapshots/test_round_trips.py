"""How many requests to a bucket wait for each other."""

import asyncio

import pytest

from coordinator.leader import known_objects
from participant.testing import Cluster
from protocol.epochs.digests import EPOCHS_PREFIX, manifest_key, snapshot_key
from protocol.epochs.stored import read_manifest
from protocol.offline.verify import verify_all, verify_epoch
from tests.integration.in_process.snapshots.counted_epochs import Add, Book, Edit
from tests.integration.in_process.snapshots.scrub_rig import DAMAGES, damage
from tests.support.fakes.high_latency_store import DistantStore
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def _no_scrub_by_the_real_clock(monkeypatch):
    monkeypatch.setattr(known_objects, "SCRUB_NS", 10**18)


def library(participants, each=1):
    groups = [[Book(f"{host}-{number}") for number in range(each)] for host in range(participants)]
    return Cluster(*groups, store=DistantStore())


async def change(cluster):
    await asyncio.gather(*(cluster.send(f"book/{host}-0", Add()) for host in range(len(cluster.participants))))
    await cluster.idle()


async def commit(cluster):
    """Unlike `Cluster.epoch` this reads nothing back, and lets no time pass."""
    number = cluster.coordinator.start_epoch("test")
    await until(lambda: not cluster.coordinator.ledger.epochs.get(number).open)
    record = cluster.coordinator.ledger.epochs.get(number)
    assert record.state == "committed", record.abort
    return number


@pytest.mark.parametrize("size", [2, 16])
async def test_an_epoch_takes_two_round_trips_and_reads_nothing(size):
    async with library(size) as cluster:
        store = cluster.store
        idle = ["put snapshots"] * (size > 5) + ["put epochs"]
        with store.round_trips(2 * size, size, 1):  # the leader sees that all write to its store
            await commit(cluster)
        await change(cluster)
        with store.round_trips(2 * size, 1) as requests:
            await commit(cluster)
        assert {request.split()[0] for request in requests} == {"put"}
        for expected in (idle, ["put epochs"], ["put epochs"]):
            with store.round_trips(*[1] * len(expected)) as requests:
                number = await commit(cluster)
            assert requests == expected
        assert store.size(manifest_key(number)) < 1000
        await cluster.send("book/0-0", Add())
        await cluster.idle()
        with store.round_trips(2, 1):
            await commit(cluster)
        assert {report.findings for report in verify_all(store, None)} == {()}


@pytest.mark.parametrize("how", DAMAGES)
@pytest.mark.parametrize("what", ["head", "table"])
async def test_damage_to_what_idle_epochs_do_not_read_heals_after_a_minute(what, how, monkeypatch):
    async with library(6) as cluster:
        await commit(cluster)
        manifest = read_manifest(cluster.store, await commit(cluster))
        key = snapshot_key(manifest.table if what == "table" else manifest.members[0].snapshot)
        damage(cluster.store, key, how)
        assert [finding.key for finding in verify_epoch(cluster.store, manifest.epoch, None).findings] == [key]
        await cluster.advance(61)
        monkeypatch.setattr(cluster.coordinator.leader._epochs._known, "_scrub_at", 0)
        await commit(cluster)
        await until(lambda: cluster.statistics()["scrub_rounds"] == 6)
        await until(lambda: not cluster.coordinator.ledger.epochs.open())
        assert verify_epoch(cluster.store, await commit(cluster), None).ok


async def test_a_participant_that_writes_to_another_store_gets_no_epoch():
    async with library(2) as cluster:
        cluster.participants["p2"]._running().epoch_writer._store = DistantStore()
        epochs = cluster.coordinator.leader._epochs
        number = cluster.coordinator.start_epoch("test")
        await until(lambda: number in epochs.notes and "no such object" in epochs.notes[number].last_error)
        assert list(cluster.store.list(EPOCHS_PREFIX)) == []
        await cluster.crash("p2")
        await cluster.crash("p1")


async def test_a_rollback_of_16_takes_five_round_trips():
    async with library(16) as cluster:
        await change(cluster)
        epoch = await cluster.epoch()
        await change(cluster)
        with cluster.store.round_trips(1, 16, 16, 16, 16):
            await cluster.restore(epoch)
        assert cluster["book/15-0"].count == 1


async def test_a_rollback_reads_many_agents_with_one_request():
    async with Cluster([Book(f"0-{number}", 2) for number in range(200)], store=DistantStore()) as cluster:
        epoch = await cluster.epoch()
        cluster.store.operations.clear()
        await cluster.restore(epoch)
        assert [operation for operation, key in cluster.store.operations if key.startswith("packs/")] == ["get_range"]


@pytest.mark.parametrize("pages", [0, 100])
async def test_a_sleeper_wakes_with_one_round_trip_from_small_and_large_packs(pages):
    async with Cluster(hosts={Book: lambda name: Book(name, pages)}, store=DistantStore()) as cluster:
        await asyncio.gather(*(cluster.send(f"book/{number}", Add()) for number in range(10)))
        await cluster.idle()
        await cluster.epoch()
        if pages:  # its state is then in three places of two packs
            await cluster.send("book/4", Edit("a"))
            await cluster.idle()
            await cluster.epoch()
        await cluster.advance(200)
        assert cluster.statistics()["agents_asleep"] == 10
        for agent, ranges in (("book/0", 1), ("book/4", 3)) if pages else (("book/0", 1),):
            with cluster.store.round_trips(ranges):
                await cluster.send(agent, Add())
                await cluster.idle()
            assert cluster[agent].count == 2
