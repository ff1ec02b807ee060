"""Assigns sessions, and decides whether a restarted participant resumes from its turn log.

* A process that registers again keeps its session. Another process with the same id must wait until that one ends.
* An agent list that is too long for one entry is announced in parts, before the registration.
* A lost participant that returns with its turn log resumes from it, unnoticed by the others. Without a log it waits
  for a rollback, or starts from scratch. If its code is incompatible with the log (`unfit`), it gets no session, and
  the cluster waits for compatible code. It waits likewise for the repair of an epoch on which the log builds.
* Meanwhile it still owns its agents. Another participant that declares them gets a session without them.

Stored fields used here:

* `line`: the first session of a lineage, a chain of sessions that resume from one turn log.
* `fresh`: the seed for the ids of an agent's first messages. It stays the same when work is redone, and changes when
  a new agent reuses an old name.
* `leap`: the numbers that a disaster recovery skipped, because the lost ledger may have used them.
* `stands_in`: set for a recovery worker, which another host runs on behalf of a lost participant.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from coordinator.ledger.commands import AnnounceCommand, RegisterCommand, RegisterStandbyCommand
from coordinator.ledger.records import JOINING, LOST, MEMBER, AnnouncedRecord, LedgerState, ParticipantRecord
from coordinator.ledger.results import Result, no, yes
from coordinator.ledger.shards import placed_shards
from protocol.channels.resumption import Resumption, describe_unfit, lineage_of
from protocol.limits import AGENTS_PER_PARTICIPANT_MAX, ANNOUNCED_MAX, PARTICIPANTS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable

    from coordinator.ledger.lineage import Lineage
    from coordinator.ledger.participants import Participants


class Registration:
    """Applies the announce and register commands."""

    def __init__(self, state: LedgerState, participants: Participants, lineage: Lineage) -> None:
        self._state = state
        self._participants = participants
        self._lineage = lineage

    def announce(self, command: AnnounceCommand) -> Result:
        """Keep a part of a long list of agents until its participant registers."""
        state = self._state
        known = state.announced.get(command.participant)
        if command.offset + len(command.agents) > AGENTS_PER_PARTICIPANT_MAX:
            return no("full", f"more than {AGENTS_PER_PARTICIPANT_MAX} agents on {command.participant}")
        if command.offset == 0:
            state.announcements += 1
            known = AnnouncedRecord(boot_id=command.boot_id, number=state.announcements)
            state.announced[command.participant] = known
            if len(state.announced) > ANNOUNCED_MAX:
                del state.announced[min(state.announced, key=lambda name: state.announced[name].number)]
        elif known is None or known.boot_id != command.boot_id or len(known.agents) != command.offset:
            return no("not-announced", f"no {command.offset} agents of {command.participant} are announced")
        known.agents = (*known.agents, *command.agents)
        return yes(announced=len(known.agents))

    def register(self, command: RegisterCommand) -> Result:
        """Give or refuse a session. With a session the participant gets the agents that it has announced."""
        if command.announced:
            announced = self._state.announced.get(command.participant)
            if announced is None or announced.boot_id != command.boot_id or len(announced.agents) != command.announced:
                return no("not-announced", f"{command.announced} agents of {command.participant} are not announced")
            command = msgspec.structs.replace(command, agents=(*announced.agents, *command.agents))
        known = self._state.participants.get(command.participant)
        refusal = self._refusal(known, command)
        if refusal is not None:
            return refusal
        if (leap := self._state.leap) is not None and self._shows_lost_changes(command):
            leap.missed = leap.missed or command.participant
        if (
            known is not None
            and command.unfit is not msgspec.UNSET
            and self._is_resumable_log(known, command.unfit.log)
        ):
            known.needs = "" if command.unfit.lacks_epoch else command.unfit.why
            return yes(unfit=describe_unfit(known.id, command.unfit))
        excluded = self._taken_by_others(command)
        if isinstance(excluded, dict):
            return excluded
        if isinstance(command, RegisterStandbyCommand) or command.shares:
            excluded |= self._participants.of_lost_members(command.agents, but=command.participant)
        excluded.update(self._state.suspended_agents())  # it gets them once it has loaded them
        resumed = known is not None and known.live
        if resumed:
            assert known is not None
            record = known
        elif self._participants.live_count >= PARTICIPANTS_MAX:
            return no("full", f"{PARTICIPANTS_MAX} participants are live, which is the limit")
        else:
            record = self._new_session(known, command)
            if record.state == MEMBER:
                assert known is not None
                # An agent that it handed over still belongs to its new host, even if that host is lost too.
                excluded |= set(command.agents) - set(known.agents)
        if resumed and record.state != JOINING:
            # A running participant does not recreate agents that it has handed over.
            excluded |= set(record.declared) - set(record.agents)
        record.address = command.address
        record.declared = tuple(sorted(set(command.agents)))
        record.kinds = tuple(sorted(set(command.kinds)))
        record.hosts = tuple(sorted({*(command.hosts or ()), *record.shards.kinds}))
        record.agent_versions = dict(sorted(command.agent_versions.items()))
        record.targets = None if command.targets is None else tuple(sorted(set(command.targets)))
        record.build = command.build
        record.shared_log = bool(command.shared_log)
        record.relays_input = command.relays_input
        record.stands_in = command.stands_in or ""
        own_agents = [agent for agent in record.declared if agent not in excluded]
        self._participants.place(record, tuple(sorted({*own_agents, *record.adopted})))
        self._state.announced.pop(command.participant, None)
        return yes(session=record.session, resumed=resumed)

    def _refusal(self, known: ParticipantRecord | None, command: RegisterCommand) -> Result | None:
        """Return a refusal if this process may not have a session."""
        if command.incarnation >= self._state.next_incarnation:
            return no(
                "fenced",
                f"{command.participant} has entered incarnation {command.incarnation}; this ledger knows only "
                f"{self._state.incarnation}: it is not the cluster's, or it lost its data",
            )
        if known is not None and known.boot_id == command.boot_id:
            if not known.live:
                return no("fenced", f"session {known.session} of {known.id} has ended: {known.cause or known.state}")
        elif command.session:
            return no("fenced", f"session {command.session} of {command.participant} has ended")
        elif known is not None and known.live:
            return no("id-taken", f"another process holds {known.id}, session {known.session}")
        durability = self._state.policy_in_force.durability
        if command.durability != durability:
            return no(
                "durability",
                f"{command.participant} was started with durability {command.durability!r}, the cluster's is "
                f"{durability!r}",
            )
        return None

    def _shows_lost_changes(self, command: RegisterCommand) -> bool:
        """Whether a process knows of an incarnation or a session that only the lost ledger had."""
        state = self._state
        assert state.leap is not None
        first, last = state.leap.sessions
        lines = () if command.resumes is None else (stream.line for stream in command.resumes.streams)
        # Once an epoch has committed after the recovery, a rollback would bring nothing back.
        knows_session = state.just_recovered and any(
            first <= session <= last for session in (command.wrote_as or 0, *lines)
        )
        return knows_session or command.incarnation > state.incarnation

    def _taken_by_others(self, command: RegisterCommand) -> set[str] | Result:
        """Return the declared agents that others legitimately host, or a refusal if one of them conflicts."""
        taken: set[str] = set()
        shards = placed_shards(self._state) if self._state.sharded else ()
        for agent in command.agents:
            if agent in shards:
                why = (
                    f"{agent} may exist already, since its kind begins on demand: do not declare it, send it a message"
                )
                return no("on-demand", why, agent=agent)
            host = self._participants.host_of(agent)
            if host is None or host == command.participant:
                continue
            other = self._state.participants[host]
            if not (agent in other.adopted or other.stands_in or command.stands_in or command.shares):
                return no("agent-taken", f"{agent} is hosted by {host}", agent=agent, host=host)
            taken.add(agent)
        return taken

    def _new_session(self, known: ParticipantRecord | None, command: RegisterCommand) -> ParticipantRecord:
        """Begin a session; `known` is the record of the participant's last one, which has ended."""
        resumption = self._resumption(known, command)
        session = self._state.session + 1
        record = ParticipantRecord(
            id=command.participant,
            session=session,
            boot_id=command.boot_id,
            state=JOINING,
            registered_at=command.at,
            before="" if known is None else known.cause,
            fresh=self._next_id_seed(known, session),
            ended=None if known is None or not self._rollback_decides(known) else known.ended,
        )
        record.cordoned = command.cordoned if known is None else known.cordoned
        if resumption is not None:
            assert known is not None
            # It is a member as before. No topology has the new session yet; the next one has it.
            record.state = MEMBER
            record.line = resumption.line
            record.streams = resumption.streams
            record.resumed_from = resumption.session
            record.resumed = known.resumed
            record.shards = known.shards
            record.fresh = known.fresh
        elif known is not None and self._never_began(known, command):
            self._state.topology.dismissed = (*self._state.topology.dismissed, known.id)
        if known is None:
            record.set_id_seed(self._lineage.all_freed_names().intersection(command.agents), session)
        elif record.fresh == known.fresh:
            record.fresh_of = dict(known.fresh_of)
            record.lost_as_member = known.lost_as_member
        if known is not None and known.state == LOST:
            record.adopted = self._regained_agents(known, command)
        self._state.session = session
        self._participants.begin_session(record)
        return record

    def _regained_agents(self, known: ParticipantRecord, command: RegisterCommand) -> tuple[str, ...]:
        """Agents that a lost member had adopted and gets back, because nobody else hosts them or is going to."""
        member = next((member for member in self._state.topology.members if member.id == known.id), None)
        if member is None or self._state.policy_in_force.recovery == "off":
            return ()  # a rollback took place without it, or none will restore them
        return tuple(
            agent
            for agent in known.adopted
            if agent in member.agents
            and (command.stands_in or agent.partition("/")[0] in command.kinds)
            and self._participants.host_of(agent) is None
            and agent not in self._state.adoptions
        )

    def _resumption(self, known: ParticipantRecord | None, command: RegisterCommand) -> Resumption | None:
        """Where in its turn log a lost participant continues; None: it cannot."""
        resumption = command.resumes
        if (
            resumption is None
            or known is None
            or not self._is_resumable_log(known, resumption)
            or not _has_its_agents(known, resumption)
            or program_difference(known, command.agents, command.hosts or (), command.targets)
        ):
            return None
        return resumption

    def _is_resumable_log(self, known: ParticipantRecord, log: Resumption) -> bool:
        """Whether this is the log from which the lost member may resume."""
        return (
            self._participants.may_resume(known)
            and (log.incarnation, log.line) == (self._state.incarnation, known.line or known.session)
            and _is_the_last_log(known, log)
        )

    def _never_began(self, known: ParticipantRecord, command: RegisterCommand) -> bool:
        """Whether a lost member needs no rollback, having just joined without agents and never started its shared log.

        It cannot have accepted input either: that needs the log and the leader's confirmation (`InputGate.begin`).
        """
        state = self._state
        member = next((member for member in self._participants.lost_members() if member.id == known.id), None)
        latest_entries = (state.rollback, state.epochs.get(state.committed))
        return (
            known.shared_log
            and bool(command.shared_log)
            and state.policy_in_force.durability == "turn"
            and state.incarnation_begun
            and member is not None
            and (lineage_of(member), known.state, known.damaged) == (known.session, LOST, False)
            and not (member.agents or member.shards or known.agents or known.shards or known.resumed)
            and (command.resumes is None or command.resumes.line != known.session)
            and all(
                entry is None or known.id not in entry.members or entry.members[known.id].session != known.session
                for entry in latest_entries
            )
        )

    def _next_id_seed(self, known: ParticipantRecord | None, session: int) -> int:
        """Choose a new session's id seed: the previous one if its agents continue, else the session number."""
        if known is None:
            return 0
        comes_back = self._state.policy_in_force.recovery != "off" if known.state == LOST else known.hands_over
        # For a lost member, the next rollback decides which of its agents start from scratch.
        agents_ended = known.ended is not None and not self._rollback_decides(known)
        return known.fresh if comes_back and not agents_ended else session

    def _rollback_decides(self, known: ParticipantRecord) -> bool:
        """Whether it is a lost member, and a host that had adopted one of its agents has left gracefully."""
        return known.ended is not None and any(member.id == known.id for member in self._participants.lost_members())


def program_difference(
    known: ParticipantRecord, agents: Iterable[str], hosts: Iterable[str], targets: Iterable[str] | None
) -> str:
    """Describe a difference that prevents a program from resuming this session, or return ""."""
    if lacking := sorted({*known.shards.kinds}.difference(hosts)):
        return f"it had shards of the kind {lacking[0]}, which hosts= does not name now"
    if differing := sorted({*known.declared}.symmetric_difference(agents)):
        return f"it declared {'' if differing[0] in known.declared else 'no '}{differing[0]}, unlike this program"
    if (None if targets is None else tuple(sorted(set(targets)))) != known.targets:
        return "it had other targets"
    return ""


def _is_the_last_log(known: ParticipantRecord, resumption: Resumption) -> bool:
    """Whether a log belongs to the last session. It may name an earlier one, if the last session wrote nothing."""
    if known.shared_log:
        # It has one writer at a time, and no older copy.
        return (known.resumed_from or known.session) <= resumption.session <= known.session
    return resumption.session in (known.session, known.resumed_from)


def _has_its_agents(known: ParticipantRecord, resumption: Resumption) -> bool:
    """Whether a process has all agents that are placed on its participant, and no others."""
    logged = known.declared if resumption.agents is None else resumption.agents
    if resumption.resumed == known.resumed:
        return logged == known.agents
    return bool(resumption.loaded) and resumption.loaded == known.resumed and {*logged} <= {*known.agents}
