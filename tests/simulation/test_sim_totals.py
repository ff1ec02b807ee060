"""Each epoch has the true total of a quantity, or a doubt with a reason (I180)."""

import pytest

from simulations.workloads.totals.programs import OF_ACCOUNTS, OF_USERS, OF_WORKFLOWS, UNCERTAIN
from tests.simulation.reaching import run_until_reached

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]

PARTS = ("on_the_way", "in_open_turns", "in_dead_letters", "not_counted", "doubts")


def test_totals_with_each_of_their_parts_are_right_under_faults():
    run_until_reached("totals", {f"totals.{part}" for part in PARTS}, seeds=range(40))


@pytest.mark.thorough
def test_each_way_of_moving_money_adds_up_under_faults():
    shapes = (*OF_ACCOUNTS, *OF_WORKFLOWS, *OF_USERS, *UNCERTAIN)
    run_until_reached("totals", {f"totals.{shape}" for shape in shapes}, seeds=range(80))
