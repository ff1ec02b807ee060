"""What an epoch writes when little or nothing has changed, and that it restores all the same."""

import asyncio

import pytest

from participant.testing import Cluster
from protocol.epochs.digests import manifest_key, snapshot_key
from protocol.epochs.walk import walk_epoch
from protocol.errors import SnapshotError
from protocol.offline.verify import verify_all, verify_epoch
from tests.integration.in_process.snapshots.counted_epochs import (
    Add,
    Book,
    CountingStore,
    Edit,
    Remind,
    library,
    written,
)


@pytest.mark.parametrize(("participants", "each"), [(1, 2000), (5, 3), (12, 1)])
async def test_an_epoch_in_which_nothing_changed_is_one_object_of_under_1000_bytes(participants, each, tmp_path):
    async with library(participants, each, local=str(tmp_path)) as cluster:
        await cluster.send("book/0-0", Remind(3600))
        await cluster.call("book/0-0", Add(f"book/{participants - 1}-0"), token="once")
        await written(cluster)
        for _ in range(2):
            await cluster.advance(60)
            (size,) = await written(cluster)
            assert size < 1000
        assert {report.findings for report in verify_all(cluster.store, None)} == {()}


async def test_only_participants_at_which_something_happened_write():
    async with library(4, 50) as cluster:
        await written(cluster)
        await cluster.send("book/0-0", Add("book/1-0"))
        assert len(await written(cluster)) == 2 * 2 + 1
        assert verify_epoch(cluster.store, 2, None).findings == ()
        await cluster.restore(await cluster.epoch())
        epoch = await cluster.epoch()
        assert epoch.total(lambda _, fields: fields["count"]) == 2


@pytest.mark.parametrize("hosts", [1, 2, 3, 4])
async def test_hosts_of_shards_write_two_objects_each_and_none_when_idle(hosts):
    async with Cluster(*[[]] * hosts, hosts=[Book], store=CountingStore()) as cluster:
        for _ in range(2):
            for number in range(40):
                await cluster.send(f"book/{number}", Add())
            assert len(await written(cluster)) == 2 * hosts + 1
        (size,) = await written(cluster)
        assert size < 1000
        await cluster.restore(await cluster.epoch())
        assert (await cluster.epoch()).total(lambda _, fields: fields["count"]) == 80


async def test_a_one_percent_change_is_written_with_at_most_ten_percent_overhead():
    async with library(4, 3, pages=800) as cluster:
        await written(cluster)
        for turn in range(14):
            for agent in (f"book/{host}-{number}" for host in range(4) for number in range(3)):
                await cluster.send(agent, Edit(f"{turn} {agent}"))
            sizes = await written(cluster)
            assert len(sizes) == 2 * 4 + 1
            assert sum(sizes) <= 1.1 * 12 * 8 * 1000


async def test_five_epochs_in_a_row_and_a_savepoint_take_under_five_full_states():
    async with library(1, pages=1000) as cluster:
        named = []
        for number in range(1, 121):
            await cluster.send("book/0-0", Edit(str(number)))
            await written(cluster)
            named.append(
                {
                    stored_object.key: cluster.store.size(stored_object.key)
                    for stored_object in walk_epoch(cluster.store, number)
                }
            )
        worst = max(named[:50], key=lambda sizes: sum(sizes.values()))
        for first in range(len(named)):
            kept = {key: size for sizes in (worst, *named[first : first + 5]) for key, size in sizes.items()}
            assert sum(kept.values()) < 5_000_000


async def test_a_call_does_not_write_the_earlier_replies_and_tokens_again(tmp_path):
    async with library(1, local=str(tmp_path)) as cluster:
        await cluster.call("book/0-0", Add(), token="t0")
        await asyncio.gather(*(cluster.call("book/0-0", Add(), token=f"t{number}") for number in range(1, 100)))
        await written(cluster)
        cluster.store.sizes = []
        await cluster.call("book/0-0", Add(), token="last")
        assert sum(cluster.store.sizes) < 2000
        await cluster.restore(await cluster.epoch())
        assert [await cluster.call("book/0-0", Add(), token=token) for token in ("t0", "last")] == [1, 101]


@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_timers_and_channels_continue_from_a_repeated_snapshot(durability, tmp_path):
    async with library(2, local=str(tmp_path), durability=durability) as cluster:
        await cluster.send("book/0-0", Remind(1000))
        await written(cluster)
        for left in (700, 400):
            await cluster.advance(300)
            epoch = await cluster.epoch()
            assert epoch.timers("book/0-0") == [(pytest.approx(left, abs=30), Add())]
        await cluster.send("book/1-0", Add("book/0-0"))
        await cluster.idle()
        await cluster.crash("p1")
        await (cluster.resume() if durability == "turn" else cluster.restore(epoch))
        await cluster.send("book/0-0", Add("book/1-0"))
        await cluster.idle()
        epoch = await cluster.epoch()
        assert epoch.timers("book/0-0")[0][0] == pytest.approx(400, abs=60)
        assert epoch.total(lambda _, fields: fields["count"]) == 4


@pytest.mark.parametrize("each", [1, 50])
async def test_a_repeated_snapshot_that_is_damaged_fails_one_epoch_and_is_rewritten(each):
    async with library(2, each) as cluster:
        key = snapshot_key((await cluster.epoch()).manifest.members[0].snapshot)
        cluster.store.replace(key, b"rot")
        with pytest.raises(SnapshotError, match=key):
            await cluster.epoch()
        assert verify_epoch(cluster.store, (await cluster.epoch()).number, None).ok


async def test_a_damaged_member_table_is_reported_and_fixed_and_no_epoch_needs_another_manifest():
    async with library(8) as cluster:
        key = snapshot_key((await cluster.epoch()).manifest.table)
        cluster.store.replace(key, b"rot")
        assert [finding.key for finding in verify_epoch(cluster.store, 1, None).findings] == [key]
        await cluster.epoch()
        cluster.store.delete(manifest_key(1))
        assert verify_epoch(cluster.store, 2, None).ok
