"""The ground truth: the simulator's own record of what happened, against which oracles check Cleancut.

For each stream it holds the messages that turns sent, in order, and how many have reached mailboxes. It keeps its own
vector clocks. At each participant's cut it captures all of these, plus the agents' states and mailboxes. It uses none
of Cleancut's sequence numbers, markers or digests.

* A *session* is one registration of a participant's process.
* A *lineage* is a series of sessions that continue from one turn log, identified by its first session.
* An *incarnation* is the period between two rollbacks.
* A *stream* is a channel between two lineages in one incarnation.

Run option: `elsewhere` (agents move between hosts).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from participant.agents.hosting.host import decode_envelope
from participant.logs.inputs import came_with_token
from protocol.control.messages import AwaitMarkers, Registered, Restore
from protocol.ids import ParticipantId
from protocol.shards import NO_SHARDS, Shards
from simulations.oracles.cuts.idle_channels import check_idle
from simulations.oracles.delivery.dead_letters import FailureState
from simulations.oracles.delivery.outputs import Outputs
from simulations.oracles.recovery.rollbacks import Rollbacks
from simulations.oracles.recovery.sleep import SleepOracle
from simulations.oracles.recovery.timers import timers_of
from simulations.oracles.recovery.turns import CapturedAgent, RecoveryPoint, Turns, agent_now
from simulations.world.state_forms import agent_fields, carried_fields
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import (
        AnnounceEarly,
        AnnounceEpoch,
        AnnounceRepeated,
        DeliverToAgents,
        Delivery,
        Effect,
        RecordLocal,
    )
    from participant.runtime.persistence.epochs.loader import Loaded
    from protocol.control.messages import ToParticipant
    from protocol.snapshot.topology import Topology
    from simulations.cluster.coordinator import CoordinatorProcess
    from simulations.cluster.participant import ParticipantProcess
    from simulations.oracles.suite import Oracles


class Stream:
    """One channel within one pair of sessions and one incarnation."""

    __slots__ = (
        "delivered",
        "incarnation",
        "passed_over",
        "sent",
        "source",
        "source_session",
        "stamps",
        "target",
        "target_session",
    )

    def __init__(self, source: str, source_session: int, target: str, target_session: int, incarnation: int) -> None:
        self.incarnation = incarnation
        self.source = source
        self.source_session = source_session
        self.target = target
        self.target_session = target_session
        self.sent: list[bytes] = []
        """Encoded envelopes in the order in which turns sent them."""
        self.stamps: list[dict[int, int]] = []
        """The sender's vector clock at each message. Messages of one moment share it."""
        self.delivered = 0
        self.passed_over: dict[int, None] = {}
        """Indexes of messages that arrived but bypassed the mailbox: duplicate inputs, and messages ahead of their
        agent.
        """

    def __str__(self) -> str:
        return (
            f"{self.source}->{self.target} (sessions {self.source_session}, {self.target_session}, "
            f"incarnation {self.incarnation})"
        )


_UNHOSTED = Stream("", 0, "", 0, 0)
"""Messages to agents that nobody hosts."""
_UNREACHABLE = Stream("", 0, "", 0, 0)
"""Messages to agents whose participant cannot be reached. They become dead letters."""


class RecordedCut:
    """State and position of one participant at its cut of an epoch."""

    __slots__ = (
        "at",
        "clock",
        "failed",
        "had",
        "line",
        "mailboxes",
        "received",
        "sent",
        "session",
        "shards",
        "since",
        "states",
        "timers",
        "topology",
        "uncreated",
        "unrouted",
    )

    def __init__(
        self, process: ProcessRecord, at: int, states: dict[str, bytes], mailboxes: dict[str, list[bytes]]
    ) -> None:
        self.at = at
        self.session = process.session
        self.line = process.lineage
        self.shards = process.shards
        self.sent = {stream: len(stream.sent) for stream in process.outgoing_ever}
        self.received = {stream: stream.delivered for stream in process.incoming_ever}
        self.clock = dict(process.clock)
        self.states: dict[str, bytes] = states
        self.mailboxes: dict[str, list[bytes]] = mailboxes
        self.failed: dict[str, FailureState] = {}
        self.uncreated = process.sleep.uncreated()
        self.timers: dict[str, dict[bytes, int]] = {}
        """Agent -> its timers (`timers_of`)."""
        self.unrouted = [data for _, data in process.unrouted]
        self.topology = process.version
        self.had = frozenset(process.seen_inputs)
        self.since = process.base_epoch
        """The newest committed epoch known to the process, on which this snapshot builds, or 0."""


class ProcessRecord:
    """What the ground truth knows of one process of a participant."""

    def __init__(self, truth: GroundTruth, process: ParticipantProcess) -> None:
        self._truth = truth
        self._process = process
        self.sleep = SleepOracle(process)
        self.name = process.name
        self.number = process.number
        self.boot_id = process.boot_id
        self.session: int = 0
        self.incarnation: int = 0
        """Incarnation that its agents are in, or are being restored for."""
        self.seen_inputs: set[bytes] = set()
        """Ids of the inputs with idempotency keys that its agents have received."""
        self.opening_share: int | None = None
        """Its agents' share of the workload's conserved total at restore, or None if they started fresh."""
        self.arrived = 0
        """The share of the conserved total that handovers have brought here since."""
        self.resumed = ""
        """Ticket of the latest command to resume agents here."""
        self._restoring_into = 0
        """Incarnation of its newest restore command."""
        self.shards = NO_SHARDS
        self.is_restored = False
        """Its agents were loaded by a restore."""
        self.version: int = 0
        self.term = 0
        self.routes: dict[str, Stream | None] = {}
        """Agent -> stream; None: hosted here."""
        self._shard_routes: list[tuple[Shards, Stream | None]] = []
        self.hosts: dict[str, str] = {}
        """Agent -> participant, in its topology."""
        self.inherited: list[bytes] = []
        """Unrouted messages that it received from a restore."""
        self.outgoing: dict[str, Stream] = {}
        self.incoming: dict[str, Stream] = {}
        self.outgoing_ever: list[Stream] = []
        self.incoming_ever: list[Stream] = []
        self.unrouted: list[tuple[str, bytes]] = []
        self._waited: list[bytes] = []
        """The messages that had no host before the newest topology."""
        self.clock: dict[int, int] = {}
        """Vector clock: lineage -> number of its events that this participant has observed."""
        self.reported: dict[int, str] = {}
        self.ends: dict[int, str] = {}
        """Epoch -> how it ended, as this process was told."""
        self.base_epoch: int = 0
        """The epoch on which its next local snapshot builds."""
        self._beginning: RecoveryPoint | None = None
        self.superseded = False
        """Another process has taken over its log, so its further actions are ignored."""

    @property
    def lineage(self) -> int:
        """The first session of its lineage. Without a turn log, that is its own session."""
        return self._truth.turns.line(self.session, self.incarnation)

    @property
    def machine_incarnation(self) -> int:
        """The incarnation of its machine now."""
        return int(self._process.machine.incarnation)

    def agents_now(self, hosts: Iterable[AgentHost] | None = None) -> dict[str, CapturedAgent]:
        """Capture the given agents (by default its loaded ones) and its sleeping agents, by id."""
        forms = self._process.cluster.workload.forms
        return {host.id: agent_now(host, forms.at_cut(host)) for host in self.sleep.hosts(hosts)}

    def adopt(self, before: ProcessRecord, point: RecoveryPoint) -> None:
        """Continue from a recovery point of an earlier process in the same lineage."""
        self.incarnation = before.incarnation
        self.opening_share = before.opening_share
        self.base_epoch = before.base_epoch
        self.outgoing_ever = before.outgoing_ever
        self.incoming_ever = before.incoming_ever
        self.unrouted, self.clock, self.seen_inputs = list(point.unrouted), point.clock, set(point.had)
        self.is_restored = before.is_restored
        self.arrived = point.arrived
        self.resumed = point.resumed
        self.shards = point.shards

    # --- messages -----------------------------------------------------------------------------------------------------

    def sent(self, sends: Sequence[Delivery]) -> None:
        """Record the messages that committed turns sent, in order."""
        if self.superseded:
            return
        # Copy before changing: earlier messages and recovery points share the old clock.
        clock = self.clock = dict(self.clock)
        lineage = self.lineage
        clock[lineage] = clock.get(lineage, 0) + 1
        routes = self.routes
        happened = self._truth.record_event
        for envelope, data in sends:
            target = envelope.target
            stream = routes[target] if target in routes else self._by_shard(target)
            if stream is None:
                continue
            if stream is _UNHOSTED:
                self.unrouted.append((envelope.target, data))
                continue
            if stream is _UNREACHABLE:
                continue
            sent = stream.sent
            happened("send", lineage, stream, len(sent), 1)
            sent.append(data)
            stream.stamps.append(clock)
        self._truth.sends += len(sends)

    def delivered(self, effect: DeliverToAgents) -> None:
        """Check and record messages that enter local mailboxes."""
        if self.superseded:
            return
        deliveries = effect.deliveries
        source = effect.source
        self.seen_inputs.update(message.id for message, _ in deliveries if came_with_token(message.source, message.id))
        if not source:
            return
        stream = self.incoming.get(source)
        if stream is None:
            raise Violation("I22", f"{self.name} takes a message of {source}, with which it shares no channel")
        received = [data for _, data in deliveries]
        while received:
            self._advance_past_skipped(stream)
            ahead = min(stream.passed_over, default=stream.delivered + len(received)) - stream.delivered
            batch = received[:ahead]
            received = received[ahead:]
            if batch != stream.sent[stream.delivered : stream.delivered + len(batch)]:
                self._raise_mismatch(stream, batch)
            self._record_arrival(stream, len(batch))
        self._advance_past_skipped(stream)

    def duplicate_skipped(self, effect: AnnounceRepeated) -> None:
        """Check and record an input that was skipped as a duplicate."""
        if self.superseded:
            return
        message, data = effect.message
        stream = self.incoming[effect.source] if effect.source else None
        # It may also have come twice in the same frame, or have waited twice for its agent.
        together = self._waited if stream is None else stream.sent[stream.delivered :]
        if message.id not in self.seen_inputs and sum(message.id in encoded for encoded in together) < 2:
            raise Violation("I19", f"{self.name} skips input {message.id.hex()}, which is not a duplicate")
        if stream is None:
            return
        index = stream.delivered
        if message.id not in self.seen_inputs:
            # The first copy has yet to be delivered. Its bytes differ if it was accepted in another incarnation.
            index += 1 + next(ahead for ahead, encoded in enumerate(together) if message.id in encoded)
        stream.passed_over[self._find_sent(stream, data, index)] = None
        self._advance_past_skipped(stream)

    def came_early(self, effect: AnnounceEarly) -> None:
        """Record a message that arrived before its agent and is held here."""
        if self.superseded:
            return
        (message, data), stream = effect.message, self.incoming[effect.source]
        self._process.cluster.probes.hit("handover.message_early")
        self.unrouted.append((message.target, data))
        stream.passed_over[self._find_sent(stream, data, stream.delivered)] = None
        self._advance_past_skipped(stream)

    @staticmethod
    def _find_sent(stream: Stream, data: bytes, index: int) -> int:
        while stream.sent[index : index + 1] != [data] or index in stream.passed_over:
            if index >= len(stream.sent):
                raise Violation("I6", f"{stream}: an input is skipped that was never sent on it")
            index += 1
        return index

    def _advance_past_skipped(self, stream: Stream) -> None:
        while stream.delivered in stream.passed_over:
            del stream.passed_over[stream.delivered]
            self._record_arrival(stream, 1)

    def _record_arrival(self, stream: Stream, count: int) -> None:
        position = stream.delivered
        stream.delivered = position + count
        self._truth.record_event("recv", self.lineage, stream, position, count)
        self._truth.deliveries += count
        sender_clock = stream.stamps[position + count - 1]
        clock = self.clock = dict(self.clock)
        for lineage, moments in sender_clock.items():
            if clock.get(lineage, 0) < moments:
                clock[lineage] = moments
        clock[self.lineage] = clock.get(self.lineage, 0) + 1

    def _raise_mismatch(self, stream: Stream, received: list[bytes]) -> None:
        for offset, data in enumerate(received):
            number = stream.delivered + offset
            if number < len(stream.sent) and stream.sent[number] == data:
                continue
            indexes = [index for index, sent in enumerate(stream.sent) if sent == data]
            problem = f"is message {indexes[0]} of it" if indexes else "was never sent on it"
            raise Violation("I6", f"{stream}: what arrives as message {number} {problem}; {len(stream.sent)} were sent")
        raise AssertionError("expected a mismatch between sent and received messages")

    def emitted(self, outputs: Sequence[tuple[bytes, str, bytes]]) -> None:
        """Record the outputs of a committed turn, as (id, sink, payload)."""
        if not self.superseded:
            self._truth.outputs.emitted(self.lineage, self.incarnation, outputs)

    def ingested(self, message: Delivery) -> None:
        """Record an accepted external input."""
        self.sent((message,))

    # --- commands -----------------------------------------------------------------------------------------------------

    def command_received(self, message: ToParticipant, effects: Sequence[Effect]) -> None:
        """Check a coordinator's command and the `effects` with which the state machine responded."""
        if isinstance(message, Registered) and not self.session:
            self.session = int(self._process.machine.session)
            self._truth.registered(self)
        elif (
            not isinstance(message, Registered) and effects and getattr(message, "session", 0) not in (0, self.session)
        ):
            raise Violation(
                "I24",
                f"{self.name}, session {self.session}, executes a command for another session: "
                f"{type(message).__name__} {message!r}",
            )
        if isinstance(message, Restore) and message.session == self.session:
            self._truth.rollbacks.restore_received(self._process, message, effects)
        if isinstance(message, AwaitMarkers) and message.session == self.session:
            check_idle(self._process, message)
        term = getattr(message, "term", self.term)
        if term < self.term and effects:
            raise Violation("I20", f"{self.name} obeys term {term} after {self.term}: {message!r}")
        self.term = max(self.term, term)

    def entered(self, topology: Topology) -> None:
        """Rebuild streams and routes for a new topology, and reroute the unrouted messages."""
        if topology.version <= self.version:
            raise Violation("I7", f"{self.name} enters topology {topology.version} after {self.version}")
        self.version = int(topology.version)
        self.incarnation = int(self._process.machine.incarnation)
        me = ParticipantId(self.name)
        out: dict[str, Stream] = {}
        incoming: dict[str, Stream] = {}
        for other in topology.targets_of(me):
            member = topology.member(other)
            assert member is not None
            out[other] = self._truth.stream(self.name, self.session, other, member.session, self.incarnation)
        for other in topology.sources_of(me):
            member = topology.member(other)
            assert member is not None
            incoming[other] = self._truth.stream(other, member.session, self.name, self.session, self.incarnation)
        self.outgoing_ever += [stream for stream in out.values() if stream not in self.outgoing_ever]
        self.incoming_ever += [stream for stream in incoming.values() if stream not in self.incoming_ever]
        self.outgoing = out
        self.incoming = incoming
        self.routes = {}
        self.hosts = {}
        options = self._process.cluster.options
        leaving = {member.id for member in topology.members if member.leaving}
        if self.opening_share is None and (options.elsewhere or options.deploys):
            mine = [agent for agent in topology.agents() if topology.host_of(agent) == me]
            self.opening_share = sum(map(self._process.cluster.workload.initial_amount, mine))
        for agent in topology.agents():
            host = topology.host_of(agent)
            if host is not None:
                self.hosts[agent] = host
            if host == self.name:
                self.routes[agent] = None
            else:
                self.routes[agent] = (
                    out.get(host, _UNREACHABLE) if host is not None and host not in leaving else _UNHOSTED
                )
        self._enter_shards(topology)
        if self.superseded:
            return  # its successor holds the same unrouted messages, and shares its streams
        unrouted = self.unrouted
        self.unrouted = []
        self._waited = [data for _, data in unrouted]
        if unrouted:
            clock = self.clock
            for target, data in unrouted:
                stream = self.routes[target] if target in self.routes else self._by_shard(target)
                if stream is _UNHOSTED:
                    self.unrouted.append((target, data))
                elif stream is not None and stream is not _UNREACHABLE:
                    self._truth.record_event("send", self.lineage, stream, len(stream.sent), 1)
                    stream.sent.append(data)
                    stream.stamps.append(clock)

    def _by_shard(self, agent: str) -> Stream | None:
        return next((stream for shards, stream in self._shard_routes if agent in shards), _UNHOSTED)

    def _enter_shards(self, topology: Topology) -> None:
        self._shard_routes = []
        for member in (member for member in topology.members if member.hosts):
            staying = member.shards - member.releasing
            if member.id == self.name:
                gone = self.shards - member.shards
                self.shards = member.shards
                self.unrouted = [entry for entry in self.unrouted if decode_envelope(entry[1]).source not in gone]
                self._shard_routes.append((staying if member.drained else member.shards, None))
            elif not member.leaving:
                self._shard_routes.append((staying, self.outgoing[member.id]))

    # --- rollbacks ----------------------------------------------------------------------------------------------------

    def halted(self) -> None:
        """Reset after a restore command has ended the process's incarnation."""
        outputs = self._truth.outputs
        moments = self.clock.get(self.lineage, 0)
        outputs.halted(self.lineage, self.incarnation)
        self._truth.turns.halted(self)
        self.incarnation = int(self._process.machine.incarnation)
        outputs.entered = max(outputs.entered, self.incarnation)
        self._restoring_into = self.incarnation
        self.is_restored = False
        self.seen_inputs = set()
        self.arrived = 0
        self.resumed = ""
        self.shards = NO_SHARDS
        self.routes = {}
        self._shard_routes = []
        self.outgoing = {}
        self.incoming = {}
        self.outgoing_ever = []
        self.incoming_ever = []
        self.unrouted = []
        # Its knowledge of others belongs to the old incarnation. Its own clock continues.
        self.clock = {self.lineage: moments}

    def persisted(self, incarnation: int) -> None:
        """Record that an incarnation is on disk. It counts as entered only if a restore command named it."""
        if incarnation == self._restoring_into:
            self._truth.rollbacks.enters(self._process, incarnation)

    def restored(self, command: Restore, loaded: Loaded) -> None:
        """Check and record the agents that a restore has just loaded."""
        self._truth.rollbacks.restored(self._process, command, loaded)
        self.is_restored = True
        self.unrouted = [(envelope.target, data) for envelope, data in loaded.unrouted]
        self.inherited = [data for _, data in loaded.unrouted]
        workload = self._process.cluster.workload
        self.opening_share = sum(workload.carried_bytes(data) for _, data in self.unrouted)
        for host in loaded.hosts:
            self.opening_share += workload.held(
                carried_fields(host) if host.carried_state else agent_fields(host.agent)
            )
            self.opening_share += sum(workload.carried_bytes(data) for _, data in host.unhandled())
        self.base_epoch = command.epoch

    def begun(self, *, restored: bool) -> None:
        """Run the rollback checks when restored agents start."""
        if restored:
            self._truth.rollbacks.begun(self._process)

    # --- the turn log -------------------------------------------------------------------------------------------------

    def will_begin(self) -> None:
        """Capture the initial state of a new lineage, before anything is sent on its channels."""
        self._beginning = self._truth.turns.recovery_point(self, 0)

    def starts_lineage(self, number: int) -> None:
        """Record that the lineage starts after log record `number`."""
        assert self._beginning is not None, "it becomes a member"
        self._truth.turns.began(self, number, self._beginning)

    def flushed(self, number: int) -> None:
        """Record that the log up to record `number` covers everything so far."""
        self._truth.turns.flushed(self, number)

    def logged_cut(self, epoch: int, number: int) -> None:
        """Record that the cut of an epoch follows log record `number`."""
        self._truth.turns.cut(self, epoch, number)

    def logged_commit(self, epoch: int) -> None:
        """Record that the process learned of an epoch's commit."""
        self._truth.turns.committed(self, epoch)

    def recovered(self, *arguments: Any) -> None:  # noqa: ANN401 - as `Turns.recovered`
        """Check what the process recovered from its log."""
        self._truth.turns.recovered(self, *arguments)

    def claimed(self, number: int) -> None:
        """Record that the process took over its log by appending record `number`."""
        self._truth.turns.claimed(self, number)

    def rejoined(self) -> None:
        """Record that the process rejoined as the next session of its lineage."""
        self._truth.turns.check_resumed(self)

    # --- epochs -------------------------------------------------------------------------------------------------------

    def cut(self, effect: RecordLocal) -> None:
        """Capture the process's state at its cut."""
        key = (self.session, int(effect.epoch))
        if key in self._truth.cuts:
            raise Violation("I10", f"{self.name} records epoch {effect.epoch} twice")
        forms = self._process.cluster.workload.forms
        states: dict[str, bytes] = {}
        mailboxes: dict[str, list[bytes]] = {}
        timers: dict[str, dict[bytes, int]] = {}
        hosts = self.sleep.hosts()
        for host in hosts:
            states[host.id] = forms.at_cut(host)
            mailboxes[host.id] = [data for _, data in host.unhandled()]
            timers[host.id] = timers_of(host)
        cut = RecordedCut(self, self._process.now, states, mailboxes)
        cut.timers = timers
        cut.failed = {host.id: FailureState.of(host) for host in hosts}
        self._truth.outputs.cut(self.lineage, self.incarnation, int(effect.epoch))
        self._truth.cuts[key] = cut
        self._truth.record_event("cut", self.lineage, None, int(effect.epoch), 0)

    def announced(self, effect: AnnounceEpoch) -> None:
        """Check the epoch outcome that was reported to the process."""
        outcome = "committed" if effect.committed else "aborted"
        known = self.ends.setdefault(int(effect.epoch), outcome)
        if known != outcome:
            raise Violation("I11", f"{self.name} was told that epoch {effect.epoch} is {outcome}, before: {known}")
        self._truth.oracles.outcome_reported(self.name, int(effect.epoch), outcome)


class GroundTruth:
    """The ground truth of one run."""

    def __init__(self) -> None:
        self.oracles: Oracles
        self.streams: dict[tuple[int, int, int], Stream] = {}
        """(incarnation, source lineage, target lineage) -> stream."""
        self.cuts: dict[tuple[int, int], RecordedCut] = {}
        """(session, epoch) -> cut."""
        self.processes: dict[int, ProcessRecord] = {}
        """Session -> process."""
        self.rollbacks = Rollbacks()
        self.outputs = Outputs()
        self.turns = Turns(self)
        self.history: list[tuple[str, int, Stream | None, int, int]] = []
        """All events in order: ("send" or "recv", lineage, stream, first index, count) or ("cut", lineage, None, epoch,
        0).
        """
        self.sends = 0
        self.deliveries = 0

    def process_started(self, process: ParticipantProcess) -> ProcessRecord:
        """Create the record of a new process."""
        return ProcessRecord(self, process)

    def registered(self, process: ProcessRecord) -> None:
        """Record a process's session and check that it is unique."""
        if process.session in self.processes:
            raise Violation(
                "I24",
                f"session {process.session} is given to {process.name} and {self.processes[process.session].name}",
            )
        self.processes[process.session] = process

    def stream(self, source: str, source_session: int, target: str, target_session: int, incarnation: int) -> Stream:
        """Return the stream between two sessions, creating it on first use."""
        lineage = self.turns.line
        source_session = lineage(source_session, incarnation)
        target_session = lineage(target_session, incarnation)
        key = (incarnation, source_session, target_session)
        stream = self.streams.get(key)
        if stream is None:
            stream = self.streams[key] = Stream(source, source_session, target, target_session, incarnation)
        return stream

    def record_event(self, kind: str, lineage: int, stream: Stream | None, first: int, count: int) -> None:
        """Add an event."""
        self.history.append((kind, lineage, stream, first, count))
        events = self.turns.events
        events[lineage] = events.get(lineage, 0) + 1

    def discard_events(self, lineage: int, kept: int) -> None:
        """Discard all but the first `kept` events of a lineage."""
        seen = 0
        remaining = []
        for entry in self.history:
            if entry[1] == lineage:
                seen += 1
                if seen > kept:
                    continue
            remaining.append(entry)
        self.history[:] = remaining

    def entry_applied(self, coordinator: CoordinatorProcess, command: dict[str, Any], result: dict[str, Any]) -> None:
        """A replica has applied an entry of the log."""
        self.oracles.entry_applied(coordinator, command, result)
