"""How many requests to a bucket wait for each other."""

import asyncio

import pytest

from participant.testing import Cluster
from tests.distant_store import DistantStore
from tests.integration.in_process.test_small_epochs import Add, Book, Edit


def library(participants, each=1):
    groups = [[Book(f"{host}-{number}") for number in range(each)] for host in range(participants)]
    return Cluster(*groups, store=DistantStore())


async def change(cluster):
    await asyncio.gather(*(cluster.send(f"book/{host}-0", Add()) for host in range(len(cluster.participants))))
    await cluster.idle()


async def test_a_rollback_of_16_takes_seven_round_trips():
    async with library(16) as cluster:
        await change(cluster)
        epoch = await cluster.epoch()
        await change(cluster)
        with cluster.store.round_trips(1, 1, 16, 16, 16, 16, 16):
            await cluster.restore(epoch)
        assert cluster["book/15-0"].count == 1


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
