"""The replicated state machine of the coordinators.

Every replica applies the same commands in the same order, and every one of them gets the same state and gives the same
results. Therefore `apply`:

* never raises, whatever it is given: pysyncobj would run a raising entry again forever, on some replicas only.
  Malformed input gives an error result and changes nothing;
* is all or nothing: each command is checked to its end before its first change;
* reads no clock and no randomness and never iterates in hash or insertion order;
* answers a command that was applied before with its recorded result.

Applying an entry only changes state. The leader's state machine performs all resulting actions.

`Ledger` dispatches each command to a component (`participants`, `registration`, `epochs`, `savepoints`, `handovers`,
`rollbacks`, `keys`, `rules`). They all modify the same `LedgerState`.

Results are JSON objects: ``{"ok": true, ...}`` or ``{"ok": false, "code": ..., "sentence": ...}``. Codes:

======================  ===============================================================================================
``malformed``           not a command (also: too large, not ASCII, unknown kind, field out of range)
``unsupported-version`` the command is of a later build
``stale-id``            this id was answered and forgotten
``stale-term``          the proposer does not lead (any more)
``id-taken``            another process holds the participant's live session
``agent-taken``         a live participant hosts that agent
``fenced``              the session has ended, or the participant is of an incarnation that this ledger does not know
``durability``          a participant's durability differs from the cluster's, or it cannot be changed because
                        participants are live
``full``                the limit on live participants, agents per participant or savepoints is reached
``not-announced``       earlier parts of the agent list are missing: announce it again from the start
``unknown``             no such session, epoch or savepoint
``ended``               the session or epoch has ended already
``epoch-open``          open epochs forbid it; ``epoch`` names the oldest
``topology-changed``    the proposal was made for another topology version
``topology-stale``      joins, leaves or losses wait for the next topology
``members-lost``        a member is lost: the next topology has to wait for a rollback
``rollback-open``       the incarnation has not begun: its rollback is running, or has failed
``incarnation-changed`` another rollback has begun
``membership-changed``  who is live, or who hosts what, has changed since a rollback was prepared
``sealed-open``         a sealed epoch is to be committed before a rollback
``epoch-committed``     an epoch was committed after the rollback was prepared, and would be given up
``not-committed``       a rollback or a savepoint needs a committed epoch, and this one is not
``still-kept``          an epoch that was to be retired is now needed
``not-new``             the cluster has already been used, so it cannot become a fork or get an identity
``name-taken``          the savepoint of that name is another epoch; ``epoch`` says which
``topology-unchanged``  the current topology is the wanted one
``no-members``          nobody is a member
``incomplete``          reports are missing
``sealed``              the epoch is sealed and not to be aborted, or was sealed with another manifest
``not-sealed``          only a sealed epoch can be committed or abandoned
``earlier-open``        epochs are sealed and committed in order; ``epoch`` names the one that comes first
``chain-moved``         `previous` is not the manifest of the epoch sealed before
``no-participant``      the participant that is to be forgotten is not listed; ``still-there``: it is live;
                        ``still-awaited``: it is a lost member
``no-key``              no access token has this name; ``key-taken``: its tokens have other rights; ``revoked``;
                        ``too-many-keys``
``no-rule``             no rule has this name; ``holds-nothing``: it only alerts; ``still-hosted``; ``too-many``
``task-cancelled``      a cancelled task cannot be paused or resumed
``no-limit``            no step has used a limit of this name
``last-host``           no other participant can take the shards of the one that is to be drained
``not-ready``           the hosts have changed since a rebalancing was planned
``foreign``             the session has no part in this rollback
======================  ===============================================================================================
"""

from __future__ import annotations

import codecs
import json
from typing import Final, assert_never

import msgspec
from blake3 import blake3

from coordinator.ledger.balancing import cordon, reserve
from coordinator.ledger.catalogs import register_catalog
from coordinator.ledger.commands import (
    COMMAND_VERSION,
    VERSIONS,
    AbortCommand,
    AdoptCommand,
    AnnounceCommand,
    BeginCommand,
    ChangeLimitCommand,
    CloseGapCommand,
    Command,
    CommitCommand,
    ConfigureCommand,
    ControlTaskCommand,
    ControlTasksCommand,
    CordonCommand,
    DefineLimitCommand,
    DismissCommand,
    FenceCommand,
    ForgetCommand,
    ForgetRuleCommand,
    ForsakeCommand,
    FoundCommand,
    GrantCommand,
    IdentifyCommand,
    LeadCommand,
    LeaveCommand,
    MarkLostCommand,
    OverruleCommand,
    PinCommand,
    ReadmitCommand,
    RebalanceCommand,
    RecordUsageCommand,
    RegisterCommand,
    ReleaseCommand,
    ReportsCommand,
    ReserveCommand,
    RestoredCommand,
    ResumeCommand,
    RetainCommand,
    RetireCommand,
    RetireKindCommand,
    RevokeCommand,
    RollbackCommand,
    RollbackFailedCommand,
    SealCommand,
    StartCommand,
    SuspendCommand,
    TaskEndedCommand,
    TasksEndedCommand,
    TopologyCommand,
    UnpinCommand,
    VerdictCommand,
    to_ascii_json,
    version_of,
)
from coordinator.ledger.epochs import Epochs
from coordinator.ledger.handovers import Handovers
from coordinator.ledger.keys import Keys
from coordinator.ledger.limits import change_limit, define_limit, record_usage
from coordinator.ledger.lineage import Lineage
from coordinator.ledger.participants import Participants
from coordinator.ledger.records import (
    COMMITTED,
    FORMATS,
    LEDGER_FORMAT,
    LOST,
    ClientRecord,
    EpochRecord,
    LedgerState,
    OriginRecord,
)
from coordinator.ledger.registration import Registration
from coordinator.ledger.results import Result, no, yes
from coordinator.ledger.retirement import Retirement
from coordinator.ledger.rollbacks import Rollbacks
from coordinator.ledger.rules import Rules
from coordinator.ledger.savepoints import Savepoints
from coordinator.ledger.tasks import control_task, end_task, expire_tasks, reopen_tasks
from coordinator.policy import PolicySettings
from protocol.errors import RecoveryError
from protocol.limits import CLIENTS_REMEMBERED_MAX, COMMAND_BYTES_MAX, LEDGER_RESULTS_REMEMBERED_MAX


class _Head(msgspec.Struct):
    """Enough of a command to say what is wrong with it."""

    kind: str
    v: int = COMMAND_VERSION


class _Dump(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A snapshot of the ledger."""

    state: LedgerState
    clients: list[tuple[str, ClientRecord]]
    """Least recently used first."""


_commands: Final[msgspec.json.Decoder[Command]] = msgspec.json.Decoder(Command)
_heads: Final = msgspec.json.Decoder(_Head)
_JSON_ESCAPES: Final = "cleancut.json-escapes"


def _escape(error: UnicodeError) -> tuple[str, int]:
    """Escape non-ASCII characters. In JSON they occur only inside strings, where an escape is equivalent."""
    assert isinstance(error, UnicodeEncodeError)
    return json.dumps(error.object[error.start : error.end])[1:-1], error.end


# The codec finds these characters several times as fast as a regular expression does.
codecs.register_error(_JSON_ESCAPES, _escape)


class Ledger:
    """One replica of the ledger.

    Only `apply` and `load` may modify it. `load` replaces the state and all components.

    Attributes:
        state: All records.
        participants: Sessions, hosts of agents, the next topology.
        epochs: Open ones and the history.
        savepoints: The names of epochs.
        rollbacks: The running rollback and earlier ones.
        lineage: The epochs and rollbacks that the running incarnation comes from.
    """

    state: LedgerState
    participants: Participants
    epochs: Epochs
    savepoints: Savepoints
    rollbacks: Rollbacks
    lineage: Lineage

    def __init__(self, cluster: str) -> None:
        self._clients: dict[str, ClientRecord] = {}
        self._take(LedgerState(cluster=cluster))

    def _take(self, state: LedgerState) -> None:
        """Adopt a state, and rebuild the components and their indexes."""
        self.state = state
        self.lineage = Lineage(state)
        self.participants = Participants(state)
        self._registration = Registration(state, self.participants, self.lineage)
        self.epochs = Epochs(state, self.participants)
        self.savepoints = Savepoints(state, self.epochs)
        self.keys = Keys(state)
        self.rules = Rules(state, self.savepoints)
        self.retirement = Retirement(state, self.epochs, self.lineage)
        self.handovers = Handovers(state, self.participants, self.lineage)
        self.rollbacks = Rollbacks(state, self.participants, self.epochs, self.lineage, self.handovers)

    @property
    def policy(self) -> PolicySettings:
        """The policy in force."""
        return self.state.policy_in_force

    # --- the log ----------------------------------------------------------------------------------------------------

    def apply(self, command_json: str) -> str:
        """Apply one entry of the log.

        Args:
            command_json: From `encode_command`, or anything else.

        Returns:
            The result as JSON. Equal on all replicas. Never raises.
        """
        command = _decode(command_json)
        if isinstance(command, dict):
            return to_ascii_json(command)
        client_name, number = command.id
        client = self._clients.get(client_name)
        if client is not None:
            recorded = client.results.get(number)
            if recorded is not None:
                return recorded
            if number <= client.floor:
                return to_ascii_json(
                    no("stale-id", f"command {number} of {client_name} was already applied, and its result has expired")
                )
        result = self._fenced(command) or self._execute(command)
        text = to_ascii_json(result)
        if not result["ok"] and result["code"] == "stale-term" and command.term < self.state.term:
            # Not recorded: terms only grow, so a retry is rejected too, and a deposed leader costs no memory. The
            # rejection of a future term is recorded, so that a retry cannot take effect once that term starts.
            return text
        self._remember(command, text)
        return text

    def _remember(self, command: Command, text: str) -> None:
        name, number = command.id
        client = self._clients.pop(name, None) or ClientRecord()
        self._clients[name] = client  # reinsert at the end, to keep LRU order
        client.results[number] = text
        floor = max(client.floor, min(command.done, number - 1))
        for answered in sorted(client.results):
            if answered > floor and len(client.results) <= LEDGER_RESULTS_REMEMBERED_MAX:
                break
            del client.results[answered]
            floor = max(floor, answered)
        client.floor = floor
        while len(self._clients) > CLIENTS_REMEMBERED_MAX:
            del self._clients[next(iter(self._clients))]

    def dump(self) -> str:
        """The whole state as canonical ASCII JSON; equal on replicas that applied the same log.

        This runs on the thread that sends Raft heartbeats, so it must be fast: the standard `json` module takes longer
        than an election timeout on megabytes. Only dictionaries that are not filled in order are sorted here. The
        others (members, timings, phases) are already ordered, and `load` preserves that.
        """
        state = msgspec.structs.replace(
            self.state,
            participants=dict(sorted(self.state.participants.items())),
            announced=dict(sorted(self.state.announced.items())),
            adoptions=dict(sorted(self.state.adoptions.items())),
            epochs=dict(sorted(self.state.epochs.items())),
            savepoints=dict(sorted(self.state.savepoints.items())),
            keys=dict(sorted(self.state.keys.items())),
            limits=dict(sorted(self.state.limits.items())),
            rules=dict(sorted(self.state.rules.items())),
            format=LEDGER_FORMAT,
        )
        clients = [
            (name, ClientRecord(floor=client.floor, results=dict(sorted(client.results.items()))))
            for name, client in self._clients.items()
        ]
        text = msgspec.json.encode(_Dump(state=state, clients=clients)).decode()
        return text if text.isascii() else text.encode("ascii", _JSON_ESCAPES).decode()

    def load(self, text: str) -> None:
        """Take the state of a `dump`.

        Raises:
            RecoveryError: Not a dump of this cluster's ledger that this build can read; nothing has changed.
        """
        try:
            dump = msgspec.json.decode(text, type=_Dump)
        except (msgspec.MsgspecError, UnicodeError, RecursionError, TypeError, ValueError) as error:
            raise RecoveryError(f"ledger snapshot of {len(text)} characters cannot be read: {error}") from None
        if dump.state.format not in FORMATS:
            known = ", ".join(map(str, FORMATS))
            raise RecoveryError(f"ledger snapshot has format {dump.state.format}; this build reads {known}")
        if dump.state.cluster != self.state.cluster:
            raise RecoveryError(f"ledger snapshot is of cluster {dump.state.cluster!r}, not {self.state.cluster!r}")
        self._clients = dict(dump.clients)
        self._take(dump.state)

    def digest(self) -> str:
        """Return the ``b3:`` hash of `dump`. It is equal on replicas that applied the same log (invariant I21)."""
        return f"b3:{blake3(self.dump().encode('ascii')).hexdigest()}"

    # --- commands ---------------------------------------------------------------------------------------------------

    def _fenced(self, command: Command) -> Result | None:
        """Refuse a command of a proposer that does not lead."""
        state = self.state
        if isinstance(command, LeadCommand):
            if command.term > state.term or (command.term == state.term and command.coordinator == state.leader):
                return None
        elif command.term == state.term and state.term > 0:
            return None
        return no(
            "stale-term",
            f"command of term {command.term}; {state.leader or 'nobody'} leads in term {state.term}",
            term=state.term,
        )

    def _execute(self, command: Command) -> Result:  # noqa: C901 - a flat match
        match command:
            case LeadCommand():
                return self._lead(command)
            case ConfigureCommand():
                return self._configure(command)
            case FoundCommand():
                return self._found(command)
            case IdentifyCommand():
                return self._identify(command)
            case AnnounceCommand():
                return self._registration.announce(command)
            case RegisterCommand():
                return self._register(command)
            case DismissCommand():
                return self._dismiss(command)
            case ForgetCommand():
                return self.participants.forget(command)
            case MarkLostCommand():
                return self._mark_lost(command)
            case LeaveCommand():
                return self.participants.leave(command)
            case SuspendCommand():
                return self.handovers.suspend(command)
            case ReleaseCommand():
                return self.handovers.release(command, command.topology)
            case RetireKindCommand():
                if self.epochs.open():
                    return no("epoch-open", "the suspended parts cannot change while an epoch is open")
                return self.handovers.retire_kind(command)
            case RebalanceCommand():
                return self.handovers.rebalance(command)
            case CordonCommand():
                return cordon(self.state, self.participants, command)
            case ReserveCommand():
                return reserve(self.state, self.participants, command)
            case BeginCommand():
                return self.epochs.refuse_while_open() or self.handovers.begin(command)
            case ResumeCommand():
                return self.epochs.refuse_while_open() or self.handovers.resume(command)
            case TopologyCommand():
                return self.epochs.refuse_while_open() or self.participants.change_topology(command)
            case StartCommand():
                return self.epochs.start(command)
            case ReportsCommand():
                return self.epochs.report(command)
            case AbortCommand():
                return self.epochs.abort(command)
            case ForsakeCommand():
                return self.epochs.abandon(command)
            case SealCommand():
                return self.epochs.seal(command)
            case CommitCommand():
                return self._commit(command)
            case AdoptCommand():
                return self.participants.adopt(command)
            case RollbackCommand():
                return self._roll_back(command)
            case FenceCommand():
                return self.rollbacks.fence(command)
            case RestoredCommand():
                return self.rollbacks.restored(command)
            case RollbackFailedCommand():
                return self.rollbacks.failed(command)
            case PinCommand():
                return self.savepoints.pin(command)
            case RetainCommand():
                return self.retirement.retain(command)
            case RetireCommand():
                return self.retirement.retire(command)
            case ReadmitCommand():
                return self.retirement.readmit(command)
            case UnpinCommand():
                return self.savepoints.unpin(command)
            case GrantCommand():
                return self.keys.grant(command)
            case RevokeCommand():
                return self.keys.revoke(command)
            case VerdictCommand():
                return self.rules.verdict(command)
            case OverruleCommand():
                return self.rules.overrule(command)
            case DefineLimitCommand():
                return define_limit(self.state, command)
            case RecordUsageCommand():
                return record_usage(self.state, command)
            case ChangeLimitCommand():
                return change_limit(self.state, command)
            case ForgetRuleCommand():
                return self.rules.forget(command)
            case ControlTaskCommand() | ControlTasksCommand():
                return control_task(self.state, command)
            case TaskEndedCommand() | TasksEndedCommand():
                return end_task(self.state, command)
            case CloseGapCommand():
                self.state.gaps = self.state.gaps.with_closed(command.gap)
                return yes(gap=command.gap)
            case _:
                assert_never(command)

    def _lead(self, command: LeadCommand) -> Result:
        self.state.term = command.term
        self.state.leader = command.coordinator
        for record in self.epochs.open():
            if record.terms[-1] != command.term:
                record.terms = (*record.terms, command.term)
        rollback = self.state.rollback
        if rollback is not None and rollback.running and rollback.terms[-1] != command.term:
            rollback.terms = (*rollback.terms, command.term)
        return yes(term=command.term)

    def _configure(self, command: ConfigureCommand) -> Result:
        if command.policy.durability != self.policy.durability and self.participants.live_count:
            live = next(record.id for record in self.participants.all() if record.live)
            return no(
                "durability",
                f"durability is {self.policy.durability} as long as participants are there; {live} is: stop all first",
            )
        self.state.policy = command.policy
        self.state.failures = 0
        self.state.stopped = ""
        return yes()

    def _identify(self, command: IdentifyCommand) -> Result:
        state = self.state
        if state.identity:
            return yes(outcome="duplicate")
        if state.session or state.epoch or state.rollbacks:
            return no("not-new", "this cluster is already in use, so it cannot be given an identity")
        state.identity = command.identity
        self._take(state)
        return yes(outcome="identified")

    def _found(self, command: FoundCommand) -> Result:
        state = self.state
        if state.origin is not None:
            return yes(outcome="duplicate", epoch=state.origin.epoch)
        if state.epoch or state.rollbacks or state.topology.version:
            return no("not-new", "this cluster is already in use, so it cannot become a fork")
        state.origin = OriginRecord(
            cluster=command.origin_cluster,
            epoch=command.epoch,
            manifest=command.origin_manifest,
            dry_run=command.dry_run,
        )
        # Continue from the original's numbers, so that no session here is mistaken for one of the original's.
        state.incarnation = command.incarnation
        state.session = max(state.session, command.session)
        state.base = state.epoch = state.ended_through = state.committed = command.epoch
        state.committed_count = 1
        state.sealed_manifest = command.manifest
        state.epochs[command.epoch] = EpochRecord(
            epoch=command.epoch,
            state=COMMITTED,
            reason=f"fork of {command.origin_cluster}",
            started_at=command.started_at,
            deadline_ns=1,
            terms=(command.term,),
            incarnation=command.incarnation,
            topology=0,
            members_count=command.members,
            reported_count=command.members,
            trimmed=True,
            manifest=command.manifest,
            sealed_at=command.at,
            ended_at=command.at,
        )
        self._take(state)
        return yes(outcome="founded", epoch=command.epoch)

    def _register(self, command: RegisterCommand) -> Result:
        result = self.rules.refuse_more(command) or self._registration.register(command)
        if result["ok"] and "session" in result and not result["resumed"]:
            self.rollbacks.session_began(command.participant)
            if not command.stands_in:
                self.rules.declare(command)
                if command.catalog:
                    register_catalog(self.state, self.state.participants[command.participant], command.catalog)
        return result

    def _dismiss(self, command: DismissCommand) -> Result:
        record = self.participants.live_session(command.session)
        if isinstance(record, dict):
            return record
        begun = self.state.incarnation_begun
        had_agents = any(
            member.id == record.id and (member.agents or member.shards) for member in self.state.topology.members
        )
        if had_agents or not record.agentless or not self.rollbacks.continue_without(record.id, command.at):
            return self._mark_lost(command)
        record.stored_loss = command.loss
        self.participants.dismiss(record, command.cause, command.at)
        return yes(
            participant=record.id,
            aborted=self.epochs.abort_for_loss(record, command),
            dismissed=True,
            rollback_done=self.state.incarnation_begun and not begun,
        )

    def _roll_back(self, command: RollbackCommand) -> Result:
        result = self.rollbacks.begin(command)
        if result.get("outcome") == "begun":
            reopen_tasks(self.state)
        return result

    def _commit(self, command: CommitCommand) -> Result:
        result = self.epochs.commit(command)
        if (self.state.tasks or self.state.expired_cancellations) and result.get("outcome") == "committed":
            expire_tasks(self.state, command.at)
        if result.get("outcome") == "committed" and self.state.topology.leaving:
            result["left"] = self.handovers.committed(self.state.epochs[command.epoch])
        return result

    def _mark_lost(self, command: MarkLostCommand) -> Result:
        record = self.participants.live_session(command.session)
        if isinstance(record, dict):
            return record
        record.damaged = command.damaged
        record.stored_loss = command.loss
        self.participants.end_session(record, LOST, command.cause, command.at)
        return yes(participant=record.id, aborted=self.epochs.abort_for_loss(record, command))


def parse_result(text: str) -> Result:
    """The result of `Ledger.apply` as a dictionary."""
    result = msgspec.json.decode(text)
    assert isinstance(result, dict)
    return result


def _decode(text: object) -> Command | Result:
    """The command, or the error result."""
    if not isinstance(text, str):
        return no("malformed", f"a command must be a string, not {type(text).__name__}")
    if len(text) > COMMAND_BYTES_MAX:
        return no("malformed", f"command of {len(text)} characters; at most {COMMAND_BYTES_MAX} are allowed")
    if not text.isascii():
        return no("malformed", "a command must be ASCII")
    try:
        command = _commands.decode(text)
    except (msgspec.MsgspecError, UnicodeError, RecursionError, ValueError) as error:
        return _refusal(text, error)
    if command.v == command.command_version != version_of(command):
        # Older builds reject this entry and continue, so this build must do the same.
        return no("malformed", f"command {command.kind!a} has a name or field that needs version {version_of(command)}")
    if command.v != version_of(command):
        return _unsupported(command.kind, command.v)
    if command.headless:
        return no("malformed", f"command {command.kind!a} without an id or a term")
    return command


def _unsupported(kind: str, version: int) -> Result:
    known = VERSIONS.get(kind, COMMAND_VERSION)
    return no("unsupported-version", f"command {kind[:40]!a} of version {version}; this build applies {known}")


def _refusal(text: str, error: Exception) -> Result:
    try:
        head = _heads.decode(text)
    except msgspec.MsgspecError, UnicodeError, RecursionError, ValueError:
        return no("malformed", f"not a command: {error}")
    if head.v != VERSIONS.get(head.kind, COMMAND_VERSION):
        return _unsupported(head.kind, head.v)
    return no("malformed", f"command {head.kind[:40]!a}: {error}")
