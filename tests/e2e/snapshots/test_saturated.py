"""A process whose event loop never rests still runs its threads: the log, uploads, and the coordinator of
its folder.
"""

from pathlib import Path

import pytest

pytestmark = pytest.mark.timeout(180)

PROGRAM = str(Path(__file__).parents[1] / "programs/restless_program.py")


@pytest.mark.thorough(but=["turn-plain"])
@pytest.mark.parametrize(("durability", "turns"), [("turn", "plain"), ("epoch", "plain"), ("epoch", "awaits")])
def test_commands_get_answers_and_epochs_commit(start, cleancut, durability, turns):
    start(durability, turns, program=PROGRAM).order()
    assert cleancut("status --timeout 20")["leader"] == "embedded"
    assert cleancut("epoch trigger --timeout 20")["state"] == "committed"
