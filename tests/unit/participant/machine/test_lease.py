"""The effect lease: when a step may begin, and how long a new host waits."""

import pytest

from participant.machine.lease import EffectLease
from protocol.limits import EFFECT_LEASE_MARGIN_NS, EFFECT_LEASE_NS

T = 100 * EFFECT_LEASE_NS


def under(rule):
    lease = EffectLease()
    lease.rule = rule
    return lease


def test_without_a_rule_nothing_is_renewed_and_nothing_waits():
    lease = EffectLease()
    lease.began(T, 2)
    assert lease.holds(T)
    assert lease.is_fresh(T)
    assert lease.others_left_ns(T, moved=True) == 0


@pytest.mark.parametrize("rule", ["strict", "lenient"])
def test_a_renewal_counts_from_when_it_was_asked_for(rule):
    lease = under(rule)
    assert not lease.holds(T)
    lease.renewed(T)
    lease.renewed(T - 5)  # an older answer shortens nothing
    assert lease.is_fresh(T + EFFECT_LEASE_NS // 2 - 1)
    assert not lease.is_fresh(T + EFFECT_LEASE_NS // 2)
    assert lease.holds(T + EFFECT_LEASE_NS - 1)
    assert not lease.holds(T + EFFECT_LEASE_NS)


@pytest.mark.parametrize(("rule", "continues"), [("strict", False), ("lenient", True)])
def test_only_a_lenient_lease_continues_without_an_answer(rule, continues):
    lease = under(rule)
    lease.unanswered(T, 1)
    assert lease.holds(T) == continues


@pytest.mark.parametrize("rule", ["strict", "lenient"])
def test_a_raised_fence_ends_the_lease_until_the_leader_answers_or_the_next_incarnation_is_entered(rule):
    lease = under(rule)
    lease.fence_read(T, 1, raised=False)
    assert lease.holds(T + 1)
    lease.fence_read(T + 1, 1, raised=True)
    lease.fence_read(T + 2, 1, raised=False)
    lease.unanswered(T + 3, 1)
    assert not lease.holds(T + 3)
    lease.renewed(T + 4)
    assert lease.holds(T + 4)
    lease.fence_read(2 * T, 2, raised=False)
    assert lease.holds(2 * T)


def test_a_new_host_waits_longer_than_the_last_lease_of_an_old_one():
    old = under("strict")
    new = under("strict")
    old.renewed(T)
    new.began(T, 2)
    end = T + new.others_left_ns(T, moved=False)
    assert not old.holds(end - EFFECT_LEASE_MARGIN_NS)
    assert new.others_left_ns(end + 1, moved=True) == 0


def test_there_is_no_lease_wait_in_the_first_incarnation_or_without_takeover():
    first = under("strict")
    lenient = under("lenient")
    first.began(T, 1)
    lenient.began(T, 2)
    assert first.others_left_ns(T, moved=True) == 0
    assert lenient.others_left_ns(T, moved=False) == 0
    assert lenient.others_left_ns(T, moved=True) > EFFECT_LEASE_NS


def test_input_needs_leader_confirmation_or_a_later_fence_read():
    lease = under("strict")
    assert not lease.was_current(T, 1)
    lease.session_confirmed(T)
    assert lease.was_current(T + lease.confirmation_ns - 1, 1)
    assert not lease.was_current(T + lease.confirmation_ns, 1)
    lease.disconnected()
    lease.fence_read(T + 1, 1, raised=False)
    assert lease.holds(T + 2)
    assert [lease.was_current(T + number, 1) for number in (0, 1, 2)] == [True, True, False]
    lease.session_confirmed(T + 3)
    lease.fence_read(T + 3, 1, raised=True)
    assert [lease.was_current(T + 4, incarnation) for incarnation in (1, 2)] == [False, True]
