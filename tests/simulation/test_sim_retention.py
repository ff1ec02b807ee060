"""The collector's own simulated world: it passes, its oracles catch each mutant, and a month stays flat."""

from collections import Counter

import pytest

from simulations.components.retention.bugs import BUGS
from simulations.components.retention.runs import month, run_seed

CAUGHT = {
    "pack-without-epoch": (79, "I12"),
    "uploads-not-awaited": (1, "I15"),
    "stuck-epoch-awaited": (6, "L6"),
    "sealed-epoch-unmarked": (10, "I12"),
    "bases-not-held": (222, "I15"),
    "savepoint-retired": (1, "I14"),
    "refusal-ignored": (10, "I15"),
    "damage-ignored": (2, "I15"),
    "damage-repacked": (30, "I15"),
    "old-index-believed": (13, "I14"),
    "never-repacked": (4, "L6"),
    "table-unmarked": (9, "I15"),
    "layers-unmarked": (0, "I15"),
    "named-before-written": (0, "I13"),
    "swap-unnoticed": (9, "I16"),
    "log-unsynced": (0, "I17"),
    "fsync-repeated": (1, "I18"),
    "failed-segment-continued": (1, "I18"),
    "drop-takes-all-parts": (0, "I17"),
    "unsynced-batch-called-synced": (0, "I17"),
    "only-last-kept": (0, "I14"),
}
"""Bug -> a seed to begin with, and the invariant."""


def test_worlds_pass_and_reach_the_rare_states():
    outcomes = [run_seed(seed) for seed in range(60)]
    assert [outcome for outcome in outcomes if outcome.violation] == []
    counts = sum((outcome.counts for outcome in outcomes), Counter())
    assert counts.keys() >= {"jobs killed", "jobs that slept", "repacks", "retire: stale-term", "retire: still-kept"}
    assert counts.keys() >= {"snapshots on layers", "repeated snapshots", "member tables", "failed fsyncs"}
    assert run_seed(7) == outcomes[7]


@pytest.mark.parametrize("bug", BUGS)
def test_a_mutant_is_caught(bug):
    first, invariant = CAUGHT[bug]
    assert any(run_seed(seed, bug).violation.startswith(invariant) for seed in range(first, first + 1000))


@pytest.mark.thorough
def test_store_and_ledger_stop_growing_within_a_month():
    days = list(month(48))
    assert days[-1].epochs > 1_400
    assert max(day.store_bytes for day in days[20:]) < 1.2 * max(day.store_bytes for day in days[:10])
    assert days[-1].ledger_bytes < 1.02 * days[22].ledger_bytes
