"""Agents on demand under random faults, in the workload `customers`."""

import pytest

from simulations.faults.swarm import generate_rota, generate_swarm_run
from simulations.faults.waiters import generate_waiters
from simulations.run import run

pytestmark = pytest.mark.simulation


@pytest.mark.thorough(but=["True"])
@pytest.mark.parametrize("turns", [False, True])
def test_shards_move_and_a_seed_gives_one_run(turns):
    first, second = (run(generate_swarm_run(1, workload="customers", turns=turns)) for _ in range(2))
    assert first.ok, first.text
    assert first.probes["shards.released"]
    assert first.digest == second.digest


def test_agents_get_the_schedules_of_each_process_that_hosts_them():
    outcome = run(generate_rota(2))
    assert outcome.ok, outcome.text
    assert outcome.probes["sleep.filed_with_timer"]


def test_turns_sleep_through_crashes_with_both_log_backends():
    worlds = [generate_waiters(seed) for seed in range(4)]
    outcomes = [run(world) for world in worlds]
    assert [outcome.text for outcome in outcomes if not outcome.ok] == []
    assert {world.options.database for world in worlds} == {False, True}
    assert {"waiting.adopted", "waiting.filed"} <= {probe for outcome in outcomes for probe in outcome.probes}
