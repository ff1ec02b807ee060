"""Lists the on-demand agents of a stopped program, from its last epoch and the later records of its turn log."""

from __future__ import annotations

from heapq import nsmallest
from itertools import islice
from typing import TYPE_CHECKING, Any

from participant.logs.turns.records import BegunRecord, ForgottenRecord
from participant.runtime.cluster.operators.agent_list import quiet_row, sleeping_turn_row
from participant.runtime.offline.stored_dead_letters import logged_since_base
from participant.snapshots.sleepers import is_forgotten
from protocol.control.operator_requests import ListAgents, Page
from protocol.epochs.stored import StoredEpoch, read_outline

if TYPE_CHECKING:
    from participant.runtime.offline.folder_reader import Logs
    from protocol.ports import ObjectStore


def stored_agents(
    local: Logs, store: ObjectStore, what: ListAgents, *, epoch: int, incarnation: int, declared: bool = False
) -> Page:
    """Return one API page of agents, all shown as asleep. Only logs of this `incarnation` are applied to `epoch`.

    With `declared`, the epoch's declared agents are listed, too.
    """
    agents: dict[str, dict[str, Any]] = {}
    logged = list(logged_since_base(local, incarnation))
    if epoch:
        stored = StoredEpoch(store, read_outline(store, epoch))
        enough = what.limit + 1 + sum(isinstance(record, ForgottenRecord) for _, record in logged)
        for name, member in stored.rows.items():
            filed = (entry for entry in stored.filed(name, what.after) if what.wants(entry.agent, asleep=True))
            for snapshot in (*stored.unfiled(name), *(entry.record() for entry in islice(filed, enough))):
                if (declared or snapshot.id in (member.shards or ())) and not is_forgotten(snapshot):
                    waits = {
                        "stopped": snapshot.dead,
                        "dead_letters": snapshot.letters_count,
                        **sleeping_turn_row(snapshot.waits),
                    }
                    agents[snapshot.id] = quiet_row(snapshot.id, snapshot.state_version) | waits | {"participant": name}
    for name, record in logged:
        if isinstance(record, BegunRecord):
            agents.setdefault(record.agent, quiet_row(record.agent, record.version) | {"participant": name})
        elif isinstance(record, ForgottenRecord):
            agents.pop(record.agent, None)
    wanted = nsmallest(what.limit + 1, (agent for agent in agents if what.wants(agent, asleep=True)))
    rows = [agents[agent] | {"participant_state": "left"} for agent in wanted]
    return Page(rows[: what.limit], more=len(rows) > what.limit)
