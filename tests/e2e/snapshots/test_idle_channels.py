"""Idle channels between real processes: no markers, unless the leader dies before it has said that they were idle."""

import signal

import msgspec
import pytest

from tests.e2e.real_cluster import real_cluster
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(240)


async def test_idle_channels_get_markers_only_when_the_leader_is_lost(tmp_path):
    """Two participants have no agents, so the leader can close their idle channels without markers.

    The leader is then killed during an epoch that a frozen participant keeps open. Markers must finish that epoch.
    """
    async with real_cluster(tmp_path, participants=1, lease_ms=60_000, policy={"deadline_ms": 90_000}) as cluster:
        for name in ("quiet", "slow"):
            spec = msgspec.structs.replace(cluster.specs["bank-1"], id=name, agents=())
            await cluster.start_participant(spec, module="tests.e2e.programs.process")
        await cluster.commit_one()
        assert (await cluster.statistics("quiet"))["snapshot_markers_received"] == 0

        async def only_the_slow_one_is_blamed() -> bool:
            phases = (await cluster.call("GET", f"/v1/epochs/{number}/why"))["phases"]
            return {row["channel"] for row in phases if "channel" in row} == {"slow->bank-1", "slow->quiet"}

        leader = await cluster.leader()
        cluster.signal(cluster.participants["slow"], signal.SIGSTOP)
        try:
            number = await cluster.begin()
            await until(only_the_slow_one_is_blamed, "the others have recorded")
            leader.child.kill()
            await leader.child.wait()
        finally:
            cluster.signal(cluster.participants["slow"], signal.SIGCONT)
        await cluster.restart(leader)
        assert (await cluster.ended(number))["state"] == "committed"
        assert (await cluster.statistics("quiet"))["snapshot_markers_received"] == 2
        await cluster.check_invariants()
