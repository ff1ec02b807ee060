"""No wait for a task returns early, and no paused or cancelled task acts, through crashes and restores (I95, I96)."""

import pytest

from tests.simulation.reaching import run_until_reached

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_tasks_are_paused_cancelled_and_awaited():
    probes = {"task.paused", "task.cancelled", "task.ended_on_epoch", "task.awaited_by_agent"}
    run_until_reached("tasks", probes, seeds=range(10))
