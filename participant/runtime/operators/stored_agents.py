"""Lists the agents on demand of a program that does not run: those of an epoch, and what its log of turns says since."""

from __future__ import annotations

from heapq import nsmallest
from typing import TYPE_CHECKING, Any

from participant.logs.turns.records import BegunRecord, ForgottenRecord
from participant.runtime.operators.agent_list import quiet_row
from participant.runtime.operators.stored_dead_letters import logged_since_base
from participant.snapshots.sleepers import is_forgotten
from protocol.control.operator_requests import Page
from protocol.offline.reader import EpochReader

if TYPE_CHECKING:
    from pathlib import Path

    from protocol.control.operator_requests import ListAgents
    from protocol.ports import ObjectStore


def stored_agents(local: Path, store: ObjectStore, what: ListAgents, *, epoch: int, incarnation: int) -> Page:
    """One page in the form of the API; the arguments are those of `stored_letters`. All these agents count as asleep."""
    found: dict[str, dict[str, Any]] = {}
    if epoch:
        reader = EpochReader.open(store, epoch)
        for member in reader.manifest.members:
            for each in reader.snapshot(member.participant).agents:
                if member.shards and each.id in member.shards and not is_forgotten(each):
                    waits = {"stopped": each.dead, "dead_letters": each.letters_count}
                    found[each.id] = quiet_row(each.id, each.state_version) | waits
    for record in logged_since_base(local, incarnation):
        if isinstance(record, BegunRecord):
            found.setdefault(record.agent, quiet_row(record.agent, record.version))
        elif isinstance(record, ForgottenRecord):
            found.pop(record.agent, None)
    wanted = nsmallest(what.limit + 1, (agent for agent in found if what.wants(agent, asleep=True)))
    rows = [found[agent] | {"participant": local.name, "participant_state": "left"} for agent in wanted]
    return Page(rows[: what.limit], more=len(rows) > what.limit)
