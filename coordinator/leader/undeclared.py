"""Finds agents that messages wait for, of a kind that participants take and none declares. A taker begins them.

They are then placed by name, as if they had been taken over from a participant that never came. If it comes after all, it
runs without them. Shards would not allow that, which is why ``takes=`` does not mean ``hosts=``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.ledger.handovers import undeclared
from protocol.control.alerts import MISSING_AGENT
from protocol.ids import AGENT_PATTERN
from protocol.limits import ALERTS_LISTED_MAX, UNDECLARED_NS

if TYPE_CHECKING:
    from coordinator.leader.context import LeaderContext
    from protocol.control.alerts import Alerts
    from protocol.ids import Instant


class Undeclared:
    """What one leader has heard of such agents."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self._since: dict[str, Instant] = {}
        """Kind -> when it was first reported. A participant that only starts late gets time from then."""

    def due(self, alerts: Alerts, now: Instant) -> list[str]:
        """The agents in a member's alerts that are to begin now."""
        context, state = self._context, self._context.ledger.state
        names = [each.agent for each in alerts.listed if each.kind == MISSING_AGENT][:ALERTS_LISTED_MAX]
        live = [record for record in state.participants.values() if record.live]
        taken = {kind for record in live for kind in record.kinds}.difference(state.sharded)
        names = [name for name in names if name.partition("/")[0] in taken and AGENT_PATTERN.fullmatch(name)]
        if not names or not context.ledger.policy.takeover_after_ns:
            return []
        found = undeclared(state, context.ledger.lineage, names)
        return [name for name in found if now >= self._since.setdefault(name.partition("/")[0], now) + UNDECLARED_NS]
