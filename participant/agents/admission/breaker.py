"""A circuit breaker that stops loading agents for a flow whose turns pile up in memory. No I/O.

A *flow* is one tenant's messages of one type to one kind. An agent is *stalled* while it waits for the retry of a turn
or a step, or while its suspended turn waits for the epoch that lets it leave memory.

Rules:
    * A flow is *tripped* while about ``2 * max_steps`` of its agents are stalled. Tenants share that number.
    * A tripped flow needs a credit for each agent that it loads. Agents in memory, and so all retries, need none.
    * A committed turn earns several credits, so healthy messages soon run at full speed beside failing ones.
    * A periodic probe gives one credit, because only trying tells an outage from a run of bad messages.
    * Credits go to the oldest and the newest message alternately, so new input need not wait for a bad batch.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import TYPE_CHECKING, Final

from protocol.limits import QUEUEING_TENANTS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.admission.fair_queue import Flow, Group

PROBE_NS: Final = 1_000_000_000
_CREDITS_PER_COMMIT: Final = 4
"""A tripped flow speeds up if more than one in this many of its new messages succeeds."""


class Breaker:
    """The stalled agents of one participant, and the agents that are kept out of memory because of them."""

    def __init__(self, max_steps: int) -> None:
        self.threshold = 2 * max_steps
        self.stalls: dict[object, tuple[str, Flow]] = {}
        """The agent and the flow of each wait. The key is the agent's host, or a step."""
        self.withheld: dict[Flow, deque[str]] = {}
        """Agents that were refused, oldest first. The flow that was probed last comes last."""
        self.on_release: Callable[[Flow, str], None] = lambda _flow, _agent: None
        """Returns a withheld agent to the admission queue."""
        self._stalled: dict[Group, dict[Flow, Counter[str]]] = {}
        self._credits: dict[Flow, int] = {}
        self._newest_next: set[Flow] = set()

    def add(self, wait: object, agent: str, flow: Flow) -> None:
        """Count an agent as stalled, unless this wait is counted already."""
        if wait not in self.stalls:
            self.stalls[wait] = agent, flow
            self._stalled.setdefault(flow.group, {}).setdefault(flow, Counter())[agent] += 1

    def remove(self, wait: object) -> None:
        """Stop counting a wait, if it was counted."""
        if wait not in self.stalls:
            return
        agent, flow = self.stalls.pop(wait)
        tenants = self._stalled[flow.group]
        tenants[flow][agent] -= 1
        if not tenants[flow][agent]:
            del tenants[flow][agent]
        if not tenants[flow]:
            del tenants[flow]
        if not self.stalls:
            self._credits.clear()
            self._newest_next.clear()
        self.release(flow)

    def is_tripped(self, flow: Flow) -> bool:
        """Whether a flow needs credits to load agents."""
        tenants = self._stalled.get(flow.group, {})
        # Without this, a label with a value per message would never trip.
        if len(tenants) >= QUEUEING_TENANTS_MAX:
            return True
        return len(tenants.get(flow, ())) * len(tenants) >= self.threshold

    def allows(self, flow: Flow, agent: str) -> bool:
        """Whether an agent may be loaded now. If not, it is withheld."""
        if not self.is_tripped(flow):
            return True
        if flow not in self._credits:
            self.withheld.setdefault(flow, deque()).append(agent)
            return False
        self._credits[flow] -= 1
        if not self._credits[flow]:
            del self._credits[flow]
        return True

    def committed(self, flow: Flow) -> None:
        """Record that a turn has succeeded."""
        if self.is_tripped(flow):
            self._credits[flow] = min(self._credits.get(flow, 0) + _CREDITS_PER_COMMIT, self.threshold)
            self.release(flow)

    def probe(self) -> None:
        """Let one tenant of each message type try an agent. Call this every `PROBE_NS` while any is withheld."""
        probed: set[Group] = set()
        for flow in list(self.withheld):
            if flow.group not in probed:
                probed.add(flow.group)
                self._credits.setdefault(flow, 1)
                self.withheld[flow] = self.withheld.pop(flow)
            self.release(flow)  # its share may also have grown, because other tenants have recovered

    def release(self, flow: Flow) -> None:
        """Release one withheld agent if it could be loaded. One at a time, since the flow may soon trip again."""
        agents = self.withheld.get(flow)
        if agents is None:
            return
        if not self.is_tripped(flow):
            agent = agents.popleft()
        elif flow in self._credits:
            agent = agents.pop() if flow in self._newest_next else agents.popleft()
            self._newest_next ^= {flow}
        else:
            return
        if not agents:
            del self.withheld[flow]
        self.on_release(flow, agent)
