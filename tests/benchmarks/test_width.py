"""Counts that must not grow with the number of hosts."""

from collections import Counter

from protocol.epochs.digests import snapshot_key
from protocol.limits import OPEN_CHANNELS_LISTED
from simulations.processes.bench.measurements.width import epochs_of_a_replacement
from simulations.processes.bench.wide_cluster import WideCluster


async def test_a_join_and_a_leave_take_five_epochs():
    assert await epochs_of_a_replacement(7) == 5


async def test_33_hosts_all_get_work_after_a_rollback_in_which_each_reads_only_its_own_snapshot(monkeypatch):
    async with WideCluster(33, all_to_all=False) as cluster:
        await cluster.start()
        await cluster.work()
        epoch = await cluster.epoch()
        reads = Counter()
        get = cluster.store.get

        def counted(key, **limits):
            reads[key] += 1
            return get(key, **limits)

        monkeypatch.setattr(cluster.store, "get", counted)
        await cluster.roll_back(epoch)
        members = cluster.coordinator.ledger.state.epochs[epoch].members.values()
        assert {reads[snapshot_key(member.snapshot)] for member in members} <= {1, 2}, "its host, and the leader"
        assert await cluster.work() == 33


async def test_the_control_bytes_of_an_epoch_per_host_do_not_grow_with_its_idle_channels():
    async def bytes_per_host(size):
        async with WideCluster(size, all_to_all=True) as cluster:
            await cluster.start()
            with cluster.measured() as cost:
                await cluster.epoch()
        return cost.control_bytes / size

    assert await bytes_per_host(OPEN_CHANNELS_LISTED + 4) < 1.1 * await bytes_per_host(2)
