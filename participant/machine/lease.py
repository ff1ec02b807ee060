"""A participant's effect lease (`protocol.control.lease`). Pure.

A renewal counts from the instant at which it was asked for, on this participant's own clock. So an answer that was long on
its way, or that a frozen process reads late, renews nothing.

Steps may begin for a while after a takeover, because the new host waits that out. It does not wait with input. So a host that
clients reach without the coordinators needs more: the leader's word that cannot have been withdrawn yet, or a look at the
store's fence that began after the request had come.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.limits import BRIEF_EFFECT_LEASE_NS, EFFECT_LEASE_MARGIN_NS, EFFECT_LEASE_NS, SUSPECT_NS

if TYPE_CHECKING:
    from protocol.control.lease import LeaseRule


class EffectLease:
    """Says whether a step may begin, and how long a step that another host may have begun has to wait."""

    __slots__ = ("_others_until", "_read_at", "_superseded", "_until", "_vouched_until", "brief", "rule", "vouch_ns")

    def __init__(self) -> None:
        self.rule: LeaseRule = "none"
        self.brief = False
        """See `Registered.brief_lease`."""
        self._until = 0
        self._superseded = 0
        """The newest of our incarnations for which the store has shown a later one."""
        self._others_until = 0
        self.vouch_ns = SUSPECT_NS
        """The leader gives no session up within so long after it has heard of it."""
        self._vouched_until = 0
        self._read_at = -1
        """When the last read of the fence began that has found none."""

    @property
    def length_ns(self) -> int:
        """For how long a renewal counts."""
        return BRIEF_EFFECT_LEASE_NS if self.brief else EFFECT_LEASE_NS

    def holds(self, now: int) -> bool:
        """Whether something that must not be done twice may begin now."""
        return now < self._until or self.rule == "none"

    def is_fresh(self, now: int) -> bool:
        """Whether more than half of it is left, so that it need not be renewed yet."""
        return self.holds(now + self.length_ns // 2)

    def is_superseded(self, incarnation: int) -> bool:
        """Whether the store has shown that a later incarnation has begun."""
        return incarnation <= self._superseded

    def renewed(self, asked_at: int) -> None:
        """No later incarnation had begun at that instant."""
        self._until = max(self._until, asked_at + self.length_ns)

    def vouched(self, asked_at: int) -> None:
        """The leader has answered that this session is live."""
        self.renewed(asked_at)
        self._vouched_until = max(self._vouched_until, asked_at + self.vouch_ns)

    def disconnected(self) -> None:
        """The leader may give up a session without a connection at once."""
        self._vouched_until = 0

    def is_vouched(self, now: int) -> bool:
        """Whether the leader's word holds that no other participant has got these agents."""
        return now < self._vouched_until or self.rule == "none"

    def was_current(self, at: int, incarnation: int) -> bool:
        """Whether it is known that no other participant had got these agents at that instant."""
        return not self.is_superseded(incarnation) and (self.is_vouched(at) or at <= self._read_at)

    def fence_read(self, asked_at: int, incarnation: int, *, raised: bool) -> None:
        """The store has answered whether it has a fence above this incarnation."""
        if raised:
            self._until, self._superseded = 0, max(self._superseded, incarnation)
        elif not self.is_superseded(incarnation):
            self.renewed(asked_at)
            self._read_at = max(self._read_at, asked_at)

    def unanswered(self, now: int, incarnation: int) -> None:
        """Neither the leader nor the store has answered in time."""
        if self.rule == "lenient" and not self.is_superseded(incarnation):
            self.renewed(now)

    def began(self, now: int, incarnation: int) -> None:
        """This process begins to run agents in an incarnation.

        Its fence is raised by now, and the sessions that have not entered it have ended. So no lease of an earlier
        incarnation is renewed any more.
        """
        if incarnation > 1:
            self.came(now)

    def came(self, now: int) -> None:
        """Agents have come by a shared log, without a rollback. The lease of that log's former writer is renewed no more."""
        self._others_until = now + self.length_ns + (self.length_ns // 2 if self.brief else EFFECT_LEASE_MARGIN_NS)

    def others_left_ns(self, now: int, *, moved: bool) -> int:
        """Time until no process of an earlier incarnation can begin a step.

        Args:
            now: Instant.
            moved: The agent is known to come from another disk. Otherwise another process has merely claimed its step. Where
                nobody takes agents over, that process has crashed.
        """
        waits = self.rule == "strict" or (self.rule == "lenient" and moved)
        return max(0, self._others_until - now) if waits else 0
