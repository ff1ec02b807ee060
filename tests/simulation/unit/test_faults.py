"""Shapes of partitions, operators, and the list of what a sweep must reach."""

from contextlib import contextmanager

import pytest

from protocol.system.failpoints import POINTS as REAL_POINTS
from simulations.cluster.cluster import SimulatedCluster
from simulations.faults.hosts import FLEET_KINDS
from simulations.faults.injection import KINDS, LOSSES_ONLY, TURNS_ONLY, Injector
from simulations.faults.outages import OUTAGE_KINDS
from simulations.faults.points import NOT_IN_WORLDS, OUTSIDE_POINTS, POINTS, RECOVERY_POINTS, SEALED_POINTS, TURN_POINTS
from simulations.options import Fault, Options
from simulations.sweeps.coverage import WANTED_PROBES
from simulations.world.event_queue import SECOND
from simulations.world.trace import Trace


@contextmanager
def cluster_with(*faults: Fault, nodes: int = 6):
    cluster = SimulatedCluster(Options(seed=3, nodes=nodes), Trace())
    injector = Injector(cluster)
    with cluster.patched_environment():
        cluster.boot()
        injector.inject(list(faults))
        yield cluster, injector


def reachable(cluster: SimulatedCluster) -> dict[str, set[str]]:
    """Participant -> whom its frames reach."""
    return {
        one: {other for other in cluster.participants if other != one and not cluster.network.pipe(one, other).blocked}
        for one in cluster.participants
    }


def split(kind: str, **more: str) -> dict[str, set[str]]:
    with cluster_with(Fault(kind=kind, at_ns=SECOND, for_ns=SECOND, **more)) as (cluster, injector):
        cluster.world.run(SECOND + 1)
        found = reachable(cluster)
        assert injector.fired == {kind: 1}
        cluster.world.run(2 * SECOND + 1)
        assert all(len(others) == 5 for others in reachable(cluster).values()), "it is over"
        return found


def test_a_ring_partition_leaves_each_participant_two_neighbours():
    found = split("partition-ring")
    assert {len(others) for others in found.values()} == {2}
    assert all(one in found[other] for one, others in found.items() for other in others)


def test_a_bridge_partition_leaves_one_participant_connected_to_both_halves():
    found = split("partition-bridge")
    bridges = [one for one, others in found.items() if len(others) == 5]
    assert len(bridges) == 1
    assert all(bridges[0] in others for one, others in found.items() if one != bridges[0])
    assert all(len(others) < 5 for one, others in found.items() if one != bridges[0])


def test_partitioned_halves_cannot_reach_each_other():
    assert {len(others) for others in split("partition-halves").values()} == {2}


def test_an_asymmetric_partition_blocks_only_one_direction():
    assert sorted(len(others) for others in split("partition-halves", other="out").values()) == [2, 2, 2, 5, 5, 5]


def test_a_swizzle_fault_blocks_links_and_then_restores_them_all():
    with cluster_with(Fault(kind="swizzle", at_ns=SECOND, for_ns=2 * SECOND)) as (cluster, injector):
        cluster.world.run(2 * SECOND)
        assert any(len(others) < 5 for others in reachable(cluster).values())
        cluster.world.run(4 * SECOND)
        assert all(len(others) == 5 for others in reachable(cluster).values())
        assert injector.fired["swizzle"] == 1


def test_an_operator_abort_fault_aborts_exactly_one_epoch():
    with cluster_with(Fault(kind="abort", at_ns=SECOND, point="order.sent"), nodes=3) as (cluster, injector):
        cluster.world.run(5 * SECOND)
        assert injector.fired["abort"] == 1
        assert cluster.oracles.history.aborts == 1
        assert cluster.oracles.history.commits >= 1


def test_a_replica_that_was_unavailable_gets_a_snapshot_and_agrees_with_the_others():
    away = [
        Fault(kind="log-install", who=name, at_ns=2 * SECOND, for_ns=seconds * SECOND)
        for seconds in (2, 3, 4)
        for name in ("c1", "c2", "c3")
    ]
    for fault in away:
        with cluster_with(fault, nodes=2) as (cluster, _):
            cluster.world.run(8 * SECOND)
            known: dict[int, str] = {}
            for process in cluster.log.processes.values():
                assert known.setdefault(process.applied, process.ledger.digest()) == process.ledger.digest()
            if cluster.probes.hits.get("log.snapshot_installed"):
                return
    pytest.fail("no replica was sent a snapshot")


def test_crash_points_match_the_products_failpoints():
    assert {*POINTS, *SEALED_POINTS, *RECOVERY_POINTS, *OUTSIDE_POINTS, *TURN_POINTS} == {
        point for point in REAL_POINTS if not point.startswith(NOT_IN_WORLDS)
    }
    assert len(POINTS) == len(set(POINTS))


def test_a_sweep_wants_every_kind_and_a_crash_at_every_point():
    seldom = {*TURNS_ONLY, *LOSSES_ONLY, *FLEET_KINDS, *OUTAGE_KINDS}
    assert {f"fault.{kind}" for kind in KINDS if kind not in seldom} <= set(WANTED_PROBES)
    assert {f"fault.crash-at {point}" for point in (*POINTS, *SEALED_POINTS)} <= set(WANTED_PROBES)
