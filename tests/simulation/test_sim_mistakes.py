"""Under faults, a mistake gives an error, and its correction gives the right result (I101)."""

import pytest

from simulations.workloads.mistakes.agents import MISTAKES, RARE_MISTAKES
from tests.simulation.reaching import run_until_reached

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_each_mistake_is_refused_and_then_corrected():
    run_until_reached("mistakes", {f"mistakes.{mistake.name}" for mistake in MISTAKES}, seeds=range(40))


def test_each_rare_mistake_is_refused_and_then_corrected():
    run_until_reached("mistakes", {f"mistakes.{mistake.name}" for mistake in RARE_MISTAKES}, seeds=range(7, 80, 8))
