"""A rollout of a new kind is reverted and repeated, with real processes on PostgreSQL."""

import itertools

import pytest

from tests.support.programs.worker_program import Add
from tests.support.waiting import block_until


def start_canary(workers, **settings):
    (canary,) = workers.start(program="tests.support.programs.canary_program", **settings)
    block_until(lambda: workers.ledger.state.participants[canary.id].shards.count("counter"))
    return canary


def counters_at(workers, worker, count):
    shards = workers.ledger.state.participants[worker.id].shards
    names = (f"counter/{number}" for number in itertools.count())
    return list(itertools.islice((name for name in names if name in shards), count))


def wait_until_left(workers, worker):
    block_until(lambda: workers.ledger.state.participants[worker.id].has_handed_over)


@pytest.mark.thorough(but=["kill"])
@pytest.mark.parametrize("end", ["kill", "stop"])
def test_only_the_agents_of_a_reverted_canary_wait_and_they_resume_with_their_code(workers, end):
    (old,) = workers.start()
    canary = start_canary(workers, migrates=True)
    migrated, untouched = counters_at(workers, canary, 2)
    assert old.call("coupon/may", Add(3)) == 3
    assert old.call(migrated, Add(5)) == 5
    getattr(canary, end)()
    assert old.call(untouched, Add()) == 1

    (replacement,) = workers.start()
    assert old.stop() == 0
    assert replacement.call(untouched, Add()) == 2
    replacement.ask(migrated, Add())

    def both_are_reported():
        totals = workers.api("/v1/status")["alerts"]["totals"]
        return (totals["missing-code"], totals["suspended"]) == (1, 1)

    block_until(both_are_reported)
    start_canary(workers, migrates=True)
    assert replacement.reply() == 6
    assert replacement.call("coupon/may", Add()) == 4
    assert workers.ledger.state.incarnation == 1


@pytest.mark.thorough(but=["before-failover"])
@pytest.mark.parametrize("moment", ["before-failover", "after-failover"])
def test_a_restore_delivers_the_input_in_the_log_of_a_lost_canary_again(workers, moment):
    (old,) = workers.start()
    canary = start_canary(workers)
    takeover_after_ms = 0 if moment == "before-failover" else 1  # 0 turns failover off
    workers.api("/v1/policy", {"kind": "manual", "takeover_after_ms": takeover_after_ms}, method="PUT")
    epoch = workers.api("/v1/epochs", {"wait": True})["epoch"]
    counters = counters_at(workers, canary, 4)
    assert [canary.call(name, Add(7)) for name in ("coupon/may", *counters)] == [7] * 5
    canary.kill()
    block_until(lambda: not workers.ledger.state.participants[canary.id].live)
    if moment == "after-failover":
        wait_until_left(workers, canary)

    workers.api(f"/v1/epochs/{epoch}/restore", {"allow_unclaimed": True, "allow_reordering": True})
    block_until(lambda: (state := workers.ledger.state).incarnation == 2 and state.incarnation_begun)
    workers.api("/v1/policy", {"takeover_after_ms": 1}, method="PUT")
    block_until(lambda: [old.call(name, Add(0)) for name in counters] == [7] * 4)
    start_canary(workers)
    block_until(lambda: old.call("coupon/may", Add(0)) == 7)
