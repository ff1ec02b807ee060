"""Simulated participants that log their turns: a crashed one continues alone, and nothing that others have seen is
undone.
"""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from simulations.cluster.cluster import SimulatedCluster
from simulations.faults.operators.operator import REASON
from simulations.faults.points import OUTSIDE_POINTS, TURN_POINTS
from simulations.faults.swarm import generate_swarm_run
from simulations.options import PATIENT_NS, Fault, Options, Run
from simulations.run import run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.storage.local_disk import LocalDisk, ProcessFolder
from simulations.world.storage.log_disk import ProcessDied
from simulations.world.trace import Trace
from simulations.world.violations import Violation

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]

LOG_POINTS = OUTSIDE_POINTS[:5]


def world(seed: int, *faults: Fault, **changes) -> Run:
    """The seed's world with logs of turns, with these faults alone."""
    what = generate_swarm_run(seed, turns=True)
    settings = {
        "workload": "bank",
        "topology": "mesh",
        "nodes": 3,
        "coordinators": 1,
        "faults_ns": 5 * SECOND,
        "interval_ns": 600 * MS,
        "store_ns": 3 * MS,
        "deep": False,
        "disk": False,
        "elsewhere": False,
        "takeover_ns": 0,
        "spares": 0,
    }
    for name, value in {**settings, **changes}.items():
        setattr(what.options, name, value)
    what.faults = sorted(faults, key=lambda fault: (fault.at_ns, fault.kind))
    return what


def crash(at_s: float, who: str = "p1", *, back_s: float = 0.2, kind: str = "crash", rate: int = 0) -> Fault:
    return Fault(kind=kind, at_ns=round(at_s * SECOND), for_ns=round(back_s * SECOND), who=who, rate=rate)


@pytest.mark.thorough(but=["0"])
@pytest.mark.parametrize("seed", range(5))
def test_a_swarm_seed_that_logs_turns_finds_no_violation(seed):
    outcome = run(generate_swarm_run(seed, turns=True))
    assert outcome.ok, f"{outcome.kind} {outcome.invariant}: {outcome.text}"


@pytest.mark.thorough(but=["102"])
@pytest.mark.parametrize("seed", range(101, 104))
def test_a_swarm_seed_with_takeovers_finds_no_violation(seed):
    outcome = run(generate_swarm_run(seed, turns=True, elsewhere=True))
    assert outcome.ok, f"{outcome.kind} {outcome.invariant}: {outcome.text}"


def test_a_participant_that_was_given_agents_continues_with_them_and_nothing_rolls_back():
    faults = (Fault(kind="move", at_ns=2 * SECOND, rate=1), crash(3.5), crash(4.0, "p2"), crash(4.5, "p3"))
    outcome = run(world(3, *faults, elsewhere=True, takeover_ns=PATIENT_NS))
    assert outcome.ok, f"{outcome.kind} {outcome.invariant}: {outcome.text}"
    assert outcome.probes["turns.resumed"] >= 3
    assert outcome.probes["turns.resumed_elsewhere"] >= 2, "one has more than its program declares, one has less"
    assert outcome.probes["rollback.applied"] == 1


@pytest.mark.thorough
@pytest.mark.parametrize("workload", ["bank", "ring", "pipeline", "orders"])
def test_a_participant_that_crashes_continues_and_nothing_rolls_back(workload):
    outcome = run(world(3, crash(2.5), crash(3.5, "p2"), crash(4.5), workload=workload))
    assert outcome.ok, f"{outcome.kind} {outcome.invariant}: {outcome.text}"
    assert outcome.probes["turns.resumed"] >= 3
    assert "rollback.applied" not in outcome.probes
    assert outcome.commits >= 3


@pytest.mark.thorough(but=["bank"])
@pytest.mark.parametrize("workload", ["bank", "orders"])
def test_a_log_that_grows_between_rare_epochs_asks_for_more_of_them(workload):
    faults = (crash(1.5), crash(2.0, "p2"), crash(2.8))
    outcome = run(world(3, *faults, workload=workload, interval_ns=5 * SECOND, checkpoint_bytes=2000))
    assert outcome.ok, f"{outcome.kind} {outcome.invariant}: {outcome.text}"
    assert outcome.commits > run(world(3, *faults, workload=workload, interval_ns=5 * SECOND)).commits
    assert "rollback.applied" not in outcome.probes


def test_all_participants_crash_at_once_and_resume_where_they_were():
    outcome = run(world(4, *(crash(3.0, name) for name in ("p1", "p2", "p3"))))
    assert outcome.ok, f"{outcome.kind} {outcome.invariant}: {outcome.text}"
    assert outcome.probes["turns.resumed"] == 3
    assert "rollback.applied" not in outcome.probes


@pytest.mark.thorough(but=["log.after_sync"])
@pytest.mark.parametrize("point", [*LOG_POINTS, *TURN_POINTS])
def test_a_participant_that_dies_at_this_point_of_its_log_loses_nothing_that_anybody_saw(point):
    deaths = [Fault(kind="crash-at", at_ns=SECOND, for_ns=200 * MS, point=point, nth=nth) for nth in (1, 3, 7)]
    for seed in (5, 6):
        outcome = run(world(seed, crash(2.5), crash(3.5, "p2"), *deaths, interval_ns=300 * MS))
        assert outcome.ok, f"{outcome.kind} {outcome.invariant}: {outcome.text}"
        if outcome.probes.get(f"fault.crash-at {point}"):
            return
    pytest.fail("nobody died there")


@pytest.mark.parametrize("what", [0, 1, 2], ids=["all", "log", "base"])
def test_a_lost_disk_rolls_the_cluster_back(what):
    outcome = run(world(7, crash(3.0, kind="local-lost", rate=what)))
    assert outcome.ok, f"{outcome.kind} {outcome.invariant}: {outcome.text}"
    assert outcome.probes["turns.harmed_disk"] == 1
    assert outcome.probes["rollback.applied"] >= 1


def test_a_log_with_a_hole_is_not_resumed():
    found = [run(world(seed, crash(3.0, kind="local-rot"))) for seed in (8, 9, 10)]
    assert all(outcome.ok for outcome in found), [outcome.text for outcome in found]
    assert any(outcome.probes.get("turns.harmed_disk") for outcome in found)


@pytest.mark.parametrize("rate", [0, 1], ids=["full", "sync"])
def test_failed_write_ends_the_process_and_its_next_process_continues(rate):
    outcome = run(world(11, crash(3.0, kind="local-fails", rate=rate)))
    assert outcome.ok, f"{outcome.kind} {outcome.invariant}: {outcome.text}"
    assert outcome.probes["turns.resumed"] >= 1
    assert "rollback.applied" not in outcome.probes


def test_operator_rolls_the_cluster_back_and_their_logs_restart():
    outcome = run(world(12, crash(2.0), Fault(kind="restore", at_ns=3 * SECOND), crash(4.0, "p2")))
    assert outcome.ok, f"{outcome.kind} {outcome.invariant}: {outcome.text}"
    assert outcome.probes["rollback.applied"] == 1
    assert outcome.probes["turns.resumed"] >= 2


def test_a_run_with_turn_logs_is_the_same_each_time():
    what = world(13, crash(2.5), crash(3.5, "p2"))
    assert run(what).digest == run(what).digest


def test_a_killed_process_writes_nothing_any_more():
    folder = ProcessFolder(LocalDisk("p1", stream(1, "disk"), lambda name, incarnation: None))
    files = folder.files("turns")
    files.create("a", b"1")
    folder.dead = True
    for call in (lambda: files.append("a", b"2"), lambda: folder.replace("b", b"3"), lambda: files.sync("a")):
        with pytest.raises(ProcessDied):
            call()
    assert folder.disk.files("turns").read("a") == b"1"


@pytest.mark.parametrize(("cause", "justified"), [("p1 lost: closed", False), (REASON, True)])
def test_oracle_rejects_an_unjustified_rollback(cause, justified):
    cluster = SimulatedCluster(Options(seed=1, recovery=True, turns=True), Trace())
    with nullcontext() if justified else pytest.raises(Violation, match="starts with an unnecessary rollback"):
        cluster.truth.turns.rolled_back(2, cause)
