"""Under faults and changing settings, no claim is paid at another's rate, or after a refusal (I100)."""

import pytest

from simulations.workloads.edits.settings import SHAPES
from tests.simulation.reaching import run_until_reached

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_each_shape_is_held_and_then_finishes():
    run_until_reached("settings", {f"settings.held_{shape}" for shape in SHAPES}, seeds=range(40))
