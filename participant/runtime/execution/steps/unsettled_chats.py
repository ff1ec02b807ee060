"""Reads from the effect ledger whether a chat's step may start (`participant.agents.steps.unsettled`).

The ledger is searched once while a chat is in memory. From then on `AgentHost.open_effects` says which entries to read,
so a chat without a step in doubt reads none.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.steps.spec import spec_of
from participant.agents.steps.unsettled import is_declared_effect, is_open_effect, obstacles, refusal
from participant.effects.entries import State, step_around
from participant.runtime.persistence.ledgers.view import Selection

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.agents.hosting.host import AgentHost
    from participant.agents.steps.rules import StepCall
    from participant.effects.entries import Entry
    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from participant.runtime.execution.steps.running import RunningStep


async def refuse_if_unsettled(
    host: AgentHost, call: StepCall, token: str, ledger: LedgerClient, running: Mapping[str, RunningStep]
) -> None:
    """Raise `Unsettled` if this step is new, and may repeat a side effect of its chat that is in doubt."""
    if not (spec_of(call.function).is_tool or is_declared_effect(call)):
        return
    for obstacle in obstacles(call, await _open_effects(host, call.turn_id, ledger, running)):
        if obstacle.message_id != call.turn_id or await _is_left_behind(obstacle, ledger):
            own = await ledger.entry(token)
            if own is None or own.state is State.RELEASED:
                raise refusal(call, obstacle)
            return  # an earlier run has started it


async def _open_effects(
    host: AgentHost, turn_id: bytes, ledger: LedgerClient, running: Mapping[str, RunningStep]
) -> list[Entry]:
    """Return a chat's side effects without an outcome, except those that this turn is running."""
    found = await _search(host.id, ledger) if host.open_effects is None else []
    if host.open_effects is None:  # a parallel tool may have finished its own search meanwhile, and started
        host.open_effects = {entry.token: False for entry in found}
    entries = []
    for token in list(host.open_effects):
        step = running.get(token)
        if step is not None and step.call.turn_id == turn_id:
            continue
        entry = await ledger.entry(token)
        if entry is not None and is_open_effect(entry):
            entries.append(entry)
        elif step is None and token not in running:
            host.open_effects.pop(token, None)
    return entries


async def _search(agent: str, ledger: LedgerClient) -> list[Entry]:
    if ledger.backend.shared:  # its claimed entries include the open questions of the whole cluster
        return await ledger.search(lambda view: list(filter(is_open_effect, view.of_agent(agent))), Selection(agent))
    return [entry for entry in await ledger.entries() if entry.agent == agent and is_open_effect(entry)]


async def _is_left_behind(entry: Entry, ledger: LedgerClient) -> bool:
    """Whether a step around this one has ended."""
    while (token := step_around(entry.name)) and (outer := await ledger.entry(token)) is not None:
        if outer.ended:
            return True
        entry = outer
    return False
