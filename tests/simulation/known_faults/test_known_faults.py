"""Runs of the mixed world that show a fault which the product still has. The note in each file says what is wrong.

Whoever mends one moves its file to `regress`, and takes its line out of `FAILS_WITH`.
"""

from pathlib import Path

import pytest

from simulations.options import decode_run
from simulations.run import run

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]

FILES = sorted(Path(__file__).parent.glob("*.json"))
FAILS_WITH = {
    "canary-that-vanishes": "comes back anew",
    "log-given-up-for-a-new-version": "comes back anew",
    "logged-turns-on-migrated-state": "state is not what its version means",
}


def test_each_file_has_its_words():
    assert [file.stem for file in FILES] == sorted(FAILS_WITH, key=lambda name: f"{name}.json")


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_a_known_fault_still_fails_in_its_way(file):
    what = decode_run(file.read_bytes())
    outcome = run(what)
    assert not outcome.ok, f"if this is mended, move {file.name} to regress: {what.note}"
    assert outcome.invariant == what.invariant, outcome.text
    assert FAILS_WITH[file.stem] in outcome.text
