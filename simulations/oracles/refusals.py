"""Checks that operator requests are rejected only with documented codes whose conditions hold (invariant I56).

A condition is evaluated in the step in which the coordinator's state machine rejects the request. The evidence is that
machine's events and effects, the injected faults, and the ledger as that coordinator has applied it. The oracle calls
none of the code that decides on requests.

Run option: `refuse` (no automatic fallback from a corrupt epoch).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from coordinator.leader.events import (
    AbortRequested,
    Answer,
    BecameLeader,
    CloseConnection,
    CommandApplied,
    Disconnected,
    EpochTriggered,
    ForgetRequested,
    ManifestFailed,
    MessageArrived,
    PinRequested,
    Propose,
    RestoreRequested,
    Send,
    UnpinRequested,
)
from coordinator.ledger import AbortCommand, RollbackCommand, StartCommand
from protocol.control.messages import Registered, ResumeReady, TopologyAccepted
from protocol.limits import SAVEPOINTS_MAX
from protocol.shards import Shards
from simulations.oracles.stored.corruption import was_corrupted
from simulations.world.event_queue import SECOND
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordinator.leader.events import Effect, Event
    from coordinator.ledger import CommandId, LedgerState, ParticipantRecord
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.coordinator import CoordinatorProcess

Request: TypeAlias = (
    AbortRequested | EpochTriggered | ForgetRequested | PinRequested | RestoreRequested | UnpinRequested
)

ANSWER_NS: Final = 30 * SECOND
"""Time allowed for answering the requests that are still open at the end of a run."""
_LEAVING_PAUSE_NS: Final = 2 * SECOND
"""The longest pause after epochs that fail while a member leaves."""


class _PendingRequest(NamedTuple):
    request: Request
    at: int
    term: int


class Refusals:
    """Follows the requests to one process of a coordinator."""

    def __init__(self, process: CoordinatorProcess) -> None:
        self._process = process
        self.open: dict[str, _PendingRequest] = {}
        self.proposals: dict[CommandId, object] = {}
        """Commands without a result."""
        self.connections: dict[int, int] = {}
        """Connection -> the session that is registered on it."""
        self.accepted: dict[int, int] = {}
        """Connection -> the topology that was accepted on it."""
        self.resuming = False
        """A member has loaded agents since an epoch last started."""
        self._ended = self.ended_at = 0
        """How many epochs have ended, and when the last one did."""

    def stepped(self, event: Event, effects: tuple[Effect, ...]) -> None:
        """Track one step of the state machine and check each rejection in its effects.

        Raises:
            Violation: I56.
        """
        process = self._process
        self._note(event)
        for effect in effects:
            if type(effect) is Propose:
                self.proposals[effect.command.id] = effect.command
            elif type(effect) is Send and type(effect.message) is Registered:
                self.connections[effect.connection] = effect.message.session
                self.accepted.pop(effect.connection, None)
            elif type(effect) is CloseConnection:
                self.connections.pop(effect.connection, None)
            elif type(effect) is Answer and (asked := self.open.pop(effect.request, None)) and not effect.result["ok"]:
                code = effect.result["code"]
                condition = LISTED[type(asked.request)].get(code) or EVERYWHERE.get(code)
                if condition is None or not condition(Case(process, asked, event)):
                    why = "which is not listed" if condition is None else "whose condition does not hold"
                    raise Violation(
                        "I56", f"{process.name} refuses {asked.request} with {code}, {why}: {effect.result['sentence']}"
                    )
                process.cluster.probes.hit(f"refused.{code}")

    def _note(self, event: Event) -> None:
        process = self._process
        if type(event) is MessageArrived:
            if type(event.message) is TopologyAccepted:
                self.accepted[event.connection] = event.message.version
            self.resuming |= type(event.message) is ResumeReady
        elif type(event) is CommandApplied:
            command = self.proposals.pop(event.id, None)
            state = process.ledger.state
            if self._ended != (ended := state.committed_count + state.aborted_count):
                self._ended = ended
                self.ended_at = process.now
            if isinstance(command, StartCommand) and event.result["ok"]:
                self.resuming = False
            if isinstance(command, RollbackCommand) and not (command.automatic or event.result["ok"]):
                process.cluster.probes.hit("operator.overtaken")
        elif type(event) is Disconnected:
            self.connections.pop(event.connection, None)
        elif type(event) is BecameLeader:
            self.proposals.clear()
        elif isinstance(event, Request):
            self.open[event.request] = _PendingRequest(event, process.now, process.ledger.state.term)


class Case:
    """The context of one rejection. Its methods evaluate the conditions in `LISTED`."""

    def __init__(self, process: CoordinatorProcess, asked: _PendingRequest, event: Event) -> None:
        self._process = process
        self._seen = process.refusals
        self._asked = asked
        self.event: Event = event
        self.request: Any = asked.request
        self._cluster = process.cluster
        self.ledger = process.ledger
        self.state: LedgerState = process.ledger.state
        self.live: list[ParticipantRecord] = [record for record in self.state.participants.values() if record.live]

    def does_not_lead(self) -> bool:
        """Whether another coordinator is elected, or this one's first entry is not yet applied."""
        log = self._cluster.log
        return log.leader is not self._process or self.state.term != log.term

    def election_since(self) -> bool:
        """There was an election after the request."""
        return self._cluster.log.term > self._asked.term

    def another(self, *kinds: type, **fields: object) -> bool:
        """Whether another request of these types and with these field values is pending."""
        return any(
            isinstance(pending.request, kinds)
            and all(getattr(pending.request, name) == fields[name] for name in fields)
            for pending in self._seen.open.values()
        )

    def proposed(self, kind: type, **fields: object) -> bool:
        """Whether a command of this type and with these field values is proposed but not yet applied."""
        return any(
            isinstance(command, kind) and all(getattr(command, name) == fields[name] for name in fields)
            for command in self._seen.proposals.values()
        )

    def epoch_state(self) -> str:
        """Return the state of the request's epoch, or "" if it is unknown."""
        record = self.state.epochs.get(self.request.epoch)
        return "" if record is None else "retired" if record.retired else record.state

    # --- triggers -----------------------------------------------------------------------------------------------------

    def has_waited(self) -> bool:
        """Whether the trigger's wait has timed out."""
        return bool(self._process.now >= self._asked.at + self.request.patience_ns)

    def is_epoch_open(self) -> bool:
        """Whether the limit on open epochs is reached or a start is proposed."""
        most = 1 if self.state.topology.leaving else self._cluster.options.max_concurrent
        return sum(record.open for record in self.state.epochs.values()) >= most or self.proposed(StartCommand)

    def is_pause(self) -> bool:
        """Whether the minimum delay after the last epoch is still running."""
        pause_ns = _LEAVING_PAUSE_NS if self.state.topology.leaving else self._cluster.options.pause_ns
        return self._process.now < self._seen.ended_at + pause_ns

    def needs_help(self) -> bool:
        """A participant is lost or not connected, or a rollback has failed."""
        connected = set(self._seen.connections.values())
        rollback = self.state.rollback
        return (
            bool(self.ledger.participants.lost_members())
            or any(record.session not in connected for record in self.live)
            or (rollback is not None and rollback.state == "failed")
        )

    def is_changing(self) -> bool:
        """A join, a leave, a handover or a rollback is under way."""
        seen = self._seen
        topology = self.state.topology
        ready = {
            session
            for connection, session in seen.connections.items()
            if seen.accepted.get(connection) == topology.version
        }
        return (
            not self.state.incarnation_begun
            or self.ledger.participants.topology_is_stale
            or any(member.session not in ready for member in topology.members)
            or seen.resuming
        )

    # --- restores -----------------------------------------------------------------------------------------------------

    def _wanted(self) -> int:
        named: int | None = self.request.epoch
        return self.ledger.lineage.recovery_epoch if named is None else named

    def is_damaged(self) -> bool:
        """Whether the target epoch was corrupted and falling back to an older one is forbidden or impossible."""
        cluster = self._cluster
        wanted = self._wanted()
        no_other = self.request.epoch is not None or cluster.options.refuse or not cluster.operator.restorable_epochs()
        return bool(wanted) and was_corrupted(cluster, wanted) and no_other

    def _held(self) -> tuple[int, set[str]]:
        """Return the request's target epoch and its agents."""
        cluster = self._cluster
        epoch = self._wanted()
        if self.request.epoch is None and epoch and was_corrupted(cluster, epoch):
            epoch = max((number for number in cluster.operator.restorable_epochs() if number < epoch), default=epoch)
        if not epoch:
            return 0, {agent for member in self.state.topology.members for agent in member.agents}
        running = cluster.oracles.history.started[epoch].agents.values()
        return epoch, {*(agent for agents in running for agent in agents), *cluster.handovers.suspended_in(epoch)}

    def is_map_wrong(self) -> bool:
        """An old name is not in the epoch or still hosted, or a new one is taken."""
        renames = dict(self.request.renames)
        held = self._held()[1]
        hosted = {agent for record in self.live for agent in record.agents}
        after = [renames.get(agent, agent) for agent in held]
        return len(set(after)) < len(after) or any(
            old == new or old not in held or (old in hosted and old not in renames.values())
            for old, new in renames.items()
        )

    def is_move_wrong(self) -> bool:
        """Whether a move names an unhosted agent, or a participant that is absent or cannot host it."""
        hosted = {agent for record in self.live for agent in record.agents}
        return any(
            agent not in hosted or not any(record.id == name and _takes(record, agent) for record in self.live)
            for agent, name in self.request.moves
        )

    def lacks_host(self) -> bool:
        """Whether no participant is live, or an agent has no possible host and may not be abandoned."""
        if all(record.stands_in for record in self.live):
            return True
        if self.request.allow_unclaimed:
            return False
        cluster, state, (epoch, held) = self._cluster, self.state, self._held()
        names = dict(self.request.renames)
        if epoch and self.request.epoch is None and not names:
            names = cluster.placements.names_in(held, epoch, state.incarnation)
        agents = {names.get(agent, agent) for agent in held.union(*(part.agents for part in state.suspended))}
        shards = Shards.union(
            [*(holder.shards for holder in state.topology.members), *(holder.shards for holder in state.suspended)]
        )
        return any(
            not any(agent in record.agents or _takes(record, agent) for record in self.live) for agent in agents
        ) or any(not any(kind in record.hosts for record in self.live) for kind in shards.kinds)

    # --- savepoints and participants ----------------------------------------------------------------------------------

    def named(self) -> int:
        """Return the epoch of the savepoint that the request names, or 0."""
        savepoint = self.state.savepoints.get(self.request.name)
        return 0 if savepoint is None else savepoint.epoch

    def is_listed(self) -> bool:
        """The request's participant has registered, and is not forgotten."""
        record = self.state.participants.get(self.request.participant)
        return record is not None and not record.forgotten

    def is_awaited(self) -> bool:
        """The request's participant is still a member, or has suspended agents."""
        names = [
            *(member.id for member in self.state.topology.members),
            *(part.participant for part in self.state.suspended),
        ]
        return self.request.participant in names


def _takes(record: ParticipantRecord, agent: str) -> bool:
    return agent in record.declared or (agent.partition("/")[0] in record.kinds and not record.stands_in)


EVERYWHERE: Final[dict[str, Callable[[Case], bool]]] = {
    "not-leader": Case.does_not_lead,
    "unknown-outcome": Case.election_since,
}
LISTED: Final[dict[type, dict[str, Callable[[Case], bool]]]] = {
    EpochTriggered: {
        "epoch-open": lambda case: case.has_waited() and case.is_epoch_open(),
        "too-soon": lambda case: case.has_waited() and case.is_pause(),
        "no-members": lambda case: not case.state.topology.members,
        "not-ready": lambda case: case.needs_help() or (case.has_waited() and case.is_changing()),
    },
    AbortRequested: {
        "unknown": lambda case: not case.epoch_state(),
        "sealed": lambda case: case.epoch_state() in {"sealed", "committed", "retired"},
        "ended": lambda case: case.epoch_state() == "aborted",
        "store": lambda case: isinstance(case.event, ManifestFailed) and case.epoch_state() == "sealed",
        "busy": lambda case: (
            case.proposed(AbortCommand, epoch=case.request.epoch)
            or case.another(AbortRequested, epoch=case.request.epoch)
        ),
    },
    RestoreRequested: {
        "unknown": lambda case: bool(case.request.epoch) and not case.epoch_state(),
        "not-committed": lambda case: bool(case.request.epoch) and case.epoch_state() != "committed",
        "corrupt": Case.is_damaged,
        "bad-map": Case.is_map_wrong,
        # The HTTP route returns this code without asking the leader.
        "no-later-input": lambda _: False,
        # No simulated run skips enough input to reach this limit.
        "left-out-full": lambda _: False,
        "not-placed": lambda case: case.is_move_wrong() or case.lacks_host(),
        "busy": lambda case: case.another(RestoreRequested),
    },
    PinRequested: {
        "unknown": lambda case: not case.epoch_state(),
        "not-committed": lambda case: case.epoch_state() != "committed",
        "name-taken": lambda case: case.named() not in (0, case.request.epoch),
        "full": lambda case: len(case.state.savepoints) >= SAVEPOINTS_MAX,
        "busy": lambda case: case.another(PinRequested, UnpinRequested, name=case.request.name),
    },
    UnpinRequested: {
        "unknown": lambda case: not case.named(),
        "busy": lambda case: case.another(PinRequested, UnpinRequested, name=case.request.name),
    },
    ForgetRequested: {
        "no-participant": lambda case: not case.is_listed(),
        "still-there": lambda case: any(record.id == case.request.participant for record in case.live),
        "still-awaited": Case.is_awaited,
        "busy": lambda case: case.another(ForgetRequested, participant=case.request.participant),
    },
}
"""Request -> code -> its condition. The manual has them under each route, in ``docs/reference/http-api.md``."""


def require_answers(cluster: SimulatedCluster) -> None:
    """Require every request to be answered once the faults have ended.

    Raises:
        Violation: I56.
    """

    def unanswered() -> list[Request]:
        return [pending.request for process in cluster.coordinators() for pending in process.refusals.open.values()]

    if unanswered() and not cluster.world.run(cluster.world.now + ANSWER_NS, lambda: not unanswered()):
        raise Violation("I56", f"{unanswered()[0]} is neither done nor refused")
