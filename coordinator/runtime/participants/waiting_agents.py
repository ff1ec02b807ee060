"""Tracks the agents that are waiting for an operator to settle a step, as reported in heartbeats.

This state is not replicated. The leader emits ``agent-waits`` and ``agent-goes-on``; a new leader emits ``agent-waits``
again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from protocol.limits import PARTICIPANTS_MAX, WAITING_LISTED_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from coordinator.ledger import ParticipantRecord
    from protocol.control.messages import Heartbeat, WaitingAgent

LISTED_MAX: Final = 100
"""Agents that the cluster's status names."""


class Waits(NamedTuple):
    """The agents that wait for an operator at one participant."""

    agents: tuple[WaitingAgent, ...]
    """The waiting agents, truncated to `WAITING_LISTED_MAX`."""
    total: int
    questions: int
    """The number of open questions."""


NOBODY: Final = Waits((), 0, 0)


class WaitingAgents:
    """What the newest heartbeat of each session said.

    Args:
        tell: Called with the kind and details of each event.
    """

    def __init__(self, tell: Callable[[str, dict[str, Any]], None] = lambda _kind, _details: None) -> None:
        self.tell = tell
        self._by_session: dict[int, Waits] = {}

    def on_heartbeat(self, participant: str, message: Heartbeat) -> None:
        """Record a heartbeat, and emit events for agents that started or stopped waiting."""
        before = self._by_session.get(message.session, NOBODY)
        if not message.waiting_count and not message.questions:
            if before is NOBODY:
                return
            del self._by_session[message.session]
            current = NOBODY
        else:
            current = Waits(
                message.waiting[:WAITING_LISTED_MAX], max(0, message.waiting_count), max(0, message.questions)
            )
            self._by_session[message.session] = current
            while len(self._by_session) > PARTICIPANTS_MAX:
                del self._by_session[next(iter(self._by_session))]
        known = dict.fromkeys(before.agents)
        for waiter in current.agents:
            if waiter not in known:
                self.tell("agent-waits", {"participant": participant, **_shown(waiter)})
        if current.total <= len(current.agents):
            # Otherwise the list is too short for all, and an agent that is not on it may still wait.
            left = dict.fromkeys(current.agents)
            for waiter in before.agents:
                if waiter not in left:
                    self.tell("agent-goes-on", {"participant": participant, **_shown(waiter)})

    def of(self, session: int) -> Waits:
        """The agents that wait for an operator at a session's participant."""
        return self._by_session.get(session, NOBODY)

    def participant(self, session: int) -> dict[str, Any]:
        """One participant's part, for its row."""
        waits = self.of(session)
        return {
            # agents that wait for a decision: agent, step, token and cause
            "waiting": [_shown(waiter) for waiter in waits.agents],
            "waiting_count": waits.total,  # how many wait
            "questions": waits.questions,  # how many are open
        }

    def document(self, live: Iterable[ParticipantRecord]) -> dict[str, Any]:
        """The waiting agents of the whole cluster, for its status."""
        agents: list[dict[str, Any]] = []
        count = questions = 0
        for record in live:
            waits = self.of(record.session)
            count += waits.total
            questions += waits.questions
            agents += [{"participant": record.id, **_shown(waiter)} for waiter in waits.agents]
        return {
            "count": count,  # agents that wait for a decision
            "questions": questions,  # how many are open
            "agents": agents[:LISTED_MAX],  # participant, agent, step, token and cause
        }


def _shown(waiting: WaitingAgent) -> dict[str, str]:
    return {"agent": waiting.agent, "step": waiting.step, "token": waiting.token, "cause": waiting.cause}
