"""A limit holds, leaks no permit and starves nobody through kills, partitions and leader changes (I90 to I92)."""

import pytest

from tests.simulation.reaching import run_until_reached

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_a_limit_holds_under_faults():
    run_until_reached("limits", {"crash", "block-control", "deploy", "crash-leader", "split-leader"}, seeds=range(14))
