"""The effect lease: the period in which a participant may start steps that must not run twice. No I/O.

The lease (`protocol.control.lease`) is renewed by the leader, or by reading the store's fence and finding no newer
incarnation. A renewal runs from the time of the request on the local clock, so a delayed response, or one that a paused
process reads late, cannot extend the lease too far.

After a takeover the old host may still start steps, because the new host waits for the lease to expire before running
them. The new host accepts input immediately, however. A host that clients reach directly therefore needs stronger
evidence: an unexpired confirmation from the leader, or a fence read that started after the request arrived.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.limits import BRIEF_EFFECT_LEASE_NS, EFFECT_LEASE_MARGIN_NS, EFFECT_LEASE_NS, SUSPECT_NS

if TYPE_CHECKING:
    from protocol.control.lease import LeaseRule


class EffectLease:
    """Says whether a step may begin, and how long a step that another host may have begun has to wait."""

    __slots__ = (
        "_confirmed_until",
        "_others_until",
        "_read_at",
        "_superseded",
        "_until",
        "brief",
        "confirmation_ns",
        "rule",
    )

    def __init__(self) -> None:
        self.rule: LeaseRule = "none"
        self.brief = False
        """See `Registered.brief_lease`."""
        self._until = 0
        self._superseded = 0
        """The newest of our incarnations for which the store has shown a later one."""
        self._others_until = 0
        self.confirmation_ns = SUSPECT_NS
        """Minimum time between the leader's last contact with a session and its expiring that session."""
        self._confirmed_until = 0
        self._read_at = -1
        """Start time of the last fence read that found no newer incarnation."""

    @property
    def length_ns(self) -> int:
        """Duration of one renewal."""
        return BRIEF_EFFECT_LEASE_NS if self.brief else EFFECT_LEASE_NS

    def holds(self, now: int) -> bool:
        """Whether something that must not be done twice may begin now."""
        return now < self._until or self.rule == "none"

    def is_fresh(self, now: int) -> bool:
        """Whether more than half of the lease remains, so that no renewal is needed yet."""
        return self.holds(now + self.length_ns // 2)

    def is_superseded(self, incarnation: int) -> bool:
        """Whether the store has shown that a later incarnation has begun."""
        return incarnation <= self._superseded

    def renewed(self, asked_at: int) -> None:
        """Extend the lease, given that no newer incarnation existed at `asked_at`."""
        self._until = max(self._until, asked_at + self.length_ns)

    def session_confirmed(self, asked_at: int) -> None:
        """The leader has answered that this session is live."""
        self.renewed(asked_at)
        self._confirmed_until = max(self._confirmed_until, asked_at + self.confirmation_ns)

    def disconnected(self) -> None:
        """Invalidate the leader's confirmation, since it may expire a disconnected session immediately."""
        self._confirmed_until = 0

    def is_session_confirmed(self, now: int) -> bool:
        """Whether the leader's confirmation that this participant owns its agents is still valid."""
        return now < self._confirmed_until or self.rule == "none"

    def was_current(self, at: int, incarnation: int) -> bool:
        """Whether this participant is known to have still owned its agents at time `at`."""
        return not self.is_superseded(incarnation) and (self.is_session_confirmed(at) or at <= self._read_at)

    def fence_read(self, asked_at: int, incarnation: int, *, raised: bool) -> None:
        """The store has answered whether it has a fence above this incarnation."""
        if raised:
            self._until = 0
            self._superseded = max(self._superseded, incarnation)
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
            self.agents_taken_over(now)

    def agents_taken_over(self, now: int) -> None:
        """Start waiting for the previous host's lease to expire, as after a takeover through a shared log."""
        self._others_until = now + self.length_ns + (self.length_ns // 2 if self.brief else EFFECT_LEASE_MARGIN_NS)

    def others_left_ns(self, now: int, *, moved: bool) -> int:
        """Time until no process of an earlier incarnation can begin a step.

        Args:
            now: The current time.
            moved: The agent is known to come from another disk. If False, another process has merely claimed its
                step; in a cluster without takeovers, that process must have crashed.
        """
        waits = self.rule == "strict" or (self.rule == "lenient" and moved)
        return max(0, self._others_until - now) if waits else 0
