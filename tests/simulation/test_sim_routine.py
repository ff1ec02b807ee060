"""Deploys, scaling, pauses and database outages need no operator (P16)."""

import pytest

from simulations.faults.routine import OPERATIONS
from simulations.options import ADDITIONS, LEADER, Fault
from simulations.run import run
from simulations.sweeps.seeds import generate_run
from simulations.world.event_queue import SECOND

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_a_seed_gives_the_same_run_again():
    assert len({run(generate_run(0, workload="routine")).digest for _ in range(2)}) == 1


def run_with(*faults):
    what = generate_run(0, workload="routine")
    what.options.additions = list(ADDITIONS)
    what.options.faults_ns = max(fault.at_ns + fault.for_ns for fault in faults) + SECOND
    what.faults = list(faults)
    return run(what)


def test_all_operations_in_a_row_need_no_operator():
    kinds = ["unreachable-joiner", "canary", "scale-up", "scale-down", "roll-forward", "roll-back"]
    assert sorted(kinds) == sorted(OPERATIONS)
    outcome = run_with(
        *(Fault(kind=kind, at_ns=SECOND + place, for_ns=2 * SECOND) for place, kind in enumerate(kinds)),
        Fault(kind="pause", who=LEADER, at_ns=5 * SECOND, for_ns=4 * SECOND),
        Fault(kind="database-down", at_ns=15 * SECOND, for_ns=4 * SECOND),
    )
    assert outcome.ok, outcome.text
    assert outcome.fired.keys() == {*kinds, "pause", "database-down"}
    assert {"routine.canary_crashed", "routine.stopped_during_turn"} <= outcome.probes.keys()


@pytest.mark.parametrize(
    ("fault", "finding"),
    [
        (Fault(kind="crash", who="p1", at_ns=2 * SECOND), "exited by itself"),
        (Fault(kind="restore", at_ns=2 * SECOND), "rolled back"),
    ],
)
def test_the_oracle_rejects_what_is_not_routine(fault, finding):
    outcome = run_with(fault)
    assert outcome.invariant == "P16"
    assert finding in outcome.text


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(60))
@pytest.mark.parametrize("workload", ["routine", "routine-raft", "routine-mqtt"])
def test_generated_operations_need_no_operator(seed, workload):
    outcome = run(generate_run(seed, workload=workload))
    assert outcome.ok, outcome.text


@pytest.mark.parametrize("workload", ["routine-raft", "routine-mqtt"])
def test_with_raft_a_deploy_after_a_crashed_canary_needs_no_operator(workload):
    outcome = run(generate_run(10, workload=workload))
    assert outcome.ok, outcome.text
    assert {"canary", "roll-forward"} <= outcome.fired.keys()
