"""Tracks the permits and the queue of one quota on steps: a whole limit, or one value of its ``per=``. No I/O."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from typing import Final

from coordinator.leader.limits.meter import NEVER, Charge, Meter
from coordinator.leader.limits.queue import FairQueue, Ticket
from protocol.control.permits import PermitState, Quota, StoredUsage, parse_rate

_SAMPLES: Final = 64
"""How many finished steps the token reservations are learned from."""
_FIRST_GUESS: Final = 10
"""Before any step has finished, one without an estimate reserves the token quota divided by this."""
_DURABLE_GUESS_MAX: Final = 10_000
"""Bounds that guess for a long period, where a crash or a cancellation would leave it standing for days."""
_UNKNOWN_STEP_TOKENS: Final = 10_000
"""Until a step has finished, each running one may use this much of a budget, whatever its estimate."""
_KEPT_SLOT_NS: Final = 10_000_000_000
"""How long a slot stays free for a step that waits for another limit. The bound rules out deadlocks."""


class Pool:
    """Grants permits as far as concurrency, request rate and token rate all allow."""

    def __init__(self) -> None:
        self.quota = Quota()
        self.requests = Meter()
        self.tokens = Meter()
        self.queue = FairQueue()
        self.held: dict[Ticket, None] = {}
        self.unstarted: dict[Ticket, None] = {}
        """The held permits whose start has not been reported."""
        self.retry_at = 0
        """The end of the pause that the service has asked for."""
        self.blocked_by = ""
        """What the next step last had to wait for."""
        self.due = NEVER
        """When time alone may change something."""
        self._slots: Counter[tuple[int, int]] = Counter()
        self._first_request: dict[tuple[int, int], Charge] = {}
        """Slot -> the request of the permit that opened it."""
        self._by_tenant: Counter[tuple[int, str]] = Counter()
        """(Session, tenant) -> its held permits."""
        self._excess: deque[tuple[int, int]] = deque(maxlen=_SAMPLES)
        """By how many tokens recent steps have exceeded their estimates, and when they ended."""
        self._used_fraction = 1.0
        """The moving average of the tokens used, over the tokens reserved."""
        self.count_cached = True
        self._cached = 0
        """The cached tokens of the last step, if they do not count. The next step probably has as many."""
        self._may_lend = True
        self._kept_for: Ticket | None = None
        self.kept_until = NEVER

    def configure(self, quota: Quota, now: int) -> None:
        """Set the figures. Running steps continue even if they exceed them."""
        self.quota = quota
        self.requests.configure(parse_rate(quota.rate) if quota.rate else None, now, quota.burst)
        self.tokens.configure(parse_rate(quota.tokens) if quota.tokens else None, now, quota.burst)

    @property
    def window_ns(self) -> int:
        """How long a started step counts against the rates."""
        return max(self.requests.window_ns, self.tokens.window_ns)

    @property
    def is_durable(self) -> bool:
        """Whether the ledger stores some of its use."""
        return self.requests.is_durable or self.tokens.is_durable

    def usage(self, now: int, wall_offset: int) -> StoredUsage:
        """Return what the ledger should store."""
        return StoredUsage(self.requests.dump(now, wall_offset), self.tokens.dump(now, wall_offset))

    def is_idle(self, now: int) -> bool:
        """Whether the pool can be dropped without forgetting any use."""
        return not (self.queue or self.held or self.retry_at > now or self.requests.used(now) or self.tokens.used(now))

    def can_ever_fit(self, state: PermitState) -> bool:
        """Whether the step's estimate is within the token quota of a whole period, or may be once it is cached."""
        return self.tokens.rate is None or not self.count_cached or state.tokens <= self.tokens.rate.amount

    # --- granting -----------------------------------------------------------------------------------------------------

    def grant_next(
        self, now: int, is_responsive: Callable[[int], bool], take_turn: Callable[[Ticket, int], bool] | None = None
    ) -> Ticket | int:
        """Grant a permit to the next step of a responsive session, or return when to try again, which may be `now`.

        `take_turn` is `JointSteps.take_turn`.
        """
        self.requests.used(now)  # expires old requests, so that none of them is inherited
        heads = [ticket for ticket in self.queue.heads() if is_responsive(ticket.session)]
        self.blocked_by = "concurrency" if heads else "worker"
        free = self._free_slots()
        if free <= 0:
            heads = [ticket for ticket in heads if ticket.slot in self._slots]
        if not heads:
            return NEVER
        # A step that takes over its parent's request has had its turn already.
        heir = next(filter(self._inherited_request, heads), None)
        ticket = heir or self.queue.choose(heads, self._running(is_responsive) if free == 1 else {})
        # No smaller step overtakes the chosen one while it waits for tokens, or a large one would never start.
        ready_at, self.blocked_by = self._ready_at(ticket.state, now, requests=0 if heir else 1)
        if self._awaits_first_usage(ticket, now):
            ready_at, self.blocked_by = NEVER, "tokens"
        if ready_at > now:
            return ready_at
        if ticket.joint and take_turn is not None and not take_turn(ticket, now):
            return now
        self._may_lend = True
        if heir:
            self.queue.remove(ticket)
        else:
            cost = max(1, self.requests.unit_ns, self._reservation(ticket.state) * self.tokens.unit_ns)
            self.queue.serve(ticket, heads, cost)
        self.hold(ticket, now)
        return ticket

    def can_spare(self, state: PermitState, now: int) -> bool:
        """Whether a permit is free that no step is waiting for."""
        # A spare permit of a durable rate would be stored as used.
        if self.queue or self.is_durable or self._free_slots() <= 0 or not self.can_ever_fit(state):
            return False
        return self._ready_at(state, now, requests=1)[0] <= now

    def shares_slot(self, ticket: Ticket) -> bool:
        """Whether a step is nested in one that has a slot here."""
        return ticket.slot in self._slots

    def has_slot_for(self, ticket: Ticket) -> bool:
        """Whether the concurrency allows a step."""
        return self.shares_slot(ticket) or self._free_slots() + (self._kept_for is ticket) > 0

    def can_join(self, ticket: Ticket, now: int) -> bool:
        """Whether a step whose turn has come under another limit can have this one's permit too."""
        if (
            (self.queue and not ticket.had_turn)
            or not self.has_slot_for(ticket)
            or self._awaits_first_usage(ticket, now)
        ):
            return False
        # Two busy paces are never ready at the same instant. So one step at a time may run ahead of this one.
        borrows = bool(self.queue) and self._may_lend
        requests = 0 if self._inherited_request(ticket) else 1
        return self._ready_at(ticket.state, now, requests=requests, borrows=borrows)[0] <= now

    def join(self, ticket: Ticket, now: int) -> None:
        """Grant a permit for which `can_join` holds."""
        self._may_lend = False
        self.hold(ticket, now)

    def keep_slot(self, ticket: Ticket, now: int) -> None:
        """Keep one slot free for a while, since two busy limits never have a free slot at the same instant."""
        if self._kept_for is None and self.queue:
            self._kept_for = ticket
            self.kept_until = now + _KEPT_SLOT_NS

    def free_kept_slot(self, ticket: Ticket | None = None) -> None:
        """Undo `keep_slot` for this step, or for any."""
        if ticket in {None, self._kept_for}:
            self._kept_for = None
            self.kept_until = NEVER

    def _inherited_request(self, ticket: Ticket) -> Charge | None:
        """Return the parent's request that a first nested step can take over."""
        charge = self._first_request.get(ticket.slot) if ticket.state.prepaid else None
        if charge is None or not charge.amount or (self.requests.rate and not charge.in_window):
            return None
        return charge

    def _running(self, is_responsive: Callable[[int], bool]) -> dict[str, int]:
        """Count each tenant's permits. Those of a worker that may be dead stay reserved, but serve no tenant."""
        running: dict[str, int] = {}
        for (session, tenant), permits in self._by_tenant.items():
            if is_responsive(session):
                running[tenant] = running.get(tenant, 0) + permits
        return running

    def _free_slots(self) -> int:
        return (self.quota.concurrency or NEVER) - len(self._slots) - (self._kept_for is not None)

    def _ready_at(self, state: PermitState, now: int, *, requests: int, borrows: bool = False) -> tuple[int, str]:
        urgent = state.priority > 0
        return max(
            (self.retry_at, "retry-after"),
            (self.requests.ready_at(requests, now, urgent=urgent, borrows=borrows), "rate"),
            (self.tokens.ready_at(self._reservation(state), now, urgent=urgent, borrows=borrows), "tokens"),
        )

    def _awaits_first_usage(self, ticket: Ticket, now: int) -> bool:
        """Whether one more step of unknown size could overshoot a budget, which has no pace to spread them out."""
        rate = self.tokens.rate
        if rate is None or not self.tokens.is_durable or self._excess:
            return False
        if not self._slots or self.shares_slot(ticket):
            return False
        return self.tokens.used(now) + (len(self._slots) + 1) * _UNKNOWN_STEP_TOKENS > rate.amount

    def _reservation(self, state: PermitState) -> int:
        """Return the step's estimate, plus the most by which a recent step has exceeded its own."""
        if self.tokens.rate is None:
            return state.tokens
        quota = self.tokens.rate.amount
        if not self._excess and not state.tokens:
            guess = max(1, quota // _FIRST_GUESS)
            return min(guess, _DURABLE_GUESS_MAX) if self.tokens.is_durable else guess
        # At least 1, or a step would start although the quota is used up.
        return max(1, min(quota, self._estimate(state) + max(self._excess, default=(0, 0))[0]))

    def _estimate(self, state: PermitState) -> int:
        return max(0, state.tokens - self._cached)

    def counted_tokens(self, state: PermitState) -> int | None:
        """Return the tokens of a finished step that count here, or None if they are unknown."""
        if state.used is None or self.count_cached:
            return state.used
        return max(0, state.used - state.cached)

    # --- permit lifecycle ---------------------------------------------------------------------------------------------

    def hold(self, ticket: Ticket, now: int, *, paced: bool = True) -> None:
        """Count a permit. One that an earlier leader granted is not `paced` again."""
        if inherited := self._inherited_request(ticket):
            # The request now counts from the nested step's start, which is when it is really sent.
            self.requests.settle(inherited, 0, now)
        tokens = self._reservation(ticket.state)
        ticket.estimate = self._estimate(ticket.state)
        if paced:
            expected = tokens * self._used_fraction
            ticket.charges = self.requests.reserve(1, 1, now), self.tokens.reserve(tokens, expected, now)
        else:
            used = self.counted_tokens(ticket.state)
            ticket.charges = self.requests.inherit(1, None, now), self.tokens.inherit(tokens, used, now)
        self._first_request.setdefault(ticket.slot, ticket.charges[0])
        self.held[ticket] = None
        self.unstarted[ticket] = None
        self._slots[ticket.slot] += 1
        self._by_tenant[ticket.session, ticket.state.tenant] += 1

    def update(self, ticket: Ticket, state: PermitState) -> None:
        """Take a held permit's new state. A spare one gets its tenant this way."""
        _decrement(self._by_tenant, (ticket.session, ticket.state.tenant))
        self._by_tenant[ticket.session, state.tenant] += 1
        state.slot = ticket.state.slot
        ticket.state = state

    def start(self, ticket: Ticket, at: int) -> None:
        """Record that a permit's function was called, at this instant or before."""
        assert ticket.charges is not None, "it is held"
        if not ticket.started:
            ticket.started = True
            del self.unstarted[ticket]
            self.requests.start(ticket.charges[0], at)
            self.tokens.start(ticket.charges[1], at)

    def remove(self, ticket: Ticket, now: int) -> None:
        """End a wait or free a permit. One that never started is refunded, and another is settled by its usage."""
        if ticket.charges is None:
            self.queue.remove(ticket)
            return
        del self.held[ticket]
        _decrement(self._slots, ticket.slot)
        if ticket.slot not in self._slots:
            del self._first_request[ticket.slot]
        _decrement(self._by_tenant, (ticket.session, ticket.state.tenant))
        requests, tokens = ticket.charges
        used = self.counted_tokens(ticket.state)
        if not ticket.started:
            del self.unstarted[ticket]
            self.requests.settle(requests, 0, now)
            self.tokens.settle(tokens, 0, now)
            self.queue.refund(ticket)
        elif ticket.state.failed and used == 0:
            self.tokens.settle(tokens, 0, now)  # it says nothing about the size of the next step
        elif used is not None:
            self._cached = 0 if self.count_cached else ticket.state.cached
            self._excess.append((max(0, used - min(ticket.estimate, self._estimate(ticket.state))), now))
            # Samples also expire. One huge step makes the next ones slow, so counting alone would keep it for hours.
            while self._excess[0][1] < now - self.tokens.window_ns:
                self._excess.popleft()
            if used and tokens.amount:
                self._used_fraction += (min(1, used / tokens.amount) - self._used_fraction) / 4
            self.tokens.settle(tokens, used, now)


def _decrement[K](counts: Counter[K], key: K) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]
