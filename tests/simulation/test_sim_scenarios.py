"""Failures that are known from similar systems, in the simulator."""

import pytest

from simulations.faults.scenarios.catalog import SCENARIOS, play

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


@pytest.mark.thorough(but=["D1", "D2", "D3", "D14", "D15"])
@pytest.mark.parametrize("name", sorted(SCENARIOS))
def test_each_scenario_has_its_expected_outcome(name):
    """What is right is said in the scenario."""
    play(SCENARIOS[name])
