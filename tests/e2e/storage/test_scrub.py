"""All packs of a real process are lost while it runs. It writes them again, so a kill afterwards costs nothing."""

from pathlib import Path

import pytest

from coordinator.cli.root import run
from tests.e2e.snapshots.long_values import PROGRAM
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(180)

HURRIED = f"""
import runpy
from participant.runtime.cluster.hosting import scrubber
scrubber.SCRUB_NS = 1
runpy.run_path({PROGRAM!r}, run_name="__main__")
"""


def test_lost_packs_are_rewritten_without_a_restart(start, cleancut):
    program = start(HURRIED, program="-c")
    program.order("2000")
    cleancut("epoch trigger")
    for pack in list(Path("shop/store").glob("*/packs/*/*")):
        pack.unlink()
    cleancut("epoch trigger")
    block_until(lambda: run(["epoch", "verify", "latest", "--dir", "shop"]) == 0)
    program.crash()
    assert "the next epoch will rewrite its content" in program.stderr.read()
    assert start(program=PROGRAM).order("1") == [2, 2001, "user!!"]
