"""A long list inside a value, in a real process that is killed."""

from pathlib import Path

import pytest

from tests.e2e.snapshots.long_values import PROGRAM

pytestmark = pytest.mark.timeout(180)


def logged():
    return sum(len(path.read_bytes().rstrip(b"\0")) for path in Path("shop/local/main/log").iterdir())


def test_small_changes_are_logged_alone_and_replayed_onto_the_epoch(start, cleancut):
    program = start("turn", program=PROGRAM)
    program.order("2000")
    cleancut("epoch trigger")
    before = logged()
    program.order("1")
    program.crash()
    program = start("turn", program=PROGRAM)
    assert program.order("1") == [3, 2002, "user!!!"]
    assert logged() - before < 20_000
    assert cleancut("status")["incarnation"] == 1
