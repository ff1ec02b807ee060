"""Assigns shards (fixed groups of a kind's on-demand agents) when a kind is new, and after a rollback.

Each shard of a kind in use either belongs to one member or is suspended. `coordinator.ledger.handovers` moves shards
while the cluster runs.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil

import msgspec

from coordinator.ledger.records import JOINING, LEFT, MEMBER, LedgerState, ParticipantRecord
from protocol.limits import SHARD_STAYS_MAX
from protocol.shards import NO_SHARDS, SHARDS, EvenShares, Shards, Stay


def placed_shards(state: LedgerState) -> Shards:
    """The shards of the topology, and the suspended ones."""
    return Shards.union(member.shards for member in state.topology.members) | state.suspended_shards()


def _rounded_up_share(free: Shards, record: ParticipantRecord, hosts: Sequence[ParticipantRecord]) -> Shards:
    """The rule for commands without `even`, which stored journals contain. It can leave the last hosts with nothing."""
    return Shards.union(
        free.first(kind, ceil(SHARDS / sum(kind in host.hosts for host in hosts)) - record.shards.count(kind))
        for kind in free.kinds
        if kind in record.hosts
    )


def assign_new(state: LedgerState, *, even: bool) -> None:
    """Give the shards that nobody has to the members of the next topology. These shards hold no agents."""
    hosts = [
        record for _, record in sorted(state.participants.items()) if record.hosts and record.state in (JOINING, MEMBER)
    ]
    known = Shards.all_of(state.sharded)
    state.renewed |= known & _assign(state, hosts, even=even)


def reassign(state: LedgerState, *, even: bool) -> None:
    """Place all shards for a rollback. A live host keeps its own.

    Args:
        state: Has the topology from before the rollback, but the agents and suspended parts from after it.
        even: See `TopologyCommand.even`.
    """
    if not state.has_shards:
        return
    before = {member.id: member.shards for member in state.topology.members if member.shards}
    named = _named(state)
    for record in state.participants.values():
        kept = before.get(record.id, NO_SHARDS) & Shards.all_of(record.hosts if record.live else ())
        record.shards = kept.naming(named) if kept else kept
        record.cancel_release()
        record.reserved = msgspec.UNSET
    hosts = [record for _, record in sorted(state.participants.items()) if record.hosts and record.live]
    _assign(state, hosts, even=even)
    # Record former hosts even if the ending incarnation never ran: they may have had the shards in an earlier one.
    for name, shards in before.items():
        current = state.participants[name].shards if name in state.participants else NO_SHARDS
        record_former_host(state, name, shards - current, state.epoch)


def record_former_host(state: LedgerState, host: str, shards: Shards, epoch: int) -> None:
    """Record a former host of shards, whose agents may have run steps there after this epoch."""
    if not shards:
        return
    earlier = (
        msgspec.structs.replace(stay, shards=stay.shards - shards) if stay.host == host else stay
        for stay in state.shard_stays
    )
    stays = [*(stay for stay in earlier if stay.shards), Stay(host, epoch, shards.naming(()))]
    if len(stays) > SHARD_STAYS_MAX:
        # Merge the two oldest entries into one with an unknown host.
        first, second = stays[:2]
        stays[:2] = [Stay("", max(first.epoch, second.epoch), first.shards | second.shards)]
    state.shard_stays = tuple(stays)


def _assign(state: LedgerState, hosts: Sequence[ParticipantRecord], *, even: bool) -> Shards:
    """Spread the shards that neither these hosts nor suspended parts have, and return them."""
    wanted = Shards.all_of(kind for record in hosts for kind in record.hosts)
    free = wanted - Shards.union(record.shards for record in hosts) - state.suspended_shards()
    if free:
        state.sharded = tuple(sorted({*state.sharded, *free.kinds}))
        if state.retired_kinds:
            state.retired_kinds = tuple(kind for kind in state.retired_kinds if kind not in free.kinds)
        remaining = free.naming(_named(state))
        shares = EvenShares(hosts)
        for record in hosts:
            share = shares.top_up(record, remaining) if even else _rounded_up_share(remaining, record, hosts)
            record.shards |= share
            remaining -= share
    return free


def _named(state: LedgerState) -> set[str]:
    """Agents that are placed by name, or will be when their participant is back."""
    records = (record for record in state.participants.values() if record.state != LEFT and not record.forgotten)
    return {*state.suspended_agents(), *(agent for record in records for agent in (*record.declared, *record.agents))}
