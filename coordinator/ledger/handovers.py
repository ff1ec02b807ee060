"""Handovers in the ledger: a participant shuts down gracefully, and its agents resume without a rollback.

1. The participant stops its agents. `suspend` marks it as leaving. From the next topology on, the other members hold
   back their messages to its agents.
2. An epoch of that topology commits. If no message was in flight to the participant, the same entry ends its session
   and records its agents as a suspended *part* (`protocol.epochs.suspension`). Otherwise a later epoch does.
3. A member loads some of these agents, and `resume` places them there.

Steps 2 and 3 change the topology in their own entries, while no epoch is open. So every epoch contains each agent
exactly once (invariant I40).

A member that stays hands over shards (groups of on-demand agents) in two epochs. After `release` the others hold back
their messages to these shards, so the first epoch drains the channels. The member then holds back its own messages,
and the second epoch suspends the shards.

A member that is lost before the second commit keeps its shards.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import UNSET

from coordinator.ledger.records import MEMBER, EpochRecord, LedgerState, ParticipantRecord
from coordinator.ledger.results import Result, no, yes
from coordinator.ledger.shards import record_former_host
from protocol.epochs.suspension import SuspendedPart
from protocol.limits import AGENTS_PER_PARTICIPANT_MAX
from protocol.shards import Shards, whole_kind

if TYPE_CHECKING:
    from collections.abc import Iterable

    from coordinator.ledger.commands import (
        BeginCommand,
        RebalanceCommand,
        ReleaseCommand,
        ReleaseNote,
        ResumeCommand,
        RetireKindCommand,
        RollbackCommand,
        SuspendCommand,
    )
    from coordinator.ledger.lineage import Lineage
    from coordinator.ledger.participants import Participants


def share_of(part: SuspendedPart, record: ParticipantRecord, *, adopt: bool) -> tuple[str, ...]:
    """The agents of a part that a participant declares. With `adopt`, also those whose kind it takes."""
    declared = frozenset(record.declared)
    kinds = frozenset(record.kinds if adopt else ())
    agents = tuple(agent for agent in part.agents if agent in declared or agent.partition("/")[0] in kinds)
    return agents[: max(0, AGENTS_PER_PARTICIPANT_MAX - len(record.agents))]


def undeclared(state: LedgerState, lineage: Lineage, agents: Iterable[str]) -> list[str]:
    """Those of these agents that have never had a host, and whose kind no participant declares or hosts on demand."""
    records = state.participants.values()
    kinds = {name.partition("/")[0] for record in records for name in (*record.declared, *record.hosts)}.union(
        state.sharded
    )
    wanted = {agent for agent in agents if agent.partition("/")[0] not in kinds}
    known = (holder.agents for group in (records, state.topology.members, state.suspended) for holder in group)
    return sorted(wanted.difference(*known, lineage.all_freed_names()))


def unhosted_kinds(state: LedgerState) -> set[str]:
    """The on-demand kinds whose shards are all suspended, and that no live participant hosts."""
    hosted = (record.hosts for record in state.participants.values() if record.live)
    placed = (member.shards.kinds for member in state.topology.members)
    return set(state.suspended_shards().kinds).difference(*hosted, *placed)


class Handovers:
    """Suspends and resumes agents."""

    def __init__(self, state: LedgerState, participants: Participants, lineage: Lineage) -> None:
        self._state = state
        self._participants = participants
        self._lineage = lineage

    def suspend(self, command: SuspendCommand) -> Result:
        """Mark a member as leaving."""
        record = self._member(command.session, command.incarnation)
        if isinstance(record, dict):
            return record
        record.hands_over = True
        record.holds_messages = command.holds_messages
        record.need_ledger = command.need_ledger
        # Without the list of agents that need this host's effect ledger, any of them could have steps in doubt
        # elsewhere. So all shards stay bound to this host.
        record.bound = Shards.all_of(record.hosts) if command.bound and command.need_ledger is None else command.bound
        record.cancel_release()  # cancel any release: its last epoch suspends all of its shards
        self._participants.membership_changed()
        return yes(participant=record.id)

    def rebalance(self, command: RebalanceCommand) -> Result:
        """Apply each release that is still valid. The result names its member, or has "" for one that is not."""
        results = [self.release(note, command.topology) for note in command.releases]
        return yes(participants=[result.get("participant", "") for result in results])

    def release(self, command: ReleaseCommand | ReleaseNote, topology: int) -> Result:
        """Mark shards of a member as stopped."""
        state = self._state
        record = self._member(command.session, state.incarnation)
        if isinstance(record, dict):
            return record
        if topology != state.topology.version or record.hands_over or record.releasing:
            return no("topology-changed", f"{record.id} has a different topology now, or a change is pending")
        if command.shards - record.shards:
            return no("foreign", f"{record.id} can release only shards that it has")
        record.releasing = record.shards & command.shards
        record.need_ledger = None if command.shared_ledger else ()
        self._participants.membership_changed()
        return yes(participant=record.id)

    def _advance_release(self, record: ParticipantRecord, epoch: EpochRecord) -> None:
        state = self._state
        if record.drained:
            state.session += 1  # borrow an unused session number as the part's key
            part = SuspendedPart(
                participant=record.id,
                session=record.session,
                epoch=epoch.epoch,
                started_at=epoch.started_at,
                snapshot=epoch.members[record.id].snapshot,
                agents=(),
                need_ledger=record.need_ledger,
                shards=record.releasing,
                release=state.session,
                emptied=not (record.shards - record.releasing) or UNSET,
            )
            self._add_part(part, epoch)
            record.shards -= record.releasing
            record.cancel_release()
        else:
            record.drained = True
        self._participants.update_member(record)

    def _add_part(self, part: SuspendedPart, epoch: EpochRecord) -> None:
        epoch.suspends = True
        self._state.suspended = (*self._state.suspended, part)
        record_former_host(self._state, part.participant, part.shards, epoch.epoch - 1)

    def committed(self, epoch: EpochRecord) -> list[int]:
        """Advance handovers after a commit, and return the sessions that have now left."""
        left = []
        for member in self._state.topology.members:
            record = self._participants.by_session(member.session)
            if record is None or record.state != MEMBER:
                continue
            if member.releasing and record.releasing:
                self._advance_release(record, epoch)
            if not member.leaving or epoch.members[member.id].in_flight:
                continue
            left.append(record)
            if member.agents or member.shards or record.holds_messages:
                part = SuspendedPart(
                    participant=member.id,
                    session=member.session,
                    epoch=epoch.epoch,
                    started_at=epoch.started_at,
                    snapshot=epoch.members[member.id].snapshot,
                    agents=member.agents,
                    fresh=member.fresh,
                    fresh_of=member.fresh_of,
                    need_ledger=record.need_ledger,
                    shards=member.shards,
                    bound=record.bound,
                )
                self._add_part(part, epoch)
        if left:
            self._participants.remove_members(left, epoch.ended_at)
        return [record.session for record in left]

    def resume(self, command: ResumeCommand) -> Result:
        """Place suspended agents on the member that has loaded them. No epoch may be open."""
        state = self._state
        record = self._member(command.session, command.incarnation)
        if isinstance(record, dict):
            return record
        part = next((candidate for candidate in state.suspended if candidate.key == command.part), None)
        if part is None or len(part.agents) != command.suspended or command.shards - part.shards or record.hands_over:
            return no("membership-changed", f"other agents are suspended by now, or {record.id} is leaving")
        agents = share_of(part, record, adopt=command.adopt)
        rest = (other if other is not part else part.without(agents, command.shards) for other in state.suspended)
        state.suspended = tuple(other for other in rest if other is not None)
        _keep_id_seeds(part, record, agents)
        record.adopted = tuple(sorted({*record.adopted, *{*agents}.difference(record.declared)}))
        record.resumed = command.ticket
        state.epochs[part.epoch].resumed_after = state.epoch
        record.shards |= part.shards & command.shards
        for host in state.participants.values():
            if host.reserved:
                host.reserved = (host.reserved - command.shards) or UNSET
        self._participants.place(record, tuple(sorted((*record.agents, *agents))))
        self._participants.update_member(record)
        if record.id != part.participant:
            state.moved.update(dict.fromkeys(agents, state.epoch))
        return yes(participant=record.id, agents=len(agents), former=part.participant)

    def begin(self, command: BeginCommand) -> Result:
        """Place new agents on the member that has made them. No epoch may be open."""
        record = self._member(command.session, command.incarnation)
        agents = command.agents
        if isinstance(record, dict):
            return record
        if record.hands_over or undeclared(self._state, self._lineage, agents) != sorted(agents):
            return no("membership-changed", f"these agents have a host by now, or {record.id} is leaving")
        record.set_id_seed(agents, 0)
        record.adopted = tuple(sorted((*record.adopted, *agents)))
        record.resumed = command.ticket
        self._participants.place(record, tuple(sorted((*record.agents, *agents))))
        self._participants.update_member(record)
        return yes(participant=record.id, agents=len(agents), former="")

    def retire_kind(self, command: RetireKindCommand) -> Result:
        """Drop the shards of a kind without a host, so that its agents can be declared. No epoch may be open."""
        state = self._state
        kind = command.agent_kind
        holders = {part.key for part in state.suspended if kind in part.shards.kinds}
        if not state.incarnation_begun:
            return no("rollback-open", f"incarnation {state.incarnation} has not begun")
        if kind not in unhosted_kinds(state) or holders != set(command.parts):
            return no("membership-changed", f"the shards of {kind} have a host, or have moved since they were read")
        shards = Shards.all_of((kind,))
        rest = (part.without((), shards) if part.key in holders else part for part in state.suspended)
        state.suspended = tuple(part for part in rest if part is not None)
        state.retired_kinds = (*(state.retired_kinds or ()), kind)
        self._participants.membership_changed()
        return yes()

    def _member(self, session: int, incarnation: int) -> ParticipantRecord | Result:
        state = self._state
        record = self._participants.live_session(session)
        if isinstance(record, dict):
            return record
        if incarnation != state.incarnation or not state.incarnation_begun:
            return no("incarnation-changed", f"the cluster is in incarnation {state.incarnation}")
        if record.state != MEMBER or all(member.session != session for member in state.topology.members):
            return no("topology-stale", f"{record.id} is not a member of topology {state.topology.version}")
        return record

    # --- rollbacks ----------------------------------------------------------------------------------------------------

    def surviving(self, epoch: int) -> tuple[SuspendedPart, ...]:
        """Return the parts that stay suspended in a rollback to `epoch`, and so need no host."""
        record = self._state.epochs.get(epoch)
        state = self._state
        if record is None or not state.suspended:
            return ()
        counts_until = {state.incarnation: epoch, **dict(self._lineage.ancestry.through)}
        if epoch > counts_until.get(record.incarnation, 0):
            return ()
        return tuple(part for part in state.suspended if part.epoch <= epoch)

    def roll_back(self, command: RollbackCommand) -> None:
        """Update the suspended parts for a rollback. Call after placing the agents, before the incarnation changes."""
        state = self._state
        participants = self._participants
        # Messages in a part have the old names, so renames need all agents.
        surviving = {part.key for part in (() if command.renames else self.surviving(command.epoch))}
        kept = []
        for part in state.suspended:
            placed: dict[str, list[str]] = {}
            for agent in part.agents:
                if (host := participants.host_of(agent)) is not None:
                    placed.setdefault(host, []).append(agent)
            for host, agents in placed.items():
                _keep_id_seeds(part, state.participants[host], tuple(agents))
            removed = {*command.dropped}.union(*placed.values())
            given_up = Shards.all_of(kind for kind in part.shards.kinds if whole_kind(kind) in command.dropped)
            rest = part.without(removed, given_up) if part.agents or part.shards else part
            if rest is not None and part.key in surviving:
                kept.append(rest)
        state.suspended = tuple(kept)
        state.moved.update(
            {new: max(state.moved[old], state.moved.get(new, 0)) for old, new in command.renames if old in state.moved}
        )
        for record in participants.all():
            if record.live:
                # Its agents run again. It asks to leave once more when it has stopped them.
                record.hands_over = False
                record.resumed = ""


def _keep_id_seeds(part: SuspendedPart, record: ParticipantRecord, agents: tuple[str, ...]) -> None:
    """Carry over the agents' id seeds, so that their first messages keep their ids if a rollback restarts them."""
    own = dict(part.fresh_of)
    by_number: dict[int, list[str]] = {}
    for agent in agents:
        by_number.setdefault(own.get(agent, part.fresh), []).append(agent)
    for number, named in by_number.items():
        record.set_id_seed(named, number)
