"""An agent's state agrees with the bank's own book, and no failed turn holds its agent for nothing (I170)."""

import pytest

from simulations.workloads.books.plans import CLEANUPS, GIVING_UP, OVERTAKINGS
from tests.simulation.reaching import run_until_reached

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(600)]


def test_the_books_agree_through_restarts_and_rollbacks():
    wanted = {"books.cycle", "books.outlasted_outage", "books.given_up_rejected", "crash", "deploy", "restore"}
    run_until_reached("books", wanted, seeds=range(60))


@pytest.mark.thorough
def test_each_way_to_give_up_or_overtake_a_turn_comes_up():
    given_up = {f"books.given_up_{ending}" for ending in GIVING_UP}
    overtaken = {f"books.{shape}" for shape in OVERTAKINGS}
    rare = {"books.in_doubt", "books.stopped", "books.undone_payment_lost", "shards.released", "vanish"}
    run_until_reached("books", given_up | overtaken | rare, seeds=range(300))


def test_the_books_agree_if_an_order_is_rejected_or_cancelled_at_any_moment():
    wanted = {"books.stopped_with_effects", *(f"books.cleanup_{cleanup}" for cleanup in CLEANUPS)}
    run_until_reached("books", wanted, seeds=range(40))


def test_the_books_agree_after_a_withdrawn_call_and_a_dropped_refund():
    run_until_reached("books", {"books.withdrawn", "books.dropping"}, seeds=range(4, 200, 6))
