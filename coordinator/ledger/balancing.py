"""Records where shards should go: away from a *cordoned* host, or to the host for which they are *reserved*.

Both only change `protocol.shards.EvenShares`. The members learn of them with the next topology, and the ordinary
handover moves the shards. Operators call a cordoned host *drained*; in the code, that word is about channels and steps.

A cordon belongs to the participant's id. A reservation ends when the shard is resumed anywhere, with its host's
session, with a rollback, and when a cordon changes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import UNSET

from coordinator.ledger.records import MEMBER, LedgerState, ParticipantRecord
from coordinator.ledger.results import Result, no, yes
from protocol.shards import NO_SHARDS

if TYPE_CHECKING:
    from coordinator.ledger.commands import CordonCommand, ReserveCommand
    from coordinator.ledger.participants import Participants


def cordon(state: LedgerState, participants: Participants, command: CordonCommand) -> Result:
    """Set or lift a cordon."""
    record = state.participants.get(command.participant)
    if record is None or record.forgotten:
        return no("no-participant", f"there is no participant {command.participant}")
    if bool(record.cordoned) == command.cordoned:
        return yes(participant=record.id)
    if command.cordoned and record.live:
        others = (other for other in participants.all() if other.live and other is not record)
        hosted_elsewhere = {kind for other in others if _takes_agents(other) for kind in other.hosts}
        if kinds := set(record.hosts) - hosted_elsewhere:
            return no("last-host", f"no other participant can take the agents of kind {min(kinds)} from {record.id}")
    record.cordoned = command.cordoned or UNSET
    for other in state.participants.values():
        other.reserved = UNSET
    participants.membership_changed()
    return yes(participant=record.id)


def reserve(state: LedgerState, participants: Participants, command: ReserveCommand) -> Result:
    """Reserve shards for their next hosts, unless the placement has changed since they were chosen."""
    members = {member.session: member.id for member in state.topology.members}
    is_current = command.topology == state.topology.version and not participants.topology_is_stale
    if not is_current or any(session not in members for session, _ in command.reservations):
        return no("not-ready", "the hosts have changed since the moves were planned")
    for session, shards in command.reservations:
        record = state.participants[members[session]]
        record.reserved = (record.reserved or NO_SHARDS) | shards
    participants.membership_changed()
    return yes()


def movable_agents(state: LedgerState, record: ParticipantRecord) -> tuple[str, ...]:
    """The named agents of a participant that another member, which is not drained, declares or takes."""
    others = [other for other in state.participants.values() if other.state == MEMBER and other is not record]
    hosts = [other for other in others if _takes_agents(other)]
    declared = {agent for host in hosts for agent in host.declared}
    kinds = {kind for host in hosts for kind in host.kinds}
    return tuple(agent for agent in record.agents if agent in declared or agent.partition("/")[0] in kinds)


def _takes_agents(record: ParticipantRecord) -> bool:
    return not (record.cordoned or record.hands_over or record.stands_in)
