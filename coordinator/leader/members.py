"""Manages cluster membership: registration, failure detection, graceful shutdown and topology changes.

Rules:
    * The ledger assigns sessions. A process that reconnects with the same boot id resumes its session without a
      ledger entry, so that a leader change does not flood the log with ten thousand registrations.
    * A topology change waits for all open epochs, and no epoch starts while one is waiting. Neither starves the other.
    * A participant that registers is resent the topology and the state of recent epochs. Every repeated message is
      answered again.
    * An ended session never resumes. A process that still uses it is fenced.
    * A failed participant without agents is *dismissed*, which needs no rollback. If it delayed an epoch, that epoch
      starts before another such participant registers.
    * A member of another release keeps its session for as long as it tries to register. Nobody joins meanwhile.

A registration with `stands_in` comes from a recovery worker: another host acting for a lost participant, from its log.

A *gap* is a period whose steps may have run without a surviving record, as after a restore from a backup.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from coordinator.leader.placement import newest_versions
from coordinator.leader.probing import Prober, has_port
from coordinator.leader.renamed_kinds import RenameCheck
from coordinator.ledger import (
    AnnounceCommand,
    DismissCommand,
    LeaveCommand,
    MarkLostCommand,
    RegisterCommand,
    RegisterStandbyCommand,
    TopologyCommand,
)
from coordinator.ledger.catalogs import catalog_statuses
from coordinator.ledger.commands import agents_that_fit, command_bytes, sentence, word
from coordinator.ledger.records import JOINING
from coordinator.ledger.registration import program_difference
from protocol.channels.addresses import without_key
from protocol.channels.resumption import Resumption, UnfitLog
from protocol.control.catalogs import CatalogStatus
from protocol.control.gaps import NO_GAPS
from protocol.control.messages import (
    CatalogsChanged,
    Fenced,
    GapsChanged,
    Left,
    NewMember,
    Register,
    Registered,
    RegisterRefused,
    StreamBroken,
    TasksChanged,
    TopologyChanged,
)
from protocol.control.same_version import PROTOCOL_VERSION, other_version
from protocol.control.written import NOTHING_WRITTEN, Written
from protocol.errors import IllegalName
from protocol.ids import Instant, agent_id, check_name, participant_id
from protocol.limits import (
    ADDRESS_CHARS_MAX,
    AGENTS_PER_PARTICIPANT_MAX,
    BOOT_ID_CHARS_MAX,
    CATALOG_CHARS_MAX,
    COMMAND_BYTES_MAX,
    EPOCH_FIRST_NS,
    HEARTBEAT_NS,
    SUSPECT_NS,
    TOPOLOGY_ACCEPT_NS,
)
from protocol.snapshot.topology import check_targets

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from coordinator.leader.context import LeaderContext
    from coordinator.leader.effect_leases import EffectLeases
    from coordinator.leader.events import Disconnected, Probed, ProcessEnded
    from coordinator.leader.fitness import Fitness
    from coordinator.leader.leases import Lease
    from coordinator.leader.reachability import Reachability
    from coordinator.leader.recovery_workers import RecoveryWorkers
    from coordinator.ledger import ParticipantRecord, Result
    from coordinator.ledger.commands import WaitingNote
    from protocol.control.tasks import TaskControl

    Where = Callable[[str, Instant], tuple[int, tuple[WaitingNote, ...], int]]
    from coordinator.ledger.commands import Loss

_HEAD_BYTES = 256
"""The most that id, term and numbers add to the measured size of a command."""
_SILENT_NS = 4 * HEARTBEAT_NS
"""A process that has been silent this long may be dead."""


class Members:
    """Sessions and the topology. Part of `Leader`; active only while it leads.

    Args:
        context: State shared by the leader's components.
        where: Given a participant and the time, returns its newest open epoch (or 0), and the progress and count of
            that epoch's unreported members.
        settle_ns: A join or leave waits this long for others.
        effect_leases: Provides the lease rule that is sent at registration.
        recovery_workers: Knows which host may register for a lost participant.
        fitness: Knows which workers cannot commit or cannot be reached.
        reachability: Knows which participants cannot work with the members.
    """

    def __init__(
        self,
        context: LeaderContext,
        where: Where,
        settle_ns: int,
        effect_leases: EffectLeases,
        recovery_workers: RecoveryWorkers,
        fitness: Fitness,
        reachability: Reachability,
    ) -> None:
        self._fitness = fitness
        self._reachability = reachability
        self._recovery_workers = recovery_workers
        self._effect_leases = effect_leases
        self._context = context
        self._where = where
        self._settle_ns = settle_ns
        self._prober = Prober(context)
        self.renames = RenameCheck(context)
        self._tasks: dict[str, TaskControl] = {}
        self._gaps = NO_GAPS
        """The gaps (periods whose steps may be unrecorded) as last sent to the participants."""
        self._catalogs: tuple[CatalogStatus, ...] = ()
        """As last sent to the participants."""
        self._catalogs_membership = -1
        """The value of `LedgerState.membership` for which they were computed."""
        self._announced_version = 0
        """Version of the topology that this leader has sent to the members."""
        self._waiting: dict[int, tuple[Register, int]] = {}
        """Registrations that have not been proposed yet, by connection and in order of arrival. Each comes with the
        newest session of the cluster at its arrival."""
        self._proposed: dict[str, tuple[int, Register]] = {}
        """Participant -> connection and message, for registrations that are proposed."""
        self._before: dict[str, str] = {}
        """Participant -> boot id of its last process, before that registration."""
        self._written: dict[str, Written] = {}
        """Participant -> how far it has written its log, by its heartbeats. Stays valid across terms."""
        self._kinds: tuple[int, tuple[str, ...]] = 0, ()
        """A topology's version, and the kinds of agents that were known then."""
        self._settled_at: Instant | None = None
        """When the pending membership changes are batched into the next topology. None if there are none."""
        self._members: dict[str, int] = {}
        """Participant -> session in the newest topology seen, used to find the newcomers of the next one."""
        self._other_release: set[int] = set()
        """Sessions whose processes speak another protocol version."""
        self._epoch_first: tuple[int, Instant] = (0, Instant(0))
        """Participants without agents wait until this epoch has started, or until this instant."""

    def begin(self, now: Instant) -> None:
        """Start a term by loading the live participants from the ledger."""
        ledger = self._context.ledger
        self._proposed.clear()
        self._before.clear()
        self._settled_at = None
        self._gaps = ledger.state.gaps
        self._prober.clear()
        self._fitness.clear()
        self._reachability.clear()
        self._context.leases.begin(
            ((record.id, record.session) for record in ledger.participants.all() if record.live), now
        )
        for record in ledger.participants.all():
            if record.live:
                self._prober.attached(record.session, record.address, now)
        self._context.leases.topology_set(ledger.state.topology, (), now)
        self._members = {member.id: member.session for member in ledger.state.topology.members}
        self._announced_version = ledger.state.topology.version if ledger.state.incarnation_begun else 0

    def end(self) -> None:
        """Drop pending work after losing leadership."""
        self._waiting.clear()
        self._proposed.clear()
        self._before.clear()
        self._prober.clear()

    # --- registration -----------------------------------------------------------------------------------------------

    def register(self, connection: int, message: Register, now: Instant) -> None:
        """Validate a registration, and queue or reject it."""
        refusal = self._check(message)
        if refusal is not None and self._keeps_member_of_other_release(message, now):
            refusal = ("full", refusal[1])  # any final refusal would end it in the middle of its steps
        if refusal is None and not message.session and (other := self.other_release):
            refusal = ("full", f"participant {other} runs another release of Cleancut, and must be stopped first")
        if refusal is None and (self._context.leases.lease_of(connection) or connection in self._waiting):
            refusal = ("wrong-version", "this connection has registered already")
        if refusal is not None:
            self._refuse(connection, *refusal)
        else:
            self._waiting[connection] = message, self._context.ledger.state.session

    def _keeps_member_of_other_release(self, message: Register, now: Instant) -> bool:
        record = self._context.ledger.participants.by_session(message.session)
        lease = self._context.leases.lease(message.session)
        if message.protocol == PROTOCOL_VERSION or record is None or lease is None:
            return False
        if (record.id, record.boot_id) != (message.participant, message.boot_id):
            return False
        lease.heard(now)
        self._other_release.add(lease.session)
        return True

    @property
    def other_release(self) -> str:
        """The id of a live member that speaks another protocol version, or ""."""
        leases = map(self._context.leases.lease, self._other_release)
        return min((lease.participant for lease in leases if lease is not None), default="")

    def disconnected(self, event: Disconnected, now: Instant) -> None:
        """Drop a closed connection's queued registration, and probe whether its process has died."""
        self._waiting.pop(event.connection, None)
        session = self._context.leases.disconnected(event.connection, event.reason, now)
        if session is not None:
            self._prober.disconnected(session, now)

    def registered(self, participant: str, result: Result, now: Instant) -> Iterator[int]:
        """Handle the ledger's result for a registration. Yields the session if it was accepted and is connected."""
        connection, message = self._proposed.pop(participant)
        before = self._before.pop(participant)
        is_connected = self._context.leases.is_open(connection)
        if not result["ok"]:
            if is_connected:
                self._refuse(connection, *self._refusal(participant, result, now))
            return
        if "unfit" in result:
            if is_connected:
                self._context.send_to(connection, RegisterRefused(code="unfit", sentence=str(result["unfit"])))
                self._context.close(connection, "unfit")
            return
        session = int(result["session"])
        if is_connected:
            yield from self._attach(message, session, connection, now, before)
        else:
            self._context.leases.expect(participant, session, now)

    def _refusal(self, participant: str, result: Result, now: Instant) -> tuple[str, str]:
        """Return the ledger's refusal, made retryable (``full``) if the id's current holder may soon be gone."""
        leases = self._context.leases
        known = self._context.ledger.state.participants.get(participant)
        holder = None if known is None or result["code"] != "id-taken" else leases.lease(known.session)
        if holder is not None and known is not None and known.stands_in:
            return "full", f"{known.stands_in} is recovering {participant}, and has not handed its agents over yet"
        if holder is not None and (holder.connection is None or now - holder.heard_at > _SILENT_NS):
            return (
                "full",
                f"{result['sentence']}, and is silent: its lease of {leases.lease_ns / 1e9:g} s must end first",
            )
        return str(result["code"]), str(result["sentence"])

    def wrote(self, participant: str, written: Written) -> None:
        """Record how far a participant has written its log, so that a stale copy can be detected later."""
        if written.session:
            self._written[participant] = written

    def _known_written(self, participant: str) -> Written:
        state = self._context.ledger.state
        reported = self._written.get(participant, NOTHING_WRITTEN)
        if participant not in state.participants:
            return reported
        for epoch in sorted(state.epochs, reverse=True):
            member = state.epochs[epoch].members.get(participant)
            if member is not None and member.snapshot:
                return reported.plus(Written(session=member.session, epoch=epoch))
        return reported

    def take_waiting(self, now: Instant) -> Iterator[int]:
        """Process the queued registrations, and yield the sessions that were resumed."""
        context = self._context
        self.renames.keep_only(self._waiting)
        for connection, (message, newest_session) in list(self._waiting.items()):
            if message.participant in self._proposed:
                continue  # another process of this name is being registered: its outcome decides
            known = context.ledger.state.participants.get(message.participant)
            if message.stands_in and not self._is_assigned_recovery_worker(known, message):
                del self._waiting[connection]
                self._refuse(connection, "fenced", f"this process was not assigned to recover {message.participant}")
                continue
            if known is not None and known.has_handed_over and known.boot_id == message.boot_id:
                del self._waiting[connection]
                self._refuse(connection, "left", f"{known.id} has already shut down gracefully")  # it missed `Left`
                continue
            if (
                known is not None
                and _resumes(known, message)
                and message.incarnation <= context.ledger.state.incarnation
            ):
                del self._waiting[connection]
                yield from self._attach(message, known.session, connection, now)
                continue
            if known is not None and known.stands_in and known.session > newest_session and not message.session:
                # It describes its log as it was before this recovery worker took it. Accepting that would force a
                # rollback. The process checks that the log is still its own before it tries again.
                del self._waiting[connection]
                self.refuse_for_now(connection, f"{known.stands_in} has started to recover {known.id} meanwhile")
                continue
            is_start = not message.session and not message.stands_in
            rename = self.renames.refusal_reason(connection, message, now) if is_start else ""
            if rename is None:
                continue
            if rename:
                del self._waiting[connection]
                self._refuse(connection, "renamed-kind", rename)
                continue
            if known is not None and self._is_replaced(known, message, now):
                continue
            lacks_log = is_start and not self._has_current_log(message) and unfit_log(known, message) is None
            if known is not None and lacks_log and self._recovery_workers.will_begin_log(known, now):
                continue  # accepting it would force a rollback, which undoes the answers of all other members
            if known is not None and lacks_log and (new := self._log_to_begin(known, message)):
                del self._waiting[connection]
                why = f"the last process of {known.id} may have ended before it began its turn log"
                context.send_to(connection, RegisterRefused(code="full", sentence=why, new=new))
                context.close(connection, "full")
                continue
            self._replace_at_address(message, now)
            epoch, until = self._epoch_first
            if not message.agents and not message.hosts and context.ledger.state.epoch < epoch and now < until:
                continue
            if context.proposals.full:
                return
            refusal_reason = self._fitness.refusal_reason(message, now)
            if refusal_reason == "":
                joining = (other for _, other in self._proposed.values())
                refusal_reason = self._reachability.refusal_reason(message, joining, now)
            if refusal_reason is None:
                continue
            del self._waiting[connection]
            if refusal_reason:
                self.refuse_for_now(connection, refusal_reason)
                continue
            self._proposed[message.participant] = (connection, message)
            self._before[message.participant] = "" if known is None else known.boot_id
            self._propose_next_part(message, 0)

    def _has_current_log(self, message: Register) -> bool:
        """Whether a process offers a turn log that the last rollback has not made obsolete."""
        return message.resumes is not None and message.resumes.incarnation >= self._context.ledger.state.incarnation

    def _log_to_begin(self, known: ParticipantRecord, message: Register) -> NewMember | None:
        """Describe the lost member to its next process, unless its folder is known to have lost data."""
        if not message.may_begin_log or message.written.lacks(self._known_written(known.id)):
            return None
        return self._recovery_workers.log_to_begin(known)

    def _is_assigned_recovery_worker(self, known: ParticipantRecord | None, message: Register) -> bool:
        if known is not None and known.boot_id == message.boot_id:
            return known.stands_in == message.stands_in
        return known is not None and not known.live and self._recovery_workers.is_assigned(message)

    def epoch_first(self, now: Instant) -> None:
        """Let the next epoch start before another participant without agents registers."""
        self._epoch_first = (self._context.ledger.state.epoch + 1, Instant(now + EPOCH_FIRST_NS))

    def _is_standby(self, message: Register) -> bool:
        """Whether the registration declares an agent of another member that is lost, or about to be."""
        context = self._context
        participants = context.ledger.participants
        if context.ledger.policy.recovery == "off":
            return False
        hosts = {participants.host_of(agent) for agent in message.agents} - {message.participant}
        records = context.ledger.state.participants
        if any(host and context.proposals.busy("mark-lost", str(records[host].session)) for host in hosts):
            return True
        return bool(participants.of_lost_members(message.agents, but=message.participant))

    def _is_replaced(self, known: ParticipantRecord, message: Register, now: Instant) -> bool:
        """If a new process replaces a disconnected one, mark the old one lost and return True: the new one waits."""
        lease = self._context.leases.lease(known.session)
        if self._context.ledger.policy.recovery == "off" or not known.live or known.boot_id == message.boot_id:
            return False
        begun = self._context.ledger.state.incarnation_begun
        if lease is not None and known.stands_in and (message.resumes is not None or not begun):
            # It has taken its log back from the recovery worker, or ending that worker costs no extra rollback.
            self._mark_lost(lease, f"{known.id} itself is back", now)
            return True
        if lease is None or lease.disconnected_at is None:
            return False  # the old process is connected, or may still be looking for this leader: ``id-taken``
        reason = lease.disconnect_reason or "no reason given"
        cause = f"its connection closed ({reason}) and another process of its name has come"
        self._mark_lost(lease, cause, now)
        return True

    def _replace_at_address(self, message: Register, now: Instant) -> None:
        """A new process has the port of a disconnected one. That one has ended, although probes find its port open."""
        context = self._context
        if message.stands_in or not has_port(message.address) or context.ledger.policy.recovery == "off":
            return
        for lease in context.leases.all():
            if lease.connection is not None or not (lease.listens or context.in_database):
                continue
            record = context.ledger.state.participants.get(lease.participant)
            if record is None or record.boot_id == message.boot_id:
                continue
            if without_key(record.address) == without_key(message.address):
                self._mark_lost(
                    lease, f"disconnected, and another process listens at {without_key(record.address)}", now
                )

    def announced(self, participant: str, result: Result) -> None:
        """A part of a long list of agents is in the ledger: propose the next part."""
        connection, message = self._proposed[participant]
        if result["ok"]:
            self._propose_next_part(message, int(result["announced"]))
            return
        del self._proposed[participant], self._before[participant]
        if self._context.leases.is_open(connection):
            self._refuse(connection, str(result["code"]), str(result["sentence"]))

    def _propose_next_part(self, message: Register, offset: int) -> None:
        """Register, if what is left of the agents fits one entry; else announce as many as fit."""
        context = self._context
        agents = tuple(sorted(message.agents))
        rest = agents[offset:]
        command = _command(message, rest, announced=offset, standby=self._is_standby(message))
        unfit = unfit_log(context.ledger.state.participants.get(message.participant), message)
        # A process that cannot replay a shared log has not read its end, where a recovery worker may have written.
        has_read_all = command.resumes or (unfit and not message.shared_log)
        if has_read_all and message.written.lacks(self._known_written(message.participant)):
            command = msgspec.structs.replace(command, resumes=None)  # its turn log is an older copy
        elif unfit is not None and not (unfit.lacks_epoch and context.ledger.policy.fallback == "newest-good"):
            command = msgspec.structs.replace(command, unfit=unfit)
        if context.in_database and agents:
            command = msgspec.structs.replace(command, shares=True)
        former = context.ledger.state.participants.get(message.former_id)
        if former is not None and former.cordoned:
            command = msgspec.structs.replace(command, cordoned=True)
        if context.ledger.state.leap is not None:
            command = msgspec.structs.replace(command, wrote_as=message.written.session)
        command = _with_catalog(command, message.catalog)
        frame = msgspec.structs.replace(command, agents=())
        fit = agents_that_fit(rest, COMMAND_BYTES_MAX - _HEAD_BYTES - command_bytes(frame))
        if fit == len(rest):
            context.propose(("register", message.participant), command)
            return
        context.propose(
            ("announce", message.participant),
            AnnounceCommand(
                participant=message.participant,
                boot_id=message.boot_id,
                offset=offset,
                agents=rest[:fit],
            ),
        )

    def _check(self, message: Register) -> tuple[str, str] | None:
        """Validate a registration statically. Return the code and message of the error, or None."""
        cluster = self._context.ledger.state.cluster
        if message.protocol != PROTOCOL_VERSION:
            return "wrong-version", other_version(
                f"participant {message.participant[:64]!a}", message.protocol, "the coordinator"
            )
        if message.cluster != cluster:
            return "wrong-cluster", f"this is cluster {cluster}, not {ascii(message.cluster)[:80]}"
        origin = self._context.ledger.state.origin
        if (origin is not None and origin.dry_run) != message.dry_run:
            name = ascii(message.participant)[:80]
            if message.dry_run:
                return "dry-run", f"the store of {name} belongs to a fork in dry-run, but cluster {cluster} is not one"
            return (
                "dry-run",
                f"cluster {cluster} is a fork in dry-run, but {name} has another store: use the fork's store",
            )
        if len(message.agents) > AGENTS_PER_PARTICIPANT_MAX:
            return (
                "too-many",
                (
                    f"{len(message.agents)} agents exceed the limit of {AGENTS_PER_PARTICIPANT_MAX}: "
                    "use several participants, or hosts=[Kind]"
                ),
            )
        try:
            participant_id(message.participant)
            for agent in message.agents:
                agent_id(agent)
            for kind in (*message.agent_versions, *message.kinds):
                check_name("agent kind", kind)
            for target in message.targets or ():
                participant_id(target)
            check_targets(message.participant, message.targets)
        except IllegalName as error:
            return "bad-name", str(error)
        boot_id = message.boot_id
        if not (0 < len(boot_id) <= BOOT_ID_CHARS_MAX and boot_id.isascii() and boot_id.isprintable()):
            return "bad-name", f"boot id {ascii(boot_id)[:80]} is not 1 to {BOOT_ID_CHARS_MAX} printable characters"
        if len(message.address) > ADDRESS_CHARS_MAX or not message.address.isprintable():
            return "bad-name", f"address {ascii(message.address)[:80]} is too long or has unprintable characters"
        if len(set(message.agents)) != len(message.agents):
            return "bad-name", "an agent is named twice"
        try:
            # Round-trip the command with a dummy id, to catch invalid fields before they reach the log.
            command = msgspec.structs.replace(_command(message, message.agents), id=("check", 1), term=0)
            command = msgspec.convert(msgspec.to_builtins(command), RegisterCommand)
        except (msgspec.ValidationError, OverflowError) as error:
            return "bad-name", f"registration cannot be recorded: {error}"
        rest = command_bytes(msgspec.structs.replace(command, agents=()))
        if rest > COMMAND_BYTES_MAX // 2:
            return (
                "too-many",
                f"targets and agent kinds take {rest} bytes, over the limit of {COMMAND_BYTES_MAX // 2}: omit targets",
            )
        return None

    def _refuse(self, connection: int, code: str, text: str, leader: str = "") -> None:
        self._context.send_to(connection, RegisterRefused(code=code, sentence=sentence(text), leader=leader))
        self._context.close(connection, code)

    def refuse_for_now(self, connection: int, text: str) -> None:
        """Refuse a registration that may succeed in a moment."""
        self._refuse(connection, "full", text)

    def refuse_not_leader(self, connection: int, leader: str) -> None:
        """Refuse a registration, because this coordinator does not lead, and name the leader."""
        self._refuse(connection, "not-leader", "another coordinator leads", leader)

    def _attach(
        self, message: Register, session: int, connection: int, now: Instant, before: str = ""
    ) -> Iterator[int]:
        context = self._context
        participant = message.participant
        self.broadcast_catalogs()
        self.broadcast_tasks()
        replaced = context.leases.attach(participant, session, connection, now)
        if replaced is not None:
            context.close(replaced, "superseded by a new connection of this session")
        state = context.ledger.state
        record = context.ledger.participants.by_session(session)
        self._prober.attached(session, "" if record is None else record.address, now)
        self._fitness.attached(session, message, now)
        self._reachability.attached(session, message)
        context.send(
            session,
            Registered(
                term=context.term,
                session=session,
                incarnation=state.incarnation,
                lease_ns=context.leases.lease_ns,
                newest_epoch=state.epoch,
                aborted_through=state.ended_through,
                durability=context.ledger.policy.durability,
                line=0 if record is None else record.line,
                ancestry=context.ledger.lineage.ancestry,
                before=before,
                written=self._known_written(participant) if not message.session else NOTHING_WRITTEN,
                was_lost=record is not None and bool(record.before),
                triggers=context.ledger.policy.triggers,
                history=bool(context.ledger.policy.keep_history_ns),
                returns=record is not None and record.lost_as_member and not record.line,
                clearance=context.ledger.rules.clearance(),
                gaps=state.gaps,
                tasks=state.tasks or msgspec.UNSET,
                catalogs=self._catalogs,
                lease_rule=self._effect_leases.rule_for(session),
                brief_lease=context.in_database or msgspec.UNSET,
            ),
        )
        if self._members.get(participant) == session and context.ledger.state.incarnation_begun:
            self._send_topology([session])
        yield session

    def broadcast_catalogs(self) -> None:
        """Broadcast changed catalogs. This precedes a new worker's first topology, and so all of its messages."""
        context = self._context
        state = context.ledger.state
        if state.membership == self._catalogs_membership:
            return
        self._catalogs_membership = state.membership
        catalogs = catalog_statuses(state)
        if catalogs != self._catalogs:
            self._catalogs = catalogs
            for record in context.ledger.participants.all():
                if record.live:
                    message = CatalogsChanged(term=context.term, session=record.session, catalogs=catalogs)
                    context.send(record.session, message)

    def broadcast_tasks(self) -> None:
        """Send all participants the changes of the paused and cancelled tasks."""
        context = self._context
        before = self._tasks
        tasks = self._tasks = context.ledger.state.tasks
        if tasks is before:
            return
        changes = {token: tasks.get(token) for token in before | tasks if tasks.get(token) != before.get(token)}
        if not changes:
            return
        for record in context.ledger.participants.all():
            context.send(record.session, TasksChanged(term=context.term, session=record.session, changes=changes))

    def broadcast_gaps(self) -> None:
        """Notify all participants if a gap was opened or closed."""
        context = self._context
        gaps = self._context.ledger.state.gaps
        if gaps is not self._gaps:
            self._gaps = gaps
            for record in context.ledger.participants.all():
                context.send(record.session, GapsChanged(term=context.term, session=record.session, gaps=gaps))

    # --- leases and leaves ------------------------------------------------------------------------------------------

    def expire_leases(self, now: Instant) -> None:
        """Declare sessions lost if their lease is over, and newcomers if they do not accept the topology in time."""
        context = self._context
        lease_ns = context.leases.lease_ns
        suspect_ns = None if context.ledger.policy.recovery == "off" else min(SUSPECT_NS, lease_ns)
        for lease in context.leases.silent(now, suspect_ns):
            gone = f"disconnected ({lease.disconnect_reason or 'no reason given'})"
            is_connected = lease.connection is not None
            how = "silent" if is_connected else gone
            silent_ns = now - lease.heard_at
            cause = f"{how} for {silent_ns / 1e9:.1f} s; its lease is {lease_ns / 1e9:.1f} s"
            self._mark_lost(lease, cause, now, loss="silent" if is_connected else "")
        accept_ns = max(TOPOLOGY_ACCEPT_NS, lease_ns)
        if now - context.leases.topology_since > accept_ns:
            version = context.ledger.state.topology.version
            for session in context.leases.not_ready():
                newcomer = context.leases.lease(session)
                if newcomer is not None and newcomer.newcomer:
                    self._mark_lost(
                        newcomer,
                        f"did not accept topology {version} within {accept_ns / 1e9:.0f} s of joining",
                        now,
                    )

    def run_probes(self, now: Instant) -> None:
        """Probe the addresses of participants whose connection has closed, and evict workers that are unfit."""
        self._prober.start_due(now)
        unfit, cut_off = [*self._fitness.check(now)], [*self._reachability.check(now)]
        for lease, cause in unfit:
            self._mark_lost(lease, cause, now)
        for lease, cause in cut_off:
            self._mark_lost(lease, cause, now, loss="cut-off")

    def probed(self, event: Probed, now: Instant) -> None:
        """An address was probed: a participant that does not listen there any more is lost."""
        if event.request:
            self._fitness.answered(event, now)
            return
        lease = self._prober.answered(event, now)
        if lease is not None:
            gone = f"disconnected ({lease.disconnect_reason or 'no reason given'})"
            self._mark_lost(lease, f"{gone}, and nothing listens at {event.address} any more", now)

    def process_ended(self, event: ProcessEnded, now: Instant) -> None:
        """A session's process is certainly gone: the session is lost at once."""
        lease = self._context.leases.lease(event.session)
        if lease is not None:
            self._mark_lost(lease, event.cause, now)

    def leader_lapsed(self, silent: str, now: Instant) -> None:
        """The previous leader's database lease expired: end its sessions, and cancel the others' reconnect grace."""
        records = self._context.ledger.state.participants
        for lease in [lease for lease in self._context.leases.all() if not lease.has_registered]:
            lease.grace_ns = 0
            if silent in {lease.participant, records[lease.participant].stands_in}:
                self._mark_lost(lease, "its process was the leader, and has not renewed its lease in the database", now)

    def broken(self, message: StreamBroken, now: Instant) -> None:
        """A member reports that a peer has continued from a log that lacks something. The peer is lost."""
        record = self._context.ledger.state.participants.get(message.peer)
        peer = self._context.leases.lease(message.peer_session)
        if record is not None and peer is not None and record.session == message.peer_session:
            cause = f"its disk has lost what it had synced: {message.cause}"
            self._mark_lost(peer, cause, now, damaged=True)

    def _mark_lost(self, lease: Lease, cause: str, now: Instant, *, damaged: bool = False, loss: Loss = "") -> None:
        context = self._context
        if context.proposals.busy("mark-lost", str(lease.session)) or context.proposals.full:
            return  # `expire_leases` finds it again
        epoch, waiting, count = self._where(lease.participant, now)
        record = context.ledger.participants.by_session(lease.session)
        # A cluster without an identity may hold sessions from before an upgrade. Their input needs a rollback.
        sends_again = lease.has_registered or bool(context.ledger.state.identity)
        dismissed = sends_again and record is not None and record.agentless
        context.propose(
            ("mark-lost", str(lease.session)),
            (DismissCommand if dismissed else MarkLostCommand)(
                session=lease.session,
                cause=sentence(cause),
                damaged=damaged,
                loss=loss or msgspec.UNSET,
                epoch=epoch,
                waiting=waiting,
                waiting_count=count,
            ),
        )

    def leave(self, lease: Lease) -> None:
        """Handle a participant's request to shut down gracefully."""
        context = self._context
        record = context.ledger.participants.by_session(lease.session)
        if record is None or not record.live:
            self.fence(lease.session, "this session has ended")
        elif not context.proposals.busy("leave", str(lease.session)):
            context.propose(("leave", str(lease.session)), LeaveCommand(session=lease.session))

    def lost(self, session: int) -> None:
        """Fence a session that the ledger has marked as lost."""
        record = self._context.ledger.participants.by_session(session)
        self.fence(session, record.cause if record is not None else "this session has ended")

    def left(self, session: int) -> None:
        """Confirm a graceful shutdown that the ledger has recorded."""
        self._context.send(session, Left(term=self._context.term, session=session))
        self._context.leases.forget(session)
        self._prober.forget(session)

    def left_at_once(self, session: int) -> None:
        """A `LeaveCommand` was applied. A participant that was not a member yet has left with it."""
        record = self._context.ledger.participants.by_session(session)
        if record is None or not record.live:
            self.left(session)

    def fence(self, session: int, reason: str) -> None:
        """Notify a session that it has ended, and close its connection."""
        self._context.send(session, Fenced(term=self._context.term, session=session, reason=sentence(reason)))
        connection = self._context.leases.forget(session)
        self._prober.forget(session)
        if connection is not None:
            self._context.close(connection, "fenced")

    def fence_unregistered(self, connection: int, session: int) -> None:
        """Fence a process that uses a session that has ended, on a connection that is not registered for it."""
        self._context.send_to(
            connection, Fenced(term=self._context.term, session=session, reason=f"session {session} is not live here")
        )
        self._context.close(connection, "fenced")

    # --- topology ---------------------------------------------------------------------------------------------------

    def reconcile_topology(self, now: Instant) -> None:
        """Propose the wanted topology once changes have settled and no epoch is open."""
        context = self._context
        ledger = context.ledger
        if not ledger.state.incarnation_begun:
            return
        if self._announced_version != ledger.state.topology.version:
            self.topology_changed([], now)  # after a resume or a rollback, the new topology is the signal to start
        if not ledger.participants.topology_is_stale or (
            ledger.policy.recovery != "off" and ledger.participants.lost_members()
        ):
            self._settled_at = None
            return
        if self._settled_at is None:
            # If only sessions have changed, all members are back and there is nobody to wait for.
            wanted = [member.id for member in ledger.participants.wanted_members()]
            current = [member.id for member in ledger.state.topology.members]
            self._settled_at = now if wanted == current else Instant(now + self._settle_ns)
        if context.ledger.epochs.open() or context.proposals.busy("topology"):
            return
        if now >= self._settled_at:
            version = context.ledger.state.topology.version + 1
            context.propose(
                ("topology",), TopologyCommand(version=version, even=ledger.state.has_shards or msgspec.UNSET)
            )

    def topology_changed(self, left: list[int], now: Instant) -> None:
        """Announce a new topology to its members, and confirm the sessions that left."""
        context = self._context
        topology = context.ledger.state.topology
        sessions = {member.id: member.session for member in topology.members}
        newcomers = [session for name, session in sorted(sessions.items()) if self._members.get(name) != session]
        self._members = sessions
        self._announced_version = topology.version
        self._settled_at = None
        context.leases.topology_set(topology, newcomers, now)
        self._send_topology(sessions.values())
        for session in left:
            self.left(session)

    def _known_kinds(self) -> tuple[str, ...]:
        """Return all known agent kinds. Cached per topology, since every member is sent them."""
        state = self._context.ledger.state
        if self._kinds[0] != state.topology.version:
            kinds = set(state.sharded)
            for record in state.participants.values():
                kinds.update(record.kinds, (agent.partition("/")[0] for agent in record.agents))
            self._kinds = state.topology.version, tuple(sorted(kinds))
        return self._kinds[1]

    def _send_topology(self, sessions: Iterable[int]) -> None:
        context = self._context
        state = context.ledger.state
        message = TopologyChanged(
            term=context.term,
            session=0,
            incarnation=state.incarnation,
            version=state.topology.version,
            members=state.topology.members,
            kinds=self._known_kinds(),
            suspended=state.suspended_agents(),
            suspended_shards=state.suspended_shards(),
            renewed=state.renewed,
            state_versions=newest_versions(state.participants.values()),
        )
        for session in sessions:
            context.send(session, msgspec.structs.replace(message, session=session))

    @property
    def ready(self) -> bool:
        """Whether the topology allows an epoch. Called after every event, so it is cheap; `not_ready` explains."""
        ledger = self._context.ledger
        return (
            not ledger.participants.topology_is_stale
            and ledger.state.incarnation_begun
            and self._context.leases.all_ready
        )

    def not_ready(self) -> str:
        """Why no epoch can start now; "" if one can."""
        ledger = self._context.ledger
        if other := self.other_release:
            return f"{other} runs another release of Cleancut: stop all such participants"
        if not ledger.state.incarnation_begun:
            return f"incarnation {ledger.state.incarnation} has not begun"
        if not ledger.state.topology.members and not ledger.participants.topology_is_stale:
            return "no participant is a member"
        if ledger.policy.recovery != "off" and ledger.participants.lost_members():
            lost = _listed([member.id for member in ledger.participants.lost_members()])
            return f"{lost} lost: recovery must finish first"
        if ledger.participants.topology_is_stale:
            joining = [record.id for record in ledger.participants.all() if record.state == JOINING]
            return f"a change of topology waits{f': {_listed(joining)} join' if joining else ''}"
        if self._context.leases.all_ready:
            return ""
        missing = set(self._context.leases.not_ready())
        names = [name for name, session in sorted(self._members.items()) if session in missing]
        return f"topology {ledger.state.topology.version} is not accepted yet by {_listed(names)}"

    def next_instant(self, now: Instant) -> Iterator[Instant]:
        """Yield the instants at which this component needs a timer."""
        yield self._context.leases.next_check
        yield from self._prober.next_instant()
        if self._settled_at is not None and not self._context.ledger.epochs.open():
            yield self._settled_at


def _resumes(known: ParticipantRecord, message: Register) -> bool:
    """The registration changes nothing in the session, so the ledger need not decide."""
    return (
        known.live
        and known.boot_id == message.boot_id
        and known.address == message.address
        and (known.declared or known.agents) == tuple(sorted(message.agents))
        and known.kinds == tuple(sorted(set(message.kinds)))
        and known.hosts == tuple(sorted(set(message.hosts)))
        and known.targets == (None if message.targets is None else tuple(sorted(set(message.targets))))
        and known.agent_versions == message.agent_versions
        and known.build == word(message.build)
    )


def _command(
    message: Register, agents: tuple[str, ...], announced: int = 0, *, standby: bool = False
) -> RegisterCommand:
    return (RegisterStandbyCommand if standby else RegisterCommand)(
        participant=message.participant,
        boot_id=message.boot_id,
        address=message.address,
        agents=agents,
        announced=announced,
        agent_versions=message.agent_versions,
        targets=message.targets,
        build=word(message.build),
        session=message.session,
        incarnation=message.incarnation,
        kinds=message.kinds,
        hosts=message.hosts or msgspec.UNSET,
        durability="turn" if message.durability == "turn" else "epoch",
        resumes=_short(message.resumes),
        shared_log=message.shared_log or msgspec.UNSET,
        relays_input=message.relays_input or msgspec.UNSET,
        stands_in=message.stands_in or msgspec.UNSET,
        rules=message.rules or msgspec.UNSET,
    )


def _with_catalog(command: RegisterCommand, catalog: str) -> RegisterCommand:
    """Add a catalog, unless it leaves no room for even one agent. The limits rule that out for a usual registration."""
    smallest = msgspec.structs.replace(command, catalog=catalog, agents=command.agents[:1])
    if not 0 < len(catalog) <= CATALOG_CHARS_MAX or command_bytes(smallest) + _HEAD_BYTES >= COMMAND_BYTES_MAX:
        return command
    return msgspec.structs.replace(command, catalog=catalog)


def unfit_log(known: ParticipantRecord | None, message: Register) -> UnfitLog | None:
    """Return the process's turn log with the reason, if its code or configuration is incompatible with that log."""
    log = message.resumes
    why = ""
    if message.unfit is not None:
        log = message.unfit.log
        why = message.unfit.why
    elif known is not None and log is not None:
        why = program_difference(known, message.agents, message.hosts, message.targets)
    if log is None or not why:
        return None
    ends = Resumption(session=log.session, line=log.line, incarnation=log.incarnation)
    return UnfitLog(ends, sentence(why), lacks_epoch=message.unfit is not None and message.unfit.lacks_epoch)


def _short(resumption: Resumption | None) -> Resumption | None:
    """Return the resumption if it fits a ledger entry. With too many streams it is dropped, and a rollback follows."""
    if resumption is None or command_bytes(resumption) > COMMAND_BYTES_MAX // 4:
        return None
    return resumption


def _listed(names: list[str]) -> str:
    shown = ", ".join(names[:5])
    return shown if len(names) <= 5 else f"{shown} and {len(names) - 5} more"
