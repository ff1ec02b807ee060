"""The Raft library in a deterministic world. By itself it loses acknowledged commands; with our guards around it, it
does not.

A violation prints the command that runs its schedule again. ``python -m simulations.raft sweep`` runs many more seeds.
"""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from protocol.errors import StoreError
from simulations.components.raft.kinds import KINDS
from simulations.components.raft.world import Outcome, run_schedule

ROOT = Path(__file__).parents[2]
SEEDS = range(10)
"""Kept small: the default test run spends about 25 s of CPU here."""

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(180)]


def outcomes(kind: str, seeds: range = SEEDS) -> list[Outcome]:
    return [run_schedule(seed, KINDS[kind]) for seed in seeds]


def violations(kind: str, results: list[Outcome]) -> list[str]:
    again = "python -m simulations.raft run --kind"
    return [f"{result.violations[0]}: {again} {kind} --seed {result.seed}" for result in results if result.violations]


def first_violation(kind: str, seeds: range, word: str = "") -> str | None:
    """What goes wrong first over these seeds; a coordinator that refuses its disk or trips over its log counts too."""
    for seed in seeds:
        try:
            found = run_schedule(seed, KINDS[kind]).violations
        except (StoreError, IndexError) as error:
            found = [repr(error)]
        for text in found:
            if word in text:
                return text
    return None


def test_the_stock_library_loses_acknowledged_commands_when_a_leader_crashes():
    """If this fails the simulation misses the bug, or the library is fixed and the guards can be removed."""
    lost = [text for text in violations("stock-leader-crash", outcomes("stock-leader-crash")) if "lost" in text]
    assert len(lost) >= 2


# The library leaves its journal's files to the garbage collector.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_the_stock_library_diverges_under_cuts_and_restarts():
    """No power is lost here: its own journal keeps everything, and still it applies different sequences."""
    assert first_violation("stock-faults", range(1, 10), "another sequence")


@pytest.mark.thorough(but=["storage"])
@pytest.mark.parametrize("kind", [kind for kind, options in KINDS.items() if options.guarded])
def test_our_raft_wrapper_loses_and_duplicates_nothing_on_the_same_seeds(kind):
    results = outcomes(kind)
    assert violations(kind, results) == []
    assert all(result.acknowledged > 0 for result in results)


@pytest.mark.thorough
def test_the_schedules_reach_every_rule():
    used: dict[str, int] = {}
    for outcome in outcomes("storage", range(8)) + outcomes("storage-five", range(4)):
        for rule, count in outcome.guards.items():
            used[rule] = used.get(rule, 0) + count
    assert sorted(rule for rule, count in used.items() if count == 0) == []


def test_without_the_truncation_rule_the_same_schedules_fail(monkeypatch):
    """The oracle sees what the rule prevents: switch it off and acknowledged commands are gone."""
    monkeypatch.setattr("coordinator.runtime.raft.guards.Guards._trim", lambda _self, message: message)
    assert first_violation("storage", range(40))


def test_without_syncs_the_same_schedules_fail(monkeypatch):
    """Power loss is real in this world: a journal that only writes is found out."""
    monkeypatch.setattr("simulations.world.storage.log_disk.SimulatedFiles.sync", lambda _self, _name: None)
    assert first_violation("storage-leader-crash", range(30))


def test_without_the_rejoin_rule_the_same_schedules_fail(monkeypatch):
    """A coordinator that comes back empty and votes as if it were new forgets what it acknowledged."""
    never = property(lambda _self: False, lambda _self, _value: None)
    monkeypatch.setattr("coordinator.runtime.raft.journal.DurableJournal.rejoining", never)
    assert first_violation("rejoin", range(60))


def test_without_the_pre_vote_a_bad_follower_unseats_the_leader(monkeypatch):
    monkeypatch.setattr("coordinator.runtime.raft.pre_vote.PreVote.tick", lambda _self, library_tick: library_tick())
    assert first_violation("bad-minority", range(5), "unseated")


def test_a_pre_vote_that_overlooks_a_living_leader_lets_it_be_unseated(monkeypatch):
    monkeypatch.setattr("coordinator.runtime.raft.pre_vote.PreVote._has_leader_besides", lambda _self, _asker: False)
    assert first_violation("bad-minority", range(20), "unseated")


def test_a_schedule_is_the_same_in_every_process():
    program = (
        "from simulations.components.raft.kinds import KINDS; from simulations.components.raft.world import "
        "run_schedule;"
        "print(run_schedule(5, KINDS['storage']))"
    )
    shown = {
        subprocess.run(
            [sys.executable, "-c", program],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert len(shown) == 1


def test_a_group_of_one_survives_power_losses():
    options = replace(KINDS["storage"], size=1, crashes=0, link_faults=0)
    results = [run_schedule(seed, options) for seed in range(5)]
    assert [result.violations for result in results] == [[]] * 5
