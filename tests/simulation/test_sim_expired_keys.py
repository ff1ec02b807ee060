"""No replay, retry or undo is mistaken for the reuse of an expired idempotency key, however old its steps are."""

import pytest

from participant.agents.calls.errors import Rejected
from participant.effects.ledger import EffectLedger, Reopened
from participant.runtime.execution.steps.expired_keys import ExpiredKeys
from participant.runtime.execution.steps.token_lookup import TokenLookup
from simulations.run import run
from simulations.sweeps.seeds import generate_run

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def rejections_in(monkeypatch, workload, seeds):
    """Return the rejections that these runs would have if every step were older than the keys' lifetime."""
    check = ExpiredKeys.check
    rejections = []

    def check_as_if_old(_, context, entry, now_ns):
        try:
            check(ExpiredKeys(keep_seconds=1), context, entry, entry.claimed_at + 10**9)
        except Rejected as error:
            rejections.append(str(error))

    monkeypatch.setattr(ExpiredKeys, "check", check_as_if_old)
    for seed in seeds:
        run(generate_run(seed, workload=workload))
        if rejections:
            break
    return rejections


@pytest.mark.thorough(but=["token-retries"])
@pytest.mark.parametrize("workload", ["token-retries", "waiters", "mixed", "undo", "same-way", "left-out", "tasks"])
def test_a_turn_that_meets_its_own_steps_is_not_rejected(monkeypatch, workload):
    assert rejections_in(monkeypatch, workload, range(6)) == []


def test_a_rollback_that_hides_the_undone_steps_is_caught(monkeypatch):
    apply = EffectLedger.apply
    monkeypatch.setattr(EffectLedger, "apply", lambda self, change: isinstance(change, Reopened) or apply(self, change))
    monkeypatch.setattr(TokenLookup, "earlier", lambda *_: [])
    assert rejections_in(monkeypatch, "token-retries", range(20))
