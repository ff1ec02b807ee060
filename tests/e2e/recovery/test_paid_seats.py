"""A restore sells no seat again that a workflow has paid for, on real processes (I171)."""

from pathlib import Path

import pytest

from tests.e2e.storage.folder_rig import lines
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(300)

PROGRAM = str(Path(__file__).parents[1] / "programs/ticket_program.py")
CLERK = str(Path(__file__).parents[1] / "programs/clerk_program.py")


def heard(program):
    line = program.stdout.readline()
    assert line, program.stderr.read()
    return line.strip()


def book(program, order):
    print(order, file=program.stdin, flush=True)
    return heard(program)


@pytest.fixture
def shop(start, cleancut):
    """A declined booking has released its seats, and Bob has then paid for eight."""
    program = start("shop", program=PROGRAM)
    assert heard(program) == "ready"
    cleancut("epoch trigger --name before")
    assert book(program, "broke 6") == "refused"
    assert book(program, "bob 8") == "booked"
    return program


def test_a_plain_restore_gives_each_booking_its_seats_again(shop, cleancut):
    cleancut("epoch restore before --yes")
    assert book(shop, "eve 8") == "refused"
    assert book(shop, "bob 8") == "booked"
    assert book(shop, "ann 2") == "booked"
    assert lines("charges") == ["bob:8", "ann:2"]
    assert not cleancut("turns list")["turns"]


def test_the_seats_of_a_left_out_booking_are_sold_only_after_an_operator_has_accepted_that(shop, cleancut):
    cleancut("epoch restore before --yes --leave-out booking/bob")
    print("eve 4", file=shop.stdin, flush=True)
    block_until(lambda: {"booking/bob", "hall/main"} <= {turn["agent"] for turn in cleancut("turns list")["turns"]})
    assert lines("charges") == ["bob:8"]

    cleancut("turns accept --all --cause undone --yes")
    assert heard(shop) == "booked"
    assert lines("charges") == ["bob:8", "eve:4"]


def test_a_finished_step_is_not_booked_if_its_repeated_call_is_rejected(start, cleancut):
    clerk = start("shop", program=CLERK)
    assert heard(clerk) == "ready"
    cleancut("epoch trigger --name before")
    assert book(clerk, "8") == "8 8"
    Path("closed").touch()
    cleancut("epoch restore before --yes")
    block_until(lambda: "undone-calls" in str(cleancut("dead-letters list")))
    assert book(clerk, "0") == "0 0"
