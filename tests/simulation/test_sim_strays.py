"""A host with a closed port, of another release or without peers harms nobody (I160, I161, I162)."""

import pytest

from simulations.faults.strays import generate_strays
from simulations.run import run

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize("seed", range(3), ids=["closed-port", "other-release", "without-peers"])
def test_a_stray_host_harms_nobody(seed):
    outcome = run(generate_strays(seed))
    assert outcome.ok, outcome.text
