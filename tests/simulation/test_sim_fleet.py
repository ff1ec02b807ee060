"""Hosts with their logs in a database vanish, and others recover their logs."""

from collections import Counter
from pathlib import Path

import pytest

from participant.runtime.persistence.ledgers import postgres_ledger
from participant.runtime.persistence.postgres import obsolete_logs
from participant.runtime.persistence.postgres.folder import DatabaseFolder
from simulations.faults.hosts import FLEET_KINDS
from simulations.faults.routine import OPERATIONS
from simulations.options import decode_run
from simulations.run import run
from simulations.sweeps.seeds import generate_run
from simulations.world.storage import tables

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


@pytest.mark.thorough
def test_nothing_is_lost_or_undone_in_any_kind_of_world():
    reached = Counter()
    worlds = set()
    for seed in range(25, 37):
        what = generate_run(seed, workload="fleet")
        outcome = run(what)
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        reached.update(outcome.probes)
        worlds |= {what.options.workload, what.options.turns}
    assert worlds == {"orders", "calls", "customers", True, False}
    assert reached["stand_in.left"] > 5
    troubles = ("refused", "silent", "statement_lost", "statement_late", "answer_lost")
    assert {f"database.{trouble}" for trouble in troubles} <= reached.keys()
    assert {
        "stand_in.lost_with_host",
        *(
            f"fault.{kind}"
            for kind in FLEET_KINDS.keys() - {*OPERATIONS, "expect-failover", "unreachable", "vanish-beginning"}
        ),
    } <= reached.keys()


def test_a_run_fails_if_finishing_an_unsettled_step_stops_a_host(monkeypatch):
    class NeverCleared(dict):
        def clear(self):
            pass

    def keeping(self, *arguments, init=postgres_ledger.PostgresEffects.__init__, **options):
        init(self, *arguments, **options)
        self._held = NeverCleared()

    monkeypatch.setattr(postgres_ledger.PostgresEffects, "__init__", keeping)
    file = Path(__file__).parent / "regress" / "step-that-begins-while-its-agent-moves.json"
    outcome = run(decode_run(file.read_bytes()))
    assert outcome.invariant == "I31"
    assert "nobody has settled it" in outcome.text


def test_only_logs_of_departed_hosts_are_deleted(monkeypatch):
    deleted = []
    delete = tables._CLUSTER_STATEMENTS[obsolete_logs._DELETE]

    def noting_too_early(self, process, take_over=DatabaseFolder.take_over):
        take_over(self, process)
        self.note_left(process, 0)

    def collecting(seed):
        what = generate_run(seed, workload="fleet")
        what.options.collects = True
        return run(what)

    monkeypatch.setitem(
        tables._CLUSTER_STATEMENTS, obsolete_logs._DELETE, lambda *given: deleted.append(1) or delete(*given)
    )
    for seed in range(12):
        outcome = collecting(seed)
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        if deleted:
            break
    assert deleted
    monkeypatch.setattr(DatabaseFolder, "take_over", noting_too_early)
    assert not all(collecting(next_seed).ok for next_seed in range(seed, seed + 6))
