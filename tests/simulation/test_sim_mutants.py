"""Mutants test the simulator: each must be caught by its intended oracle.

If a test has become slow, the seed in the table no longer catches its mutant. This command finds another one:
``cleancut simulate mutants --write simulations/mutants/README.md``
"""

from hashlib import blake2b
from pathlib import Path

import pytest

from coordinator.cli.root import run as cleancut
from simulations.build import build_digest
from simulations.mutants import registry
from simulations.mutants import search as searching
from simulations.mutants.catalog import MUTANTS, mutant_enabled
from simulations.mutants.registry import Mutant, mutant
from simulations.mutants.search import Caught, read_table, search
from simulations.run import Outcome
from simulations.world.patcher import Patcher

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(600)]

KNOWN = read_table((Path(__file__).parents[2] / "simulations/mutants/README.md").read_text(encoding="utf-8"))
SEEDS = 200
SLOW = ("old-read-counts", "failed-step-stays", "lease-not-outwaited")
"""Each takes about ten seconds to catch, so only the nightly run searches for them."""
SAMPLE_SIZE = 20


def sample_for(source_digest):
    """Return the mutants that CI searches for. Each change gets another sample, and a rerun gets the same one."""
    candidates = [name for name in MUTANTS if name not in SLOW]
    return sorted(candidates, key=lambda name: blake2b(f"{source_digest} {name}".encode()).digest())[:SAMPLE_SIZE]


@pytest.mark.thorough(but=sample_for(build_digest()))
@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_is_caught_by_its_intended_oracle(name):
    bug = MUTANTS[name]
    caught = search(name, KNOWN[name].seed if name in KNOWN else 0, SEEDS)
    assert caught, f"{name}: {bug.what}: not caught as {' or '.join(bug.caught_by)} within {SEEDS} seeds"


def test_the_samples_of_many_changes_cover_every_quick_mutant():
    sampled = {name for change in range(500) for name in sample_for(f"digest {change}")}
    assert sampled == MUTANTS.keys() - set(SLOW)


@pytest.mark.parametrize(
    ("docstring", "description"),
    [
        ("A frame is lost.\n\nDetails.", "a frame is lost"),
        ("MQTT loses a frame.", "MQTT loses a frame"),
        ("on_cancel is skipped.", "on_cancel is skipped"),
    ],
)
def test_a_declared_mutant_is_described_by_its_docstring(monkeypatch, docstring, description):
    monkeypatch.setattr(registry, "DECLARED", {})

    def patch(patcher): ...

    patch.__doc__ = docstring
    mutant("lost", caught_by="I1 I6", turns=True)(patch)
    assert registry.DECLARED["lost"] == Mutant(what=description, patch=patch, caught_by=("I1", "I6"), turns=True)


def test_a_second_mutant_of_the_same_name_is_refused():
    with pytest.raises(ValueError, match="already has a mutant 'no-fifo'"):
        mutant("no-fifo", caught_by="I6")(lambda patcher: None)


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
def test_every_mutant_still_applies(name):
    with mutant_enabled(name):
        pass  # The patcher raises if a target is gone, or if a replacement's signature is incompatible.


def test_mutant_with_an_incompatible_signature_is_reported():
    class Thing:
        def ack(self, through, *, now, slow=False): ...

    for wrong in (lambda self: 0, lambda self, through: 0, lambda self, through, now, slow, more: 0):
        patcher = Patcher()
        with pytest.raises(TypeError, match=r"replacement for Thing\.ack has an incompatible signature"):
            patcher.method(Thing, "ack", lambda _, wrong=wrong: wrong)
    Patcher().method(Thing, "ack", lambda _: lambda *args, **more: 0)


def test_the_table_has_each_mutant_with_an_intended_oracle():
    assert KNOWN.keys() == MUTANTS.keys()
    assert [name for name, caught in KNOWN.items() if caught.by not in MUTANTS[name].caught_by] == []
    assert [name for name, bug in MUTANTS.items() if not bug.what] == []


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
