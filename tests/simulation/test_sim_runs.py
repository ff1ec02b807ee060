"""Seeded worlds: clusters survive failures, and the same seed gives the same run."""

import io
import json
import re
from collections import Counter

import pytest

from simulations.faults.points import OUTSIDE_POINTS, POINTS, RECOVERY_POINTS, SEALED_POINTS, TURN_POINTS
from simulations.faults.swarm import generate_faults, generate_swarm_run
from simulations.options import decode_run, encode_run
from simulations.run import run
from simulations.sweeps.seeds import generate_run
from tests.simulation.hash_seeds import run_under_two_hash_seeds

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


@pytest.mark.thorough(but=["0", "2"])
@pytest.mark.parametrize("seed", range(10))
def test_nothing_breaks_under_the_faults_of_a_seed(seed):
    """A failure prints the command that runs it again."""
    outcome = run(generate_swarm_run(seed))
    assert outcome.ok, f"{outcome.kind} {outcome.text}: cleancut simulate run --seed {seed}"


def test_the_same_seed_is_the_same_run_in_two_processes_with_other_hash_seeds():
    """Digest over every event, message and frame."""
    code = (
        "from simulations.run import run; from simulations.faults.swarm import generate_swarm_run; "
        "print(*(run(generate_swarm_run(s)).digest for s in (2, 3, 9, 13)))"
    )
    found = run_under_two_hash_seeds(code)
    assert found[0].stdout == found[1].stdout
    assert len(set(found[0].stdout.split())) == 4
    assert [result.stderr for result in found] == ["", ""], (
        "nothing of a run is left for the interpreter to complain about"
    )


@pytest.mark.thorough(but=["mixed", "waiters"])
@pytest.mark.parametrize("workload", ["mixed", "waiters", "keys", "undo"])
def test_a_run_does_not_read_the_machines_clocks(monkeypatch, workload):
    monkeypatch.setattr("protocol.system.uptime.Clocks", lambda *_: pytest.fail("the real clocks were read"))
    assert run(generate_run(0, workload=workload)).ok


def test_a_run_does_not_draw_from_the_generator_that_other_threads_use(monkeypatch):
    monkeypatch.delattr("random.uniform")
    assert run(generate_swarm_run(3)).ok


@pytest.mark.thorough
def test_a_run_writes_the_same_snapshots_each_time():
    def snapshots():
        trace = io.StringIO()
        run(generate_swarm_run(3, turns=True), trace_file=trace)
        return re.findall(r"snapshot='b3:\w+", trace.getvalue())

    first = snapshots()
    assert first
    assert snapshots() == first


def test_leaving_out_one_kind_of_fault_leaves_the_others_as_they_were():
    what = generate_swarm_run(2)
    kinds = sorted({fault.kind for fault in what.faults})
    every = generate_faults(what.options, kinds)
    fewer = generate_faults(what.options, kinds[1:])
    assert fewer == [fault for fault in every if fault.kind != kinds[0]]
    assert 0 < len(fewer) < len(every)


@pytest.mark.thorough
def test_one_seed_in_twenty_has_no_fault_and_three_have_exactly_one_kind():
    found = Counter(min(2, len({fault.kind for fault in generate_swarm_run(seed).faults})) for seed in range(2000))
    assert 70 <= found[0] <= 130
    assert 240 <= found[1] <= 360


@pytest.mark.thorough
def test_consecutive_seeds_crash_at_nearly_every_crash_point():
    """Those that have no fault, or one kind only, force none: the next ones of the same remainder do."""
    every = {*POINTS, *SEALED_POINTS, *RECOVERY_POINTS}
    forced = {fault.point for seed in range(16 * len(every)) for fault in forced_of(seed)}
    assert forced - {*OUTSIDE_POINTS, *TURN_POINTS} == every


def forced_of(seed):
    what = generate_swarm_run(seed)
    without = generate_faults(what.options, force=False)
    return [fault for fault in what.faults if fault.kind == "crash-at" and fault not in without]


def test_a_replay_file_with_the_options_of_an_earlier_release_opens():
    what = generate_swarm_run(13)
    document = json.loads(encode_run(what))
    document["options"] |= {"straight": False, "runtimes": True, "exact": "mixed"}
    assert decode_run(json.dumps(document).encode()) == what
