"""Undo, redo and copy hold through crashes and rollbacks (I63)."""

from collections import Counter

import pytest

from simulations.run import run
from simulations.sweeps.seeds import generate_run

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_each_undo_command_runs_with_both_durabilities():
    reached = Counter()
    wanted = {"undo.undo", "undo.redo", "undo.move", "undo.copy", False, True}
    for seed in range(0, 60, 2):
        what = generate_run(seed, workload="undo")
        outcome = run(what)
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        reached.update([*outcome.probes, what.options.turns])
        if reached.keys() >= wanted:
            break
    assert reached.keys() >= wanted


@pytest.mark.parametrize("seed", [21, 10096])
def test_a_plan_from_before_a_rollback_hits_no_other_record(seed):
    outcome = run(generate_run(seed, workload="undo"))
    assert outcome.ok, outcome.text


def test_an_undo_command_abandoned_in_a_call_cycle_is_never_applied():
    outcome = run(generate_run(21388, workload="undo"))
    assert outcome.ok, outcome.text


def test_a_timer_that_comes_back_does_not_wait_for_a_clock_that_was_set_back():
    outcome = run(generate_run(24442, workload="undo"))
    assert outcome.ok, outcome.text


@pytest.mark.parametrize("seed", [3, 7, 11])
def test_no_bill_is_paid_twice_around_an_undo(seed):
    outcome = run(generate_run(seed, workload="undo"))
    assert outcome.ok, outcome.text
