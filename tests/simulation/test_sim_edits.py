"""A payment happens once and gets its own receipt, however it is spelled and edited (I100, I103)."""

import pytest

from coordinator.cli.root import run as cleancut
from simulations.workloads.edits.payrolls.plans import WORKFLOW_EDITS
from simulations.workloads.edits.plans import EDITS
from tests.simulation.reaching import run_until_reached

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_each_kind_of_edit_meets_an_open_turn():
    probes = {"edits.stopped", "edits.refused", "edits.delegate", *(f"edits.{edit}" for edit in EDITS)}
    run_until_reached("edits", probes, seeds=range(0, 120, 2), scripts="none")


def test_workflows_continue_through_each_ordinary_edit_and_check_predicts_the_outcome():
    continued = (f"continued_{name}" for name in (*WORKFLOW_EDITS, "swap", "xml"))
    probes = {f"payrolls.{name}" for name in ("stopped", "check_passed", "check_problem", *continued)}
    run_until_reached("payrolls", probes, seeds=range(1, 120, 2), scripts="none")


def test_edited_waits_continue_or_are_held_as_check_predicts():
    held = {f"waits.held_{edit}" for edit in ("remove", "add", "swap", "rename")}
    continued = {f"waits.continued_{edit}" for edit in ("remove", "change", "patch")}
    run_until_reached("edits", {*held, *continued, "waits.check_problem"}, seeds=range(3, 240, 4), scripts="none")


def test_edits_are_held_as_check_predicts_and_continue_after_a_rollback():
    held = {"edits.held_swap", "payrolls.held_reword-step", "waits.held_remove"}
    run_until_reached("exact", {f"exact.{name}" for name in (*held, "rolled_back")}, seeds=range(100))


def test_an_operator_ends_and_accepts_held_turns():
    run_until_reached("exact", {"exact.exit_end", "exact.exit_accept"}, seeds=range(204, 400))


def test_unchanged_code_is_never_held():
    for seed in range(4):
        run_until_reached("exact-unchanged", (), seeds=[seed])


@pytest.mark.parametrize(
    ("workload", "seed"),
    [
        pytest.param("payrolls", 73, id="a new key renumbers no receive"),
        pytest.param("waits", 1298, id="a skipped sleep does not look open after a crash"),
    ],
)
def test_dropped_events_give_no_wait_another_outcome(workload, seed):
    run_until_reached(workload, (), seeds=[seed], scripts="none")


def test_the_command_runs_a_seed_with_a_single_host(capsys):
    assert cleancut(["simulate", "run", "--seed", "30", "--workload", "edits"]) == 0
    assert " nodes=1 " in capsys.readouterr().out
