"""A long list inside a value, in a real process that is killed."""

from pathlib import Path

import pytest

from tests.e2e.test_folder_mode import cleancut, start  # noqa: F401 - fixtures

pytestmark = pytest.mark.timeout(180)

PROGRAM = str(Path(__file__).with_name("long_value_program.py"))


def logged():
    return sum(len(path.read_bytes().rstrip(b"\0")) for path in Path("shop/local/main/log").iterdir())


def test_small_changes_are_logged_alone_and_replayed_onto_the_epoch(start, cleancut):  # noqa: F811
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
