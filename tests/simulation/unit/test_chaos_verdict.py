"""The verdict of a fleet's chaos run finds each kind of wrong, and nothing in a right run."""

from dataclasses import replace

import pytest

from simulations.processes.chaos.callers import Records
from simulations.processes.chaos.worker import Line
from simulations.processes.demo.outside import Charge

CALL = Line("o1", "r1", "a")
INPUT = Line("o2", "r2", "b")
AGAIN = replace(CALL, stamp="c")


def problems(book=(CALL, INPUT), told=(CALL, CALL), charged=(("o1", "r1"), ("o2", "r2")), errors=()):
    records = Records({"o1": "customer/a", "o2": "customer/a"}, {"o1": list(told)}, dict(errors))
    charges = [Charge(order=order, receipt=receipt, token="t", cents=100) for order, receipt in charged]
    return records.problems({"customer/a": book}, charges)


@pytest.mark.parametrize(
    ("run", "found"),
    [
        ({}, []),
        ({"book": [CALL], "charged": [("o1", "r1")]}, ["1 acknowledged, and lost: o2"]),
        ({"book": [CALL]}, ["1 acknowledged, and lost: o2", "1 charged, and in no book: o2"]),
        ({"book": [CALL, INPUT, INPUT]}, ["1 handled more than once: o2"]),
        ({"book": [AGAIN, INPUT]}, ["1 answered, and undone or changed: o1"]),
        ({"told": [CALL, AGAIN]}, ["1 answered, and undone or changed: o1"]),
        ({"charged": [("o1", "r1"), ("o2", "r2"), ("o2", "r3")]}, ["1 charged more than once: o2"]),
        ({"charged": [("o1", "r1")]}, ["1 booked with a receipt that the bank has not given: o2"]),
        ({"errors": {"o3": "CallTimeout"}}, ["1 not answered: o3 (CallTimeout)"]),
    ],
)
def test_the_verdict_names_what_is_wrong(run, found):
    assert problems(**run) == found
