"""Decides whether a joining worker seems to have renamed a kind, whose agents would then start empty. No I/O.

Only a kind that is new to the cluster is suspect, so restarts and reverted deploys always pass. It counts as renamed if
its `renamed_from` names a kind of the cluster, or if the worker lacks a kind of each of its possible predecessors.

Workers often get a new id at each start, so the predecessors are found by the first of these rules that matches:

1. The worker with the same id.
2. Workers that share a kind with it, or whose state and message types it has under other kinds.
3. If no worker with agents is live: all workers.

Without a predecessor the worker is a new service. A refusal changes nothing in the ledger.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING

from protocol.control.catalogs import kind_structures

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from coordinator.ledger.records import LedgerState, ParticipantRecord
    from protocol.control.messages import Register


def suspected_rename(state: LedgerState, worker: Register) -> str:
    """Describe the rename that a registration seems to make, or return ""."""
    served = _kinds(worker.hosts, worker.agents)
    offered = served.union(worker.kinds)
    added = _unknown(state, offered.difference(worker.new_kinds or ()))
    if not added:
        return ""

    # Ids of both kinds would be valid, and a host cannot see whether another one has the agent under its old id.
    retired = state.retired_kinds or ()
    for kind in sorted(added & served):
        former = set((worker.renamed_from or {}).get(kind, ())).difference(retired)
        if existing := former - _unknown(state, former):
            return _describe(existing, {kind})

    removed = [kinds.difference(offered, retired) for kinds in _predecessors(state, worker, offered)]
    if removed and all(removed):
        return _describe(min(removed, key=len), added)
    return ""


def _describe(old: Collection[str], new: Collection[str]) -> str:
    return f"the new kind {', '.join(sorted(new))} seems to replace {', '.join(sorted(old))}"


def _unknown(state: LedgerState, kinds: Iterable[str]) -> set[str]:
    """Return those of `kinds` that no worker of the cluster has served."""
    unknown = set(kinds).difference(state.sharded)
    suspended = (_kinds(part.agents) for part in state.suspended)
    for known in chain(map(_served_by, state.participants.values()), suspended):
        if not unknown:
            break
        unknown -= known
    return unknown


def _predecessors(state: LedgerState, worker: Register, offered: frozenset[str]) -> list[frozenset[str]]:
    """Return the kinds of each program of which this worker may be a later version."""
    previous = state.participants.get(worker.participant)
    if previous is not None and (kinds := _served_by(previous)):
        return [kinds]

    programs = _current_programs(state)
    lookalikes = _lookalike_kinds(state, worker)
    similar = [kinds for kinds in programs if kinds & offered or kinds <= lookalikes]
    if similar or any(record.live and _served_by(record) for record in state.participants.values()):
        return similar
    return programs


def _current_programs(state: LedgerState) -> list[frozenset[str]]:
    """Return the distinct sets of kinds of the workers that are live, or whose agents nobody has taken over."""
    # The ledger drops the oldest records of ended workers, so a suspended part may have none.
    programs = {part.participant: _kinds(part.shards.kinds, part.agents) for part in state.suspended}
    holders = {*programs, *(member.id for member in state.topology.members)}
    for record in state.participants.values():
        if record.live or record.id in holders:
            programs[record.id] = _served_by(record)
    return sorted({kinds for kinds in programs.values() if kinds}, key=sorted)


def _lookalike_kinds(state: LedgerState, worker: Register) -> set[str]:
    """Return the cluster's kinds that have had the same state and message types as one of the worker's."""
    if worker.stateless:
        return set()  # The stages of a pipeline often handle the same message, and have no state to lose.
    structures = set(kind_structures(worker.catalog).values())
    return {
        kind
        for known in state.catalogs.values()
        for kind, structure in kind_structures(known.data).items()
        if kind in known.kinds and structure in structures
    }


def _served_by(record: ParticipantRecord) -> frozenset[str]:
    return _kinds(record.hosts, record.declared, record.agents)


def _kinds(*groups: Iterable[str]) -> frozenset[str]:
    """Return the kinds in groups of agent ids or kinds."""
    return frozenset(name.partition("/")[0] for name in chain(*groups))
