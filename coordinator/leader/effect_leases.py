"""Renews effect leases, and announces the rule that governs them (`protocol.control.lease`).

An effect lease is the time in which a participant may start steps that must not be repeated. The rule is ``strict``
if a partitioned participant's agents could move to another host, ``lenient`` if they cannot, and ``none`` if no lease
is needed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.control.messages import LeaseRenewed

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordinator.leader.context import LeaderContext
    from coordinator.leader.leases import Lease
    from protocol.control.lease import LeaseRule
    from protocol.ids import Instant


class EffectLeases:
    """The component of `Leader` that grants effect leases.

    Args:
        context: State shared by the leader's components.
        needed: Whether participants can be partitioned from this coordinator.
        is_sole_leader: For a leader elected in a database: whether no other worker can be leading at an instant.
    """

    def __init__(self, context: LeaderContext, *, needed: bool, is_sole_leader: Callable[[int], bool] | None) -> None:
        self._is_sole_leader = is_sole_leader
        self._context = context
        self._needed = needed
        self._can_take_over = -1, False
        """Cache: the ledger's `membership` version, and whether any participant can take over agents."""
        self._announced: LeaseRule = "none"

    @property
    def rule(self) -> LeaseRule:
        """The rule that holds now."""
        state = self._context.ledger.state
        policy = self._context.ledger.policy
        if not self._needed or policy.recovery == "off":
            return "none"
        if policy.takeover_after_ns:
            return "strict"
        # Automatic takeover is off, but an operator's restore still moves agents to any host of their kind.
        if self._can_take_over[0] != state.membership:
            self._can_take_over = (
                state.membership,
                any(record.kinds or record.hosts for record in state.participants.values()),
            )
        return "strict" if self._can_take_over[1] else "lenient"

    def rule_for(self, session: int) -> LeaseRule:
        """The rule, for the answer to a registration."""
        lease = self._context.leases.lease(session)
        assert lease is not None, "it is attached"
        lease.rule = self.rule
        return lease.rule

    def is_leadership_certain(self, now: Instant) -> bool:
        """Whether this leader cannot have been replaced without knowing it."""
        if self._is_sole_leader is not None and not self._is_sole_leader(now):
            return False
        return not self._needed or self._context.leases.was_awake(now)

    def renew(self, lease: Lease, asked_at: int, now: Instant) -> None:
        """Answer a live session, unless this leader may have been replaced without knowing it."""
        if self._is_sole_leader is not None and not self._is_sole_leader(now):
            return
        if lease.evict_at is None and self._context.leases.was_awake(now):
            self._send(lease.session, asked_at)

    def reconcile(self) -> None:
        """Notify all sessions if the rule has changed."""
        rule = self.rule
        if rule != self._announced:
            self._announced = rule
            for lease in self._context.leases.all():
                if lease.rule != rule:
                    lease.rule = rule
                    self._send(lease.session, None)

    def _send(self, session: int, asked_at: int | None) -> None:
        term = self._context.term
        self._context.send(session, LeaseRenewed(term=term, session=session, asked_at=asked_at, lease_rule=self.rule))
