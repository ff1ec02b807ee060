"""Participants in the ledger: their sessions, who hosts which agent, and the topology.

A session is ``joining`` until a topology includes it, then ``member``. It ends as ``lost``, or goes through ``leaving``
to ``left``. Joins and graceful shutdowns take effect with the next topology, between two epochs.

Sessions that resume each other from one turn log form a lineage. `line` is its first session, or 0 for that session.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.ledger.adoptions import Adoptions
from coordinator.ledger.records import JOINING, LEAVING, LEFT, LOST, MEMBER, TopologyRecord
from coordinator.ledger.results import Result, no, yes
from coordinator.ledger.shards import assign_new
from protocol.channels.resumption import lineage_of
from protocol.limits import PARTICIPANTS_ENDED_MAX

if TYPE_CHECKING:
    from coordinator.ledger.commands import AdoptCommand, ForgetCommand, LeaveCommand, TopologyCommand
    from coordinator.ledger.records import LedgerState, ParticipantRecord
    from protocol.members import Member


class Participants:
    """All participants that the ledger remembers.

    Attributes:
        adoptions: Who takes which agent with the next rollback.
        live_count: Sessions that have not ended.
    """

    def __init__(self, state: LedgerState) -> None:
        self._state = state
        records = [record for _, record in sorted(state.participants.items())]
        self._by_session = {record.session: record.id for record in records}
        self._hosts = {agent: record.id for record in records if record.live for agent in record.agents}
        self.adoptions = Adoptions(state, self._hosts)
        self.live_count = sum(record.live for record in records)
        self._joining_count = sum(record.state == JOINING for record in records)
        members = {record.session for record in records if record.state == MEMBER}
        self._gone_count = sum(member.session not in members for member in state.topology.members)
        self._wanted: tuple[Member, ...] | None = None
        self._stale: bool | None = None

    # --- reading ------------------------------------------------------------------------------------------------------

    def all(self) -> tuple[ParticipantRecord, ...]:
        """Return all participant records, sorted by id."""
        return tuple(record for _, record in sorted(self._state.participants.items()))

    def listed(self) -> tuple[ParticipantRecord, ...]:
        """Return the records that no operator has hidden, sorted by id."""
        return tuple(record for record in self.all() if not record.forgotten)

    def by_session(self, session: int) -> ParticipantRecord | None:
        """The participant whose newest session this is."""
        participant = self._by_session.get(session)
        return None if participant is None else self._state.participants[participant]

    def live_session(self, session: int) -> ParticipantRecord | Result:
        """The participant that has this session, which has not ended; or the refusal."""
        record = self.by_session(session)
        if record is None:
            return no("ended" if session <= self._state.session else "unknown", f"no live session {session}")
        if not record.live:
            return no("ended", f"session {session} of {record.id} has ended: {record.cause or record.state}")
        return record

    def host_of(self, agent: str) -> str | None:
        """The live participant that hosts this agent."""
        return self._hosts.get(agent)

    def wanted_members(self) -> tuple[Member, ...]:
        """Members of the next topology: all who joined and stay, by id."""
        if self._wanted is None:
            self._wanted = tuple(record.member() for record in self.all() if record.state in (JOINING, MEMBER))
        return self._wanted

    @property
    def topology_is_stale(self) -> bool:
        """Joins, leaves or losses wait for the next topology."""
        if self._stale is None:
            # Check the counters first: comparing all members on each of ten thousand joins would be too slow.
            has_changes = self._joining_count > 0 or self._gone_count > 0
            self._stale = has_changes or self.wanted_members() != self._state.topology.members
        return self._stale

    def lost_members(self) -> tuple[Member, ...]:
        """Return the members that have failed and have not resumed from their turn log, sorted by id."""
        if not self._gone_count:
            return ()
        lost = []
        dismissed = frozenset(self._state.topology.dismissed)
        for member in self._state.topology.members:
            record = self._state.participants.get(member.id)
            if member.id not in dismissed and (
                record is None
                or not record.live
                or (record.session != member.session and (record.line or record.session) != lineage_of(member))
            ):
                lost.append(member)
        return tuple(lost)

    def may_resume(self, record: ParticipantRecord) -> bool:
        """Whether this is a lost member that needs no rollback if a process comes with its turn log."""
        state = self._state
        policy = self._state.policy_in_force
        member = next((member for member in state.topology.members if member.id == record.id), None)
        return (
            record.state == LOST
            and not record.damaged
            and not (state.leap is not None and state.leap.missed)
            and policy.durability == "turn"
            and policy.recovery != "off"
            and state.incarnation_begun
            and not any(agent in state.adoptions or self.host_of(agent) is not None for agent in record.agents)
            and member is not None
            and lineage_of(member) == (record.line or record.session)
        )

    def of_lost_members(self, agents: tuple[str, ...], *, but: str) -> set[str]:
        """Return those of `agents` that belong to a lost member other than `but` that has not returned."""
        wanted = frozenset(agents)
        orphaned = set[str]()
        for member in self.lost_members():
            record = self._state.participants.get(member.id)
            if member.id != but and (record is None or not record.live):
                orphaned |= wanted.intersection(member.agents)
        return orphaned

    # --- commands -----------------------------------------------------------------------------------------------------

    def adopt(self, command: AdoptCommand) -> Result:
        """Plan who takes which agents with the next rollback."""
        record = self.live_session(command.session)
        return record if isinstance(record, dict) else self.adoptions.plan(record, command)

    def leave(self, command: LeaveCommand) -> Result:
        """End a session gracefully: with the next topology, or immediately if it is still joining."""
        record = self.live_session(command.session)
        if isinstance(record, dict):
            return record
        if record.state == JOINING:
            self.end_session(record, LEFT, "", command.at)
        else:
            self._gone_count += record.state == MEMBER
            record.state = LEAVING
            self.membership_changed()
        return yes(participant=record.id, state=record.state)

    def forget(self, command: ForgetCommand) -> Result:
        """Hide an ended participant from listings."""
        name = command.participant
        record = self._state.participants.get(name)
        if record is None or record.forgotten:
            return no("no-participant", f"there is no participant {name}")
        if record.live:
            return no("still-there", f"{name} is there, as session {record.session}")
        if any(member.id == name for member in self.lost_members()):
            return no("still-awaited", f"{name} is lost, and the cluster still waits for it")
        if any(part.participant == name for part in self._state.suspended):
            return no("still-awaited", f"{name} has left, and its agents still wait for a host")
        record.forgotten = True
        return yes(participant=name)

    def change_topology(self, command: TopologyCommand) -> Result:
        """Make the wanted members the current ones. No epoch may be open."""
        state = self._state
        if not state.incarnation_begun:
            return no("rollback-open", f"incarnation {state.incarnation} has not begun")
        if state.policy_in_force.recovery != "off" and self.lost_members():
            return no("members-lost", f"{self.lost_members()[0].id} is lost: recovery must finish first")
        if command.version != state.topology.version + 1:
            return no("topology-changed", f"the topology has version {state.topology.version}")
        if not self.topology_is_stale:
            return no("topology-unchanged", f"topology {state.topology.version} already has all expected members")
        self._join_without_a_rollback()
        assign_new(state, even=bool(command.even))
        self._forget_derived()
        members = self.wanted_members()
        leavers = [record for record in self.all() if record.state == LEAVING]
        for member in members:
            state.participants[member.id].state = MEMBER
        state.topology = TopologyRecord(version=command.version, members=members)
        self._joining_count = self._gone_count = 0
        for record in leavers:
            self.end_session(record, LEFT, "", command.at)
        self.membership_changed()
        return yes(version=command.version, members=len(members), left=[record.session for record in leavers])

    def _join_without_a_rollback(self) -> None:
        """Restart returning lost members with new id seeds, because no rollback will restore their agents."""
        for member in self.lost_members():
            record = self._state.participants.get(member.id)
            if record is not None and record.state == JOINING and record.fresh != record.session:
                record.begin_as_new(record.session)
                self._forget_derived()

    # --- changes caused by other commands -----------------------------------------------------------------------------

    def begin_session(self, record: ParticipantRecord) -> None:
        """Replace a participant's ended session with a new one."""
        known = self._state.participants.get(record.id)
        if known is not None:
            del self._by_session[known.session]
        self._state.participants[record.id] = record
        self._by_session[record.session] = record.id
        self.live_count += 1
        self._joining_count += record.state == JOINING

    def place(self, record: ParticipantRecord, agents: tuple[str, ...]) -> None:
        """Set the exact agents that a live participant hosts."""
        for agent in record.agents:
            self._hosts.pop(agent, None)
        record.agents = agents
        for agent in agents:
            self._hosts[agent] = record.id
        self.adoptions.drop("", agents)
        self.membership_changed()

    def end_session(self, record: ParticipantRecord, state: str, cause: str, at: int) -> None:
        """A session is over: `LOST` or `LEFT`."""
        assert state in (LOST, LEFT)
        self._joining_count -= record.state == JOINING
        self._gone_count += record.state == MEMBER
        record.lost_as_member = state == LOST and (record.lost_as_member or record.state != JOINING)
        record.state = state
        record.cause = cause
        record.ended_at = at
        for agent in record.agents:
            self._hosts.pop(agent, None)
        if state == LEFT and record.adopted and not record.hands_over:
            for other in self._state.participants.values():
                if other is not record and not set(record.adopted).isdisjoint(other.declared):
                    other.ended = self._state.epoch
        self.adoptions.drop(record.id, ())
        self.live_count -= 1
        self.membership_changed()
        ended = sorted((other.session, other.id) for other in self._state.participants.values() if not other.live)
        for session, name in ended[: max(0, len(ended) - PARTICIPANTS_ENDED_MAX)]:
            del self._state.participants[name]
            del self._by_session[session]

    def dismiss(self, record: ParticipantRecord, cause: str, at: int) -> None:
        """End the session of a participant without agents, as if it had left."""
        topology = self._state.topology
        if record.state != JOINING:
            topology.dismissed = (*topology.dismissed, record.id)
        self.end_session(record, LEFT, cause, at)

    def remove_members(self, records: list[ParticipantRecord], at: int) -> None:
        """End these members' sessions, and create a topology that differs only by their removal."""
        sessions = {record.session for record in records}
        for record in records:
            record.last_epoch = self._state.epoch
            self.end_session(record, LEFT, "", at)
        self._gone_count -= len(records)
        self._set_topology(tuple(member for member in self._state.topology.members if member.session not in sessions))

    def update_member(self, record: ParticipantRecord) -> None:
        """Create a topology that differs only in this member."""
        members = self._state.topology.members
        self._set_topology(tuple(record.member() if member.id == record.id else member for member in members))

    def _set_topology(self, members: tuple[Member, ...]) -> None:
        before = self._state.topology
        self._state.topology = TopologyRecord(version=before.version + 1, members=members, dismissed=before.dismissed)
        self.membership_changed()

    def all_become_members(self) -> tuple[Member, ...]:
        """Create a rollback's topology from all live participants. Their channels start from scratch."""
        state = self._state
        for participant in self.all():
            # A participant that was about to leave is needed again. It asks to leave again once it has its agents.
            if participant.state in (JOINING, LEAVING):
                participant.state = MEMBER
            participant.line = 0
            participant.streams = ()
            participant.resumed_from = 0
        self.membership_changed()
        members = self.wanted_members()
        state.topology = TopologyRecord(version=state.topology.version + 1, members=members)
        self._joining_count = self._gone_count = 0
        self.membership_changed()
        return members

    def membership_changed(self) -> None:
        """Record a change of liveness or placement, which invalidates any rollback prepared before it."""
        self._state.membership += 1
        self._forget_derived()

    def _forget_derived(self) -> None:
        self._wanted = None
        self._stale = None
