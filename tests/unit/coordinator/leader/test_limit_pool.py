"""A pool never exceeds its quota, uses nearly all of it, and shares it fairly."""

import random
from collections import Counter
from heapq import heappop, heappush
from itertools import count

import pytest

from coordinator.leader.limits.meter import NEVER
from coordinator.leader.limits.pool import Pool
from coordinator.leader.limits.queue import Ticket
from protocol.control.permits import PermitState, Quota

SECOND = 1_000_000_000
DEAD_SESSION = 2


class Service:
    """Runs the steps that a pool grants, in virtual time."""

    def __init__(self, **quota):
        self.pool = Pool()
        self.pool.configure(Quota(**quota), 0)
        self.now = 0
        self.starts = []
        self._ids = count(1)
        self._events = []
        self._plans = {}

    def submit(self, steps=1, *, seconds=1.0, claim_seconds=0.0, used=0, **fields):
        for _ in range(steps):
            number = next(self._ids)
            ticket = Ticket(1, PermitState(id=number, slot=number, limit="model", **fields), self.now)
            self._plans[ticket] = int(claim_seconds * SECOND), int(seconds * SECOND), used
            self.pool.queue.add(ticket)

    def run(self, seconds):
        end = self.now + int(seconds * SECOND)
        while self.now < end:
            granted = self.pool.grant_next(self.now, lambda session: session != DEAD_SESSION)
            if isinstance(granted, Ticket):
                heappush(self._events, (self.now + self._plans[granted][0], granted.state.id, granted))
                continue
            next_event = self._events[0][0] if self._events else NEVER
            self.now = min(granted, next_event, end)
            if self.now == next_event:
                self._advance(heappop(self._events)[2])

    def _advance(self, ticket):
        _, duration, used = self._plans[ticket]
        if ticket.started or ticket.state.task == "replayed":
            ticket.state.used = used
            self.pool.remove(ticket, self.now)
            return
        self.pool.start(ticket, self.now)
        self.starts.append((self.now, ticket.state, used))
        heappush(self._events, (self.now + duration, ticket.state.id, ticket))

    def busiest(self, seconds):
        """The most requests, and the most tokens, in any interval of this length."""
        windows = [
            [used for at, _, used in self.starts if 0 <= at - first <= seconds * SECOND] for first, _, _ in self.starts
        ]
        return max(map(len, windows)), max(map(sum, windows))

    def by_tenant(self):
        return Counter(state.tenant for _, state, _ in self.starts)


@pytest.mark.parametrize(("amount", "seconds"), [(600, 60), (50, 1), (5, 60), (1, 3600)])
def test_a_backlog_uses_over_90_percent_of_a_rate_and_never_more(amount, seconds):
    service = Service(rate=f"{amount}/{seconds}s")
    service.submit(4 * amount)
    service.run(3 * seconds)
    assert service.busiest(seconds)[0] <= amount
    assert len(service.starts) >= 0.93 * 3 * amount


def test_slow_claims_cannot_bunch_up_starts():
    service = Service(rate="10/s")
    for number in range(50):
        service.submit(claim_seconds=max(0, 3 - number / 10))
    service.run(20)
    assert len(service.starts) == 50
    assert service.busiest(1)[0] <= 10


@pytest.mark.parametrize("estimate", [0, 300, 1500], ids=["none", "too-low", "too-high"])
def test_tokens_are_settled_by_usage_regardless_of_the_estimate(estimate):
    service = Service(tokens="100000/m")
    sizes = random.Random(1)
    for _ in range(600):
        service.submit(tokens=estimate, used=sizes.randint(400, 900), seconds=2)
    service.run(180)
    assert service.busiest(60)[1] <= 100_000
    assert sum(used for _, _, used in service.starts) >= 0.9 * 300_000


def test_an_urgent_step_hardly_waits_during_a_batch():
    service = Service(concurrency=20, rate="600/m")
    service.submit(2000)
    for number in range(1, 50):
        service.run(2.73)
        service.submit(tenant="chat", priority=1)
        service.run(0.11)
        assert service.by_tenant()["chat"] == number


def test_every_lower_priority_gets_a_share():
    service = Service(concurrency=1)
    for priority in (2, 1, 0):
        service.submit(200, tenant=str(priority), priority=priority)
    service.run(100)
    assert service.by_tenant()["2"] >= 80
    assert min(service.by_tenant()[tenant] for tenant in "01") >= 9


def test_tenants_share_tokens_evenly_and_a_large_request_is_not_overtaken():
    service = Service(tokens="10000/s")
    service.submit(2000, tenant="small", tokens=200, used=200)
    service.submit(50, tenant="large", tokens=8000, used=8000)
    service.run(30)
    assert service.by_tenant()["small"] / service.by_tenant()["large"] == pytest.approx(40, rel=0.15)


def test_slow_steps_get_only_their_share_of_the_slots():
    service = Service(concurrency=10)
    service.submit(100, tenant="slow", seconds=30)
    service.submit(1000, tenant="quick", seconds=1)
    service.run(100)
    assert service.by_tenant()["quick"] >= 280


def test_a_stream_of_new_tenants_does_not_starve_an_old_one():
    service = Service(concurrency=1)
    service.submit(100, tenant="old")
    for number in range(100):
        service.submit(tenant=f"new-{number}")
        service.run(1)
    assert service.by_tenant()["old"] >= 8


def test_a_dead_workers_permit_does_not_count_against_its_tenant():
    service = Service(concurrency=2)
    service.pool.hold(Ticket(DEAD_SESSION, PermitState(id=1, slot=1, limit="model", tenant="a"), 0), 0)
    service.submit(20, tenant="a")
    service.submit(20, tenant="b")
    service.run(10)
    assert service.by_tenant() == {"a": 5, "b": 5}


@pytest.mark.parametrize(("rival_priority", "share"), [(0, 10), (1, 2)])
def test_unused_permits_do_not_reduce_a_share(rival_priority, share):
    service = Service(concurrency=1)
    service.submit(30, tenant="restored", task="replayed")
    service.submit(30, tenant="restored")
    service.submit(30, tenant="rival", priority=rival_priority)
    service.run(20)
    assert service.by_tenant() == {"restored": share, "rival": 20 - share}


def test_a_changed_rate_counts_recent_use_and_applies_at_once():
    service = Service(rate="60/m")
    service.submit(500)
    service.run(30)
    before = len(service.starts)
    service.pool.configure(Quota(rate="10/m"), service.now)
    service.run(30)
    assert len(service.starts) == before
    service.pool.configure(Quota(rate="600/m"), service.now)
    service.run(2)
    assert len(service.starts) > before + 15


def test_one_huge_step_slows_the_others_for_only_a_period():
    service = Service(tokens="10000/m")
    service.submit(used=12_000)
    service.submit(200, used=100)
    service.run(130)
    assert len(service.starts) > 80
