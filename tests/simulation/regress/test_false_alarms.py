"""Situations in which the simulator once blamed a product that was right.

Seeds seldom reach them, so they are set up here.
"""

import pytest

from protocol.epochs.digests import snapshot_key
from protocol.epochs.documents import decode_manifest
from simulations.faults.operators.requests import Goal
from simulations.options import Fault, Run
from simulations.oracles.liveness import require_all_members, require_commits
from simulations.run import run
from simulations.world.event_queue import MS, SECOND
from tests.simulation.small_cluster import options_of, running

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


@pytest.mark.parametrize("refuse", [False, True], ids=["by-the-policy", "by-the-operator"])
def test_an_epoch_with_a_whole_manifest_and_a_damaged_part_is_skipped(refuse):
    with running(recovery=True, refuse=refuse) as cluster:
        require_commits(cluster, 2)
        history = cluster.oracles.history
        *_, older, newest = cluster.operator.restorable_epochs()
        assert cluster.store.spoil(snapshot_key(decode_manifest(history.manifests[newest]).members[0].snapshot))
        assert cluster.crash_participant("p1", 100 * MS)
        require_all_members(cluster)
        assert cluster.log.leader.ledger.state.rollback.epoch == older


@pytest.mark.parametrize("recovery", [False, True])
def test_the_first_epoch_is_not_damaged_behind_its_seal_if_a_rollback_may_need_it(recovery):
    outcome = run(
        Run(options=options_of(recovery=recovery, faults_ns=4 * SECOND), faults=[Fault(kind="store-rot-sealed")])
    )
    assert outcome.ok, outcome.text
    assert ("store-rot-sealed" in outcome.fired) == (not recovery)


def test_a_simulation_with_a_pending_leave_is_not_quiescent():
    with running() as cluster:
        cluster.workload.switch.on = False
        assert cluster.world.run(cluster.world.now + 10 * SECOND, until=cluster.idle)
        assert cluster.crash_coordinator("c1", 10 * SECOND)
        process = cluster.processes["p1"]
        process.enter(process.leave)
        assert cluster.world.run(cluster.world.now + SECOND, until=lambda: process.machine.leaving)
        assert not cluster.world.run(cluster.world.now + SECOND, until=cluster.idle)
        assert process.alive, "it waits for a coordinator"


def test_a_rename_to_a_used_name_is_invalid_only_if_the_epoch_has_that_name():
    with running(recovery=True, elsewhere=True) as cluster:
        require_commits(cluster, 1)
        operator = cluster.operator
        ledger = cluster.log.leader.ledger
        name_in_use = Goal(kind="wrong", variant=3)
        assert operator._wrong(name_in_use, ledger)["renames"]
        # As if p2 had come after that epoch.
        del cluster.oracles.history.started[operator.restorable_epochs()[-1]].agents["p2"]
        requests = [operator._wrong(name_in_use, ledger) for _ in range(20)]
        named = {name for request in requests if request for name in request["renames"][0]}
        assert named.isdisjoint(ledger.state.participants["p2"].agents)
