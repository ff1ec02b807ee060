"""What stays of an agent that is forgotten. Pure.

A running participant and a replay of its log call the same functions, so both come to the same state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.agent import Agent
from participant.agents.hosting.host import AgentHost
from participant.agents.hosting.placeholder import NO_STATE
from protocol.ids import AgentId

if TYPE_CHECKING:
    from participant.agents.messaging.messages import MessageRegistry
    from participant.state.fields import CutClock
    from protocol.envelope import Envelope


class Forgotten(Agent):
    """Holds the outputs of a forgotten agent until their sinks have them. It gets no message."""

    def __init__(self, agent: str) -> None:
        self.id = self._cc_state.agent_id = AgentId(agent)


Forgotten.state_version = NO_STATE


def forgotten_host(agent: str, registry: MessageRegistry, clock: CutClock) -> AgentHost:
    """The host of a `Forgotten`."""
    host = AgentHost(Forgotten(agent), registry, clock)
    host.on_demand = host.forgotten = True
    return host


def left_to_next(host: AgentHost) -> list[tuple[Envelope, bytes]]:
    """The messages that begin a new agent after `ctx.forget`. Its own ones, and so its timers, end with it."""
    return [each for each in host.unhandled() if each[0].source != host.id and each[0].version]


def pass_journals(old: AgentHost, new: AgentHost) -> None:
    """A message that has failed before keeps its finished steps and calls."""
    turns = (each.turn_id for each, _ in new.mailbox)
    new.journals.update((turn, old.journals[turn]) for turn in turns if turn in old.journals)
