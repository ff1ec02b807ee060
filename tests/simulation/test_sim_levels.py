"""Every workload draws its level of ``strict``, and most runs have level 3."""

from collections import Counter

import pytest

from simulations.cluster.participant import ParticipantProcess
from simulations.options import OPT_IN_WORKLOADS
from simulations.run import run
from simulations.sweeps.seeds import generate_run, run_seed

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize("workload", ["", *OPT_IN_WORKLOADS])
def test_most_runs_have_level_3_and_some_have_others(workload):
    levels = Counter(generate_run(seed, workload=workload).options.exact for seed in range(100, 150))
    assert levels["always"] > levels[""]
    assert levels["mixed"] > 0
    assert levels[""] > 0 or workload.startswith("exact")


@pytest.mark.parametrize(("exact", "expected"), [("always", {3}), ("mixed", {2, 3}), ("", {0})])
def test_the_participants_have_the_drawn_level(monkeypatch, exact, expected):
    levels = set()
    entered = ParticipantProcess.entered

    def note_level(process):
        levels.add(process.participant.config.strict)
        entered(process)

    monkeypatch.setattr(ParticipantProcess, "entered", note_level)
    specs = (generate_run(seed, workload="cancels") for seed in range(100))
    outcome = run(next(spec for spec in specs if spec.options.exact == exact))
    assert outcome.ok, outcome.text
    assert levels == expected


def test_a_mutant_keeps_its_own_level():
    assert not any(generate_run(seed, "no-fifo").options.exact for seed in range(20))


def test_a_cancellation_ends_a_cycle_of_sleeping_turns_that_have_acted():
    outcomes = (run_seed(seed, workload="waiters") for seed in range(7002, 7100))
    assert next(outcome for outcome in outcomes if "waiting.deadlock_ended" in outcome.probes).ok
