"""A payment happens once and gets its own receipt, however it is spelled and edited (I100)."""

import pytest

from coordinator.cli.root import run as cleancut
from simulations.sweeps.seeds import run_seed
from simulations.workloads.edits.plans import EDITS

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_each_kind_of_edit_meets_an_open_turn():
    reached = set()
    for seed in range(15):
        outcome = run_seed(seed, workload="edits")
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        reached.update(outcome.probes)
    assert reached >= {"edits.stopped", "edits.refused", "edits.delegate", *(f"edits.{edit}" for edit in EDITS)}


def test_the_command_runs_a_seed_with_a_single_host(capsys):
    assert cleancut(["simulate", "run", "--seed", "30", "--workload", "edits"]) == 0
    assert " nodes=1 " in capsys.readouterr().out
