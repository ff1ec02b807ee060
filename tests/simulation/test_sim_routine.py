"""Deploys, scaling, pauses and database outages need no operator (P16)."""

import pytest

from simulations.run import run
from simulations.sweeps.seeds import drawn

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_a_seed_gives_the_same_run_again():
    assert len({run(drawn(0, workload="routine")).digest for _ in range(2)}) == 1
