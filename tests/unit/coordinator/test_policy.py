import pytest

from coordinator.policy import (
    SLOWDOWN_MAX,
    PolicySettings,
    earliest_start,
    exceeds_tolerable_failures,
    interval_after,
    next_start,
)
from protocol.errors import ConfigError

POLICY = PolicySettings(interval_ns=1_000, pause_ns=100, tolerable_failures=3)


@pytest.mark.parametrize(
    "document",
    [
        {"kind": "sometimes"},
        {"interval_ms": 0},
        {"interval_ms": "ten"},
        {"interval_ms": True},
        {"interval_ms": 2**62},
        {"interval_ms": 1.5},
        {"pause_ms": -1},
        {"max_concurrent": 0},
        {"max_concurrent": 9},
        {"intervall_ms": 1000},
        {"interval_ms": None},
    ],
)
def test_settings_that_are_wrong_are_refused_with_their_name(document):
    with pytest.raises(ConfigError) as caught:
        PolicySettings.from_document(document)
    assert caught.value.setting.startswith("policy")
    assert next(iter(document)) in str(caught.value)


def test_policy_document_round_trips():
    document = {
        "kind": "manual",
        "interval_ms": 7,
        "pause_ms": 0,
        "deadline_ms": 9,
        "full_every_ms": 3_600_000,
        "tolerable_failures": 2,
        "max_concurrent": 3,
        "recovery": "manual",
        "silence_timeout_ms": 4000,
        "takeover_after_ms": 0,
        "max_rollbacks": 4,
        "rollback_window_ms": 5,
        "fallback": "refuse",
        "output_wait_ms": 50,
        "after_turns": 7,
        "after_bytes": 1024,
        "overhead_percent": 0.5,
        "min_interval_ms": 20,
        "max_interval_ms": 9000,
        "durability": "turn",
        "keep_history_ms": 60_000,
        "rebalance": "auto",
    }
    settings = PolicySettings.from_document(document)
    assert settings.interval_ns == 7_000_000
    assert settings.document() == document
    assert PolicySettings.from_document({}) == PolicySettings()


def test_manual_policy_starts_nothing():
    manual = PolicySettings(kind="manual")
    assert next_start(manual, last_started=0, last_ended=None, failures=0) is None


def test_interval_is_counted_from_start_to_start():
    assert next_start(POLICY, last_started=5_000, last_ended=5_200, failures=0) == 6_000


def test_epoch_longer_than_its_interval_is_followed_by_the_pause():
    assert next_start(POLICY, last_started=5_000, last_ended=9_000, failures=0) == 9_100


def test_no_pause_applies_before_the_leader_has_seen_an_epoch_end():
    assert earliest_start(POLICY, last_ended=None) == 0
    assert next_start(POLICY, last_started=5_000, last_ended=None, failures=0) == 6_000


def test_tolerable_failures_change_nothing_and_each_one_beyond_doubles_the_interval():
    intervals = [interval_after(POLICY, failures) for failures in range(7)]
    assert intervals == [1_000, 1_000, 1_000, 1_000, 2_000, 4_000, 8_000]
    assert interval_after(POLICY, 1_000_000) == 1_000 * SLOWDOWN_MAX
    assert [exceeds_tolerable_failures(POLICY, n) for n in (3, 4)] == [False, True]


def test_zero_tolerable_failures_means_unlimited():
    endless = PolicySettings(interval_ns=1_000, tolerable_failures=0)
    assert interval_after(endless, 10**9) == 1_000
    assert not exceeds_tolerable_failures(endless, 10**9)
