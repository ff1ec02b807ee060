"""No wait for a task returns early, and no paused or cancelled task acts, through crashes and restores (I95, I96)."""

import pytest

from simulations.run import run
from simulations.sweeps.seeds import generate_run

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_tasks_are_paused_cancelled_and_awaited():
    reached = set()
    for seed in range(10):
        outcome = run(generate_run(seed, workload="tasks"))
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        reached.update(outcome.probes)
    assert reached >= {"task.paused", "task.cancelled", "task.ended_on_epoch", "task.awaited_by_agent"}
