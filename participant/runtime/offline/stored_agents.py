"""Lists the agents on demand of a program that does not run: those of an epoch, and what its log of turns says since."""

from __future__ import annotations

from heapq import nsmallest
from itertools import islice
from typing import TYPE_CHECKING, Any

from participant.logs.turns.records import BegunRecord, ForgottenRecord
from participant.runtime.cluster.operators.agent_list import put_away_row, quiet_row
from participant.runtime.offline.stored_dead_letters import logged_since_base
from participant.snapshots.sleepers import is_forgotten
from protocol.control.operator_requests import Page
from protocol.epochs.stored import StoredEpoch, read_outline

if TYPE_CHECKING:
    from participant.runtime.offline.folder_reader import Logs
    from protocol.control.operator_requests import ListAgents
    from protocol.ports import ObjectStore


def stored_agents(
    local: Logs, store: ObjectStore, what: ListAgents, *, epoch: int, incarnation: int, declared: bool = False
) -> Page:
    """One page in the form of the API; the arguments are those of `stored_letters`. All these agents count as asleep.

    With `declared`, the epoch's declared agents are listed, too.
    """
    found: dict[str, dict[str, Any]] = {}
    logged = list(logged_since_base(local, incarnation))
    if epoch:
        stored = StoredEpoch(store, read_outline(store, epoch))
        enough = what.limit + 1 + sum(isinstance(record, ForgottenRecord) for _, record in logged)
        for name, member in stored.rows.items():
            filed = (each for each in stored.filed(name, what.after) if what.wants(each.agent, asleep=True))
            for each in (*stored.unfiled(name), *(entry.record() for entry in islice(filed, enough))):
                if (declared or each.id in (member.shards or ())) and not is_forgotten(each):
                    waits = {"stopped": each.dead, "dead_letters": each.letters_count, **put_away_row(each.waits)}
                    found[each.id] = quiet_row(each.id, each.state_version) | waits | {"participant": name}
    for name, record in logged:
        if isinstance(record, BegunRecord):
            found.setdefault(record.agent, quiet_row(record.agent, record.version) | {"participant": name})
        elif isinstance(record, ForgottenRecord):
            found.pop(record.agent, None)
    wanted = nsmallest(what.limit + 1, (agent for agent in found if what.wants(agent, asleep=True)))
    rows = [found[agent] | {"participant_state": "left"} for agent in wanted]
    return Page(rows[: what.limit], more=len(rows) > what.limit)
