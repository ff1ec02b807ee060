"""Lists the agents on demand of a participant, in the form of the API. None of them wakes for that."""

from __future__ import annotations

from heapq import nsmallest
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

from protocol.control.operator_requests import page_of
from protocol.errors import Refused

if TYPE_CHECKING:
    from participant.agents.host import AgentHost
    from participant.runtime.core import Core
    from participant.runtime.hosting.sleepers import Sleepers
    from participant.runtime.turns.scheduler import TurnScheduler
    from protocol.control.operator_requests import ListAgents


def list_agents(core: Core, scheduler: TurnScheduler, sleepers: Sleepers, what: ListAgents) -> dict[str, Any]:
    """One page, in the order of the ids.

    Raises:
        Refused: The agents do not run, so it is not known which there are.
    """
    if not scheduler.running:
        raise Refused("not-running", f"the agents of {core.id} do not run at the moment")
    hosts = (host for host in core.roster.hosts if host.on_demand and not host.forgotten)
    start = max(what.after, f"{what.kind}/" if what.kind else "")
    asleep = () if what.asleep is False else sleepers.order.after(start, sleepers.asleep)
    wanted = chain(
        (host.id for host in hosts if what.wants(host.id, asleep=host.stored is not None)),
        (agent for agent in islice(asleep, what.limit + 1) if what.wants(agent, asleep=True)),
    )
    page = page_of(
        (_row(agent, core.roster.get(agent), sleepers) for agent in nsmallest(what.limit + 1, wanted)), what.limit
    )
    return {"agents": page.rows, "more": page.more}


def quiet_row(agent: str, state_version: int) -> dict[str, Any]:
    """A sleeping agent."""
    return {
        "agent": agent,
        "state_version": state_version,
        "asleep": True,
        "waiting": None,
        "stopped": False,
        "dead_letters": 0,
    }


def _row(agent: str, host: AgentHost | None, sleepers: Sleepers) -> dict[str, Any]:
    if host is None:
        return quiet_row(agent, sleepers.record(agent).state_version)
    turn = host.parked
    return quiet_row(agent, (host.stored or host.agent).state_version) | {
        "asleep": host.stored is not None,
        "waiting": None if turn is None else {"step": turn.step, "token": turn.token, "cause": turn.cause},
        "stopped": host.dead,
        "dead_letters": len(host.letters),
    }
