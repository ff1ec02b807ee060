"""Mutants test the simulator: each must be caught by its intended oracle.

If a test has become slow, the seed in the table no longer catches its mutant. This command finds another one:
``cleancut simulate mutants --write simulations/mutants/README.md``
"""

from pathlib import Path

import pytest

from coordinator.cli.root import run as cleancut
from simulations.mutants import search as searching
from simulations.mutants.catalog import MUTANTS, mutant_enabled
from simulations.mutants.search import EXPECTED_INVARIANTS, Caught, read_table, search
from simulations.run import Outcome
from simulations.world.patcher import Patcher

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(600)]

KNOWN = read_table((Path(__file__).parents[2] / "simulations/mutants/README.md").read_text(encoding="utf-8"))
SEEDS = 200
SLOW = ("old-read-counts", "failed-step-stays", "lease-not-outwaited")
"""Each takes about ten seconds to catch, and its oracle has a quicker bug."""
IN_CI = set({caught.by: name for name, caught in KNOWN.items() if name not in SLOW}.values())
"""One bug for each oracle."""


@pytest.mark.thorough(but=sorted(IN_CI))
@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_is_caught_by_its_intended_oracle(name):
    caught = search(name, KNOWN[name].seed if name in KNOWN else 0, SEEDS)
    assert caught, f"{name}: {MUTANTS[name].what}: not caught as {EXPECTED_INVARIANTS.get(name)} within {SEEDS} seeds"


def test_ci_runs_a_mutant_for_each_oracle():
    assert {KNOWN[name].by for name in IN_CI} == {caught.by for caught in KNOWN.values()}


def test_a_patch_is_undone_when_the_run_is_over():
    from protocol.channels.fifo import SendingEnd

    before = SendingEnd.put
    with mutant_enabled("late-marker"):
        assert SendingEnd.put is not before
    assert SendingEnd.put is before


def test_a_patcher_restores_what_it_replaced_twice():
    class Thing:
        value = 1

    patcher = Patcher()
    patcher.method(Thing, "value", lambda old: old + 1)
    patcher.method(Thing, "value", lambda old: old + 1)
    assert Thing.value == 3
    patcher.undo()
    assert Thing.value == 1


@pytest.mark.parametrize("name", sorted(MUTANTS))
def test_mutant_accepts_the_signature_of_what_it_replaces(name):
    """Else it is caught by its own TypeError, and says nothing of the oracles."""
    with mutant_enabled(name):
        pass  # The patcher raises TypeError if a replacement's signature is incompatible.


def test_mutant_with_an_incompatible_signature_is_reported():
    class Thing:
        def ack(self, through, *, now, slow=False): ...

    for wrong in (lambda self: 0, lambda self, through: 0, lambda self, through, now, slow, more: 0):
        patcher = Patcher()
        with pytest.raises(TypeError, match=r"replacement for Thing\.ack has an incompatible signature"):
            patcher.method(Thing, "ack", lambda _, wrong=wrong: wrong)
    Patcher().method(Thing, "ack", lambda _: lambda *args, **more: 0)


def test_the_table_has_each_mutant_with_an_intended_oracle():
    assert KNOWN.keys() == MUTANTS.keys() == EXPECTED_INVARIANTS.keys()
    assert [name for name, caught in KNOWN.items() if caught.by not in EXPECTED_INVARIANTS[name].split()] == []


def test_a_search_begins_at_the_known_seed_and_skips_failures_of_other_oracles(monkeypatch):
    tried = []

    def run_seed(seed, mutant):
        tried.append(seed)
        broken = {1: "L2", 3: "I11"}.get(seed, "")
        return Outcome(seed=seed, kind=broken and "safety", invariant=broken)

    monkeypatch.setattr(searching, "run_seed", run_seed)
    assert search("told-at-seal", 2, 10) == Caught(3, "I11")
    assert tried == [2, 0, 1, 3]
    assert search("told-at-seal", 2, 3) is None


def test_mutant_scenario_does_not_count_if_it_fails_without_the_mutant(monkeypatch):
    broken = Outcome(seed=0, kind="safety", invariant="I6")
    monkeypatch.setattr(searching, "run_seed", lambda seed, mutant: broken)
    monkeypatch.setattr(searching, "run", lambda what: broken if what.options.seed < 2 else Outcome(seed=2))
    assert search("no-fifo", 0, 10) == Caught(2, "I6")


def test_the_command_updates_its_rows_of_a_table_and_keeps_the_others(tmp_path, capsys):
    page = tmp_path / "page.md"
    arguments = ["simulate", "mutants", "--only", "told-at-seal", "--write", str(page)]
    page.write_text("no table")
    assert cleancut(arguments) == 2
    assert "has no place for the table" in capsys.readouterr().err
    page.write_text("before\n<!-- mutants: begin -->\n| `no-fifo` | what | 7 | I6 |\n<!-- mutants: end -->\nafter\n")
    assert cleancut(arguments) == 0
    text = page.read_text()
    assert {name: caught.by for name, caught in read_table(text).items()} == {"no-fifo": "I6", "told-at-seal": "I11"}
    assert text.startswith("before\n")
    assert text.endswith("after\n")
