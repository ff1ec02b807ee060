"""Runs that once showed a bug. The note in each file names the bug."""

from pathlib import Path

import pytest

from simulations.options import decode_run
from simulations.run import run

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


@pytest.mark.parametrize("file", sorted(Path(__file__).parent.glob("*.json")), ids=lambda file: file.stem)
def test_what_was_found_once_stays_mended(file):
    outcome = run(decode_run(file.read_bytes()))
    assert outcome.ok, f"{outcome.kind} {outcome.text}: cleancut simulate replay {file}"
