"""The simulator as a whole, with a few seeds. tests/simulation has many."""

import pytest

from coordinator.cli.root import run


@pytest.mark.timeout(240)
def test_a_few_seeds_break_no_invariant(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("SIM_DIR", str(tmp_path))
    assert run(["simulate", "sweep", "--seeds", "0..2", "--jobs", "1"]) == 0, capsys.readouterr()
