"""One cluster of real processes: three coordinators, three participants, sockets, TLS, a store on disk, and
two kills.
"""

import pytest

from tests.e2e.real_cluster import cleancut, real_cluster
from tests.support.waiting import until


@pytest.mark.timeout(240)
async def test_a_cluster_loses_a_participant_and_its_leader_but_no_money(tmp_path):
    # With this much patience a crowded machine aborts no epoch and fences nobody. A kill is noticed at once all the
    # same.
    policy = {"recovery": "auto", "deadline_ms": 60_000}
    patient = {"CLEANCUT_LEASE_MS": "30000", "CLEANCUT_TIMING": "slow"}
    async with real_cluster(tmp_path, coordinators=3, policy=policy, variables=patient, busy=True) as cluster:
        before = await cluster.commit_one()

        victim = cluster.participants["bank-2"]
        victim.kill()
        await victim.wait()
        await cluster.join("bank-2")

        async def rolled_back():
            last = (await cluster.call("GET", "/v1/status"))["recovery"]["last"]
            return last if last and last["state"] == "done" else None

        rollback = await until(rolled_back, "everybody is back at an epoch")
        assert rollback["epoch"] == before["epoch"]
        assert rollback["restored_count"] == 3

        leader = await cluster.leader()
        leader.child.kill()
        await cluster.wait_leader(other_than=leader.id)
        after = await cluster.commit_one()
        assert after["incarnation"] > before["incarnation"]
        await cluster.check_invariants()

        code, shown, errors = await cleancut("epoch", "show", "latest", "--dir", str(tmp_path))
        assert code == 0, errors
        assert shown.get("epoch") == after["epoch"], errors
