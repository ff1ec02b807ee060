"""Checks recovery from turn logs: a crash undoes nothing observable and rolls back nobody else (I17-I19, I22, I31).

A *lineage* is the series of a participant's sessions that continue from one log. The log's *base* names the state to
which its records apply. A *recovery worker* replays a lost participant's log inside another host.

`TurnLog` writes related records as one group. After each group, the oracle captures the participant's state as a
*recovery point*. A process that recovers from the log must match one of these points in its states, mailboxes, timers
and unrouted messages. That point must not precede:

* its last message that a receiver was given;
* the last message that it acknowledged;
* its last output that a sink accepted;
* its cut of a sealed or committed epoch.

Everything after that point is undone. The simulator rewinds its own record of streams, clocks and outputs, and the next
process continues from there, so other oracles see a lineage as one process.

A lost participant must recover from its log unless its disk was damaged or its lineage had written nothing. A rollback
may start only if a participant could not recover or an operator requested it (I31). One that stays away is no reason.
"""

from __future__ import annotations

import copy
from bisect import bisect_right
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from participant.agents.restoration import RESTORED_TYPE
from participant.logs.inputs import came_with_token
from protocol.channels.items import KIND_MESSAGE, item_kind, message_payload
from protocol.channels.resumption import lineage_of
from protocol.envelope import OUTSIDE, Envelope
from protocol.epochs.digests import manifest_key
from protocol.ids import Epoch
from simulations.faults.operators.operator import REASON
from simulations.oracles.delivery.dead_letters import FailureState
from simulations.oracles.recovery.timers import check_due, timers_of
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping, Sequence

    from coordinator.ledger import Ledger
    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import Delivery
    from participant.machine.peers import ResumedStreams
    from participant.runtime.persistence.disk.turn_base import TurnBase
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.coordinator import CoordinatorProcess
    from simulations.oracles.ground_truth import GroundTruth, ProcessRecord

_decode = msgspec.msgpack.Decoder(Envelope).decode


class RecoveryPoint:
    """A recovery point: a participant's state after a group of log records."""

    __slots__ = (
        "agents",
        "arrived",
        "clock",
        "delivered",
        "events",
        "had",
        "number",
        "outputs",
        "passed",
        "resumed",
        "sent",
        "shards",
        "uncreated",
        "unrouted",
    )

    def __init__(self, number: int, process: ProcessRecord, events: int, outputs: int) -> None:
        self.number = number
        """Number of the last record before it."""
        self.agents = process.agents_now()
        self.uncreated = process.sleep.uncreated()
        self.sent = {stream: len(stream.sent) for stream in process.outgoing_ever}
        self.delivered = {stream: stream.delivered for stream in process.incoming_ever}
        self.passed = {stream: dict(stream.passed_over) for stream in process.incoming_ever if stream.passed_over}
        self.had = frozenset(process.seen_inputs)
        self.unrouted = list(process.unrouted)
        self.resumed = process.resumed
        self.arrived = process.arrived
        self.shards = process.shards
        self.clock = process.clock
        self.events = events
        """Events of its lineage in the ground truth."""
        self.outputs = outputs
        """Outputs that its lineage had emitted."""

    def deliver_waiting(self, named: Container[str]) -> None:
        """Move unrouted messages to the named agents that a restore has placed here.

        The router does so without a log record, just after the lineage has begun. So the base includes it.
        """
        waiting, self.unrouted = self.unrouted, []
        for target, data in waiting:
            if target not in named:
                self.unrouted.append((target, data))
                continue
            message = _decode(data)
            if came_with_token(message.source, message.id):
                if message.id in self.had:
                    continue
                self.had |= {message.id}
            agent = self.agents[target]
            mailbox = sorted([*agent.mailbox, data], key=lambda each: _ordering_key(_decode(each)))
            self.agents[target] = agent._replace(mailbox=mailbox)


class CapturedAgent(NamedTuple):
    """The parts of an agent that a log must bring back."""

    state: bytes
    mailbox: list[bytes]
    timers: dict[bytes, int]
    """Timers that have not fired (`timers_of`)."""
    failed: FailureState = FailureState()
    has_reordered: bool = False
    """Whether a message has waited while others went ahead, since the mailbox was last drained."""


def _ordering_key(message: Envelope) -> tuple[str, bytes]:
    may_be_timer = message.source == message.target
    is_external_call = message.source == OUTSIDE and message.is_call
    is_unordered = message.attempts and (may_be_timer or is_external_call)
    return message.source, message.id if is_unordered else b""


def _without_order_of_calls(mailbox: list[bytes]) -> list[bytes]:
    """An outside call that was set aside has no order either, although it has not failed."""

    def key(data: bytes) -> bytes:
        message = _decode(data)
        return data if message.source == OUTSIDE and message.is_call else b""

    return sorted(mailbox, key=key)


def agent_now(host: AgentHost, state: bytes) -> CapturedAgent:
    """Capture an agent, omitting the restore notifications in its mailbox."""
    waiting = [message for message in host.unhandled() if message[0].type != RESTORED_TYPE]
    # While a message awaits a retry, only per-sender order is guaranteed. A failed timer or outside call has none.
    mailbox = [data for _, data in sorted(waiting, key=lambda message: _ordering_key(message[0]))]
    return CapturedAgent(state, mailbox, timers_of(host), FailureState.of(host), host.retries.has_reordered)


class _Lineage:
    """One lineage of a participant, in one incarnation."""

    def __init__(self, process: ProcessRecord, first: RecoveryPoint) -> None:
        self.process = process
        """The process that has the lineage now."""
        self.beginning = first.number
        self.points = [first]
        """Recovery points, oldest first."""
        self.cuts: list[tuple[int, int]] = []
        """Cuts: (number in the log, epoch)."""
        self.over = False
        """The lineage ended with its incarnation or a graceful shutdown, and cannot be continued."""
        self.by_recovery_worker = False
        """A recovery worker has written its first base."""
        self.raced: ProcessRecord | None = None
        """The newer process that had started already when the last record was written."""


class Turns:
    """The oracle for logged turns, for one run."""

    def __init__(self, truth: GroundTruth) -> None:
        self.cluster: SimulatedCluster
        self._truth = truth
        self._lineages: dict[tuple[str, int, int], _Lineage] = {}
        """Lineages by participant, incarnation and lineage. A session may go through several incarnations."""
        self._line_of: dict[tuple[int, int], int] = {}
        """(incarnation, session) -> first session of its lineage, for sessions that continue from a log."""
        self._registered: dict[str, tuple[int, int]] = {}
        """Participant -> session and lineage of its newest registration."""
        self._recovered_from: dict[str, tuple[tuple[str, int, int], int]] = {}
        """Participant -> lineage that its newest process has read from a log, and the last record."""
        self._bases: dict[str, TurnBase | None] = {}
        """Participant -> the base that its newest process found on its disk."""
        self._without_epoch: set[tuple[str, int, int]] = set()
        """Lineages whose epoch was damaged when a process read their base. That process has discarded the base."""
        self._declared: dict[str, tuple[str, ...]] = {}
        """Participant -> agents that its newest registration declares."""
        self._adopting: dict[str, None] = {}
        """Agents that are to have another host when the next incarnation begins."""
        self.may_roll_back = False
        """A rollback is allowed: `cleancut recover` had an incomplete ledger or store, or interrupted a change."""
        self._lost_logs: dict[str, None] = {}
        """Participants that restarted without their log, which justifies a rollback."""
        self._claimed: dict[str, ProcessRecord] = {}
        """Participant -> the process that has taken over its log, until a lineage begins there."""
        self._overtaken: dict[ProcessRecord, int | None] = {}
        """Process that rejoined after its successor -> last record of its first group since, or None if it wrote none.
        """
        self._flushed: dict[ProcessRecord, int] = {}
        self.events: dict[int, int] = {}
        """Lineage -> number of its events in the ground truth."""

    # --- as things happen ---------------------------------------------------------------------------------------------

    def began(self, process: ProcessRecord, number: int, before: RecoveryPoint | None = None) -> None:
        """Start a lineage whose first recovery point is its base."""
        if (lineage := self._lineages.get(_key(process))) is not None and lineage.by_recovery_worker:
            process.superseded, self._overtaken[process] = True, None  # as in `check_resumed`
            return
        point = before or self.recovery_point(process, number)
        point.number = number
        point.agents = process.agents_now()
        if point.unrouted:
            point.deliver_waiting({host.id for host in process.sleep.hosts() if not host.on_demand})
        self._lineages[_key(process)] = _Lineage(process, point)
        self._claimed.pop(process.name, None)

    def recovery_point(self, process: ProcessRecord, number: int) -> RecoveryPoint:
        """Capture a participant's current state as a recovery point."""
        events = self.events.get(process.lineage, 0)
        return RecoveryPoint(number, process, events, self._truth.outputs.count(process.lineage, process.incarnation))

    def flushed(self, process: ProcessRecord, number: int) -> None:
        """Add a recovery point: the log up to record `number` covers everything so far."""
        if self._overtaken.get(process, 0) is None and number > self._flushed.get(process, 0):
            self._overtaken[process] = number
        self._flushed[process] = number
        lineage = self._lineages.get(_key(process))
        if lineage is None or lineage.process is not process or lineage.over or process.superseded:
            return
        if self._claimed.get(process.name, process) is not process:
            return  # another process has the log now, so the records of this one are not in it
        if lineage.points[-1].number < number:
            lineage.points.append(self.recovery_point(process, number))
            newest = self.cluster.participant(process.name)
            lineage.raced = None if newest is None or newest.truth is process else newest.truth

    def synced(self, process: ProcessRecord, number: int) -> None:
        """Check that a superseded process does not treat new records as durable, which would release their messages.

        Raises:
            Violation: I22.
        """
        first = self._overtaken.get(process)
        if first is not None and number >= first:
            raise Violation(
                "I22", f"{process.name}, session {process.session}, was overtaken, and its log takes record {first}"
            )

    def cut(self, process: ProcessRecord, epoch: int, number: int) -> None:
        """Record that the cut of an epoch follows log record `number`."""
        lineage = self._lineages.get(_key(process))
        if lineage is not None and lineage.process is process:
            lineage.cuts.append((number, epoch))

    def committed(self, process: ProcessRecord, epoch: int) -> None:
        """Discard the recovery points before a committed epoch's cut, since recovery must never use them."""
        lineage = self._lineages.get(_key(process))
        if lineage is not None and lineage.process is process:
            number = next((record for record, cut in lineage.cuts if cut == epoch), 0)
            first = max(0, bisect_right(lineage.points, number, key=_number) - 1)
            del lineage.points[:first]

    def halted(self, process: ProcessRecord) -> None:
        """End the process's lineage."""
        lineage = self._lineages.get(_key(process))
        if lineage is not None:
            lineage.over = True

    left = halted

    # --- recovery -----------------------------------------------------------------------------------------------------

    def recovered(
        self,
        process: ProcessRecord,
        stored_base: TurnBase | None,
        base: TurnBase | None,
        number: int,
        streams: Mapping[str, ResumedStreams],
        unrouted: Iterable[Delivery],
        hosts: Iterable[AgentHost],
    ) -> None:
        """Check the state that a process has read from its log, before it registers.

        Args:
            process: The process.
            stored_base: The base on its disk.
            base: The base that it uses; None: none.
            number: The log's last record.
            streams: Where its streams continue.
            unrouted: Messages for agents that are not there yet.
            hosts: Agents that the log brings back.

        Raises:
            Violation: I17, I6.
        """
        cluster = self.cluster
        name = process.name
        if cluster.fleet.has_lost_log(process):
            # Another process took the log over during the replay, so this one will exit at its first commit.
            return
        self._recovered_from.pop(name, None)
        self._bases[name] = stored_base
        if base is None:
            if stored_base is not None and self._base_is_gone(name):
                self._without_epoch.add((name, stored_base.incarnation, stored_base.line))
            return
        key = (name, base.incarnation, base.line)
        lineage = self._lineages.get(key)
        hosts = list(hosts)
        if base.outline is None and not (lineage and lineage.by_recovery_worker):
            lineage = self._lineages[key] = self._started_by_recovery_worker(process, lineage, base, hosts)
        if lineage is None:
            raise Violation("I17", f"{name} comes back from the log of lineage {base.line}, which never began")
        self._recovered_from[name] = key, number
        if lineage.over:
            return
        point = self._point_at(name, lineage, number)
        where = f"{name}, lineage {base.line}, recovers from record {number} (recovery point {point.number})"
        self._compare(where, process.agents_now(hosts), point, unrouted)
        if process.sleep.uncreated() != point.uncreated:
            raise Violation("I17", f"{where}: the backlog has {[*process.sleep.uncreated()]}, not {[*point.uncreated]}")
        self._check_seen(where, lineage, point)
        self._check_acknowledged(where, name, base, streams)
        self._check_in_flight(where, lineage, point, streams)
        lost = lineage.points[-1].number - point.number
        cluster.probes.hit("turns.recovered")
        if lost:
            cluster.probes.hit("turns.unseen_lost")
        # Records appended during the replay may fence this process. It then exits and its successor finds them, so they
        # must not be discarded yet.
        if not (lost and lineage.raced is process):
            self._rewind(lineage, point)

    def _started_by_recovery_worker(
        self, process: ProcessRecord, lineage: _Lineage | None, base: TurnBase, hosts: list[AgentHost]
    ) -> _Lineage:
        """Reset a lineage without a base to its first recovery point. No later state may have been observed."""
        self.cluster.probes.hit("turns.begun_by_stand_in" if base.order is None else "turns.restored_by_stand_in")
        if lineage is None:
            lost = copy.copy(self._truth.processes[base.line] if base.order is not None else process)
            lost.session = base.line
            lost.incarnation = base.incarnation
            lost.outgoing_ever = []
            lost.incoming_ever = []
            lineage = _Lineage(lost, self.recovery_point(lost, base.position))
            lineage.points[0].agents = process.agents_now(hosts)
        del lineage.points[1:]
        lineage.beginning = lineage.points[0].number = base.position
        lineage.by_recovery_worker = True
        lineage.raced = None
        return lineage

    def is_raced(self, process: ProcessRecord) -> bool:
        """Whether an earlier process has written its last record after this one started."""
        return any(lineage.raced is process for lineage in self._lineages.values())

    def claimed(self, process: ProcessRecord, number: int) -> None:
        """Record that a process took over the log by appending a record, which fences all other writers.

        A frozen predecessor may still hold the session and rejoin. It can start turns, but the log rejects them.
        """
        self._claimed[process.name] = process
        self._flushed[process] = max(number, self._flushed.get(process, 0))
        key, _ = self._recovered_from.get(process.name, (None, 0))
        lineage = None if key is None else self._lineages[key]
        if lineage is not None and lineage.process is not process:
            lineage.points = [point for point in lineage.points if point.number < number]

    def _point_at(self, name: str, lineage: _Lineage, number: int) -> RecoveryPoint:
        index = bisect_right(lineage.points, number, key=_number) - 1
        if index < 0:
            raise Violation("I17", f"{name} recovers to record {number}, before a committed epoch's cut")
        return lineage.points[index]

    def _compare(
        self, where: str, now: Mapping[str, CapturedAgent], point: RecoveryPoint, unrouted: Iterable[Delivery]
    ) -> None:
        if sorted(now) != sorted(point.agents):
            raise Violation("I17", f"{where}: it has {sorted(now)}, there were {sorted(point.agents)}")
        for agent, expected in point.agents.items():
            actual = self._before_firing(now[agent], expected)
            expected.failed.check(f"{where}, {agent}", actual.failed)
            if actual.state != expected.state and actual.state and expected.state:
                raise Violation(
                    "I17", f"{where}: {agent} is {_shown(actual.state)}, it was {_shown(expected.state)} in that moment"
                )
            # A timer that has fired is a message. From a log it comes back as a timer that is overdue.
            wanted = [data for data in expected.mailbox if data not in actual.timers]
            normalized = _without_order_of_calls if expected.has_reordered else list
            if normalized(actual.mailbox) != normalized(wanted):
                raise Violation(
                    "I17", f"{where}: {agent} has the mailbox {_types(actual.mailbox)}, expected {_types(wanted)}"
                )
            fired = [data for data in expected.mailbox if data in actual.timers]
            if sorted(actual.timers) != sorted({**expected.timers, **dict.fromkeys(fired)}):
                raise Violation("I17", f"{where}: {agent} has {len(actual.timers)} timers of {len(expected.timers)}")
            check_due(f"{where}, {agent}", actual.timers, expected.timers)
        restored = [(envelope.target, data) for envelope, data in unrouted]
        if restored != point.unrouted:
            raise Violation("I17", f"{where}: {len(restored)} unrouted messages, there were {len(point.unrouted)}")

    def _before_firing(self, actual: CapturedAgent, expected: CapturedAgent) -> CapturedAgent:
        """Turn fired timers back into due ones. Firing is not logged, but a cut after the last record reflects it."""
        now = self.cluster.world.now
        due = {data: expected.timers[data] for data in actual.mailbox if expected.timers.get(data, now + 1) <= now}
        return actual._replace(
            mailbox=[data for data in actual.mailbox if data not in due], timers={**actual.timers, **due}
        )

    def _check_seen(self, where: str, lineage: _Lineage, point: RecoveryPoint) -> None:
        for stream in lineage.process.outgoing_ever:
            if stream.delivered > point.sent.get(stream, 0):
                raise Violation(
                    "I17",
                    f"{where}: {stream.delivered} messages of {stream} were received, "
                    f"but it has sent only {point.sent.get(stream, 0)}",
                )
        taken = self._truth.outputs.taken_of(lineage.process.lineage, lineage.process.incarnation)
        if taken > point.outputs:
            raise Violation("I30", f"{where}: a sink has its output {taken}, it has emitted {point.outputs}")
        states = self.cluster.oracles.history.states
        for number, epoch in lineage.cuts:
            if number > point.number and states.get(epoch) in ("sealed", "committed"):
                raise Violation(
                    "I17", f"{where}: epoch {epoch} is {states[epoch]}, and its cut was after record {number}"
                )

    def _check_acknowledged(self, where: str, name: str, base: TurnBase, streams: Mapping[str, ResumedStreams]) -> None:
        """Check that the log has all messages that their senders do not keep any more."""
        for other in self.cluster.processes.values():
            peer = other.machine._streams.peers.get(name) if other.alive else None  # type: ignore[call-overload]  # noqa: SLF001 - an oracle looks at what the machine has
            if (
                peer is None
                or peer.sending is None
                or peer.line != base.line
                or other.machine.incarnation != base.incarnation
                or self.cluster.handovers.has_left(other.machine.session)
            ):
                continue
            known = streams.get(other.name)
            received = known.received if known is not None and known.line == other.machine.line else 0
            if peer.sending.acknowledged_through > received:
                raise Violation(
                    "I17",
                    f"{where}: it acknowledged {peer.sending.acknowledged_through} items to {other.name}, "
                    f"but has only {received}",
                )

    def _check_in_flight(
        self, where: str, lineage: _Lineage, point: RecoveryPoint, streams: Mapping[str, ResumedStreams]
    ) -> None:
        """Check that it will send again all messages of its lineage that a receiver may not have."""
        for stream in lineage.process.outgoing.values():
            resumed = streams.get(stream.target)
            if resumed is None or stream.target_session != resumed.line:
                continue
            resent = [message_payload(item) for item in resumed.items if item_kind(item) == KIND_MESSAGE]
            sent = stream.sent[: point.sent.get(stream, 0)]
            if resent != sent[len(sent) - len(resent) :]:
                raise Violation("I6", f"{where}: what it sends again on {stream} is not what it had sent")
            if len(sent) - len(resent) > stream.delivered:
                raise Violation(
                    "I6",
                    f"{where}: {stream.delivered} of {len(sent)} messages of {stream} arrived, "
                    f"but it resends only {len(resent)}",
                )

    def _rewind(self, lineage: _Lineage, point: RecoveryPoint) -> None:
        truth = self._truth
        process = lineage.process
        for stream in process.outgoing_ever:
            kept = point.sent.get(stream, 0)
            del stream.sent[kept:]
            del stream.stamps[kept:]
        for stream in process.incoming_ever:
            stream.delivered = point.delivered.get(stream, 0)
            stream.passed_over = dict(point.passed.get(stream, ()))
        if self.events.get(process.lineage, 0) > point.events:
            truth.discard_events(process.lineage, point.events)
            self.events[process.lineage] = point.events
        truth.outputs.forget(process.lineage, process.incarnation, point.outputs)
        del lineage.points[lineage.points.index(point) + 1 :]
        lineage.cuts = [cut for cut in lineage.cuts if cut[0] <= point.number]
        process.superseded = True

    def check_resumed(self, process: ProcessRecord) -> None:
        """Check a process that rejoins as the next session of its lineage.

        Raises:
            Violation: I22, I24.
        """
        key, number = self._recovered_from.get(process.name, (None, 0))
        lineage = None if key is None else self._lineages[key]
        incarnation = process.machine_incarnation
        named = self.line(process.session, incarnation)
        if lineage is None or key != (process.name, incarnation, named):
            raise Violation(
                "I24", f"{process.name} continues in {incarnation} as lineage {named}, and its log is {key}"
            )
        # A process whose log was taken over may receive its topology late, even after a rollback.
        replaced = lineage.process.session > process.session and self.cluster.fleet.has_lost_log(process)
        if lineage.over and not replaced:
            raise Violation(
                "I22", f"{process.name} continues from incarnation {lineage.process.incarnation}, which is over"
            )
        overtaken = lineage.points[0].number > number or lineage.process.session > process.session
        if replaced or (self._claimed.get(process.name, process) is not process and overtaken):
            # This process was frozen while a successor continued from its log. It cannot know that yet and may run
            # turns. Ignoring them is safe only because the log rejects them, so nothing escapes; `synced` checks that.
            self.cluster.probes.hit("turns.overtaken")
            process.superseded = True
            self._overtaken[process] = None
            return
        if lineage.process is not process:
            # Another process may have continued from the same log meanwhile. Nobody may have seen anything of its work.
            point = self._point_at(process.name, lineage, number)
            self._check_seen(f"{process.name} continues from record {number}", lineage, point)
            self._rewind(lineage, point)
        process.adopt(lineage.process, lineage.points[-1])
        lineage.process = process
        self.cluster.disk_of(process.name).damaged = False
        self.cluster.probes.hit("turns.resumed")
        if sorted(lineage.points[-1].agents) != sorted(self._declared.get(process.name, ())):
            self.cluster.probes.hit("turns.resumed_elsewhere")

    def line(self, session: int, incarnation: int) -> int:
        """First session of a session's lineage in an incarnation."""
        return self._line_of.get((incarnation, session), session)

    # --- from the log of the coordinators -----------------------------------------------------------------------------

    def entry_applied(self, coordinator: CoordinatorProcess, command: dict[str, Any]) -> None:
        """Track registrations and adoptions when a ledger entry is first applied.

        Raises:
            Violation: I24, I31.
        """
        ledger = coordinator.ledger
        if command["kind"] == "adopt":
            self._adopting.update(dict.fromkeys(command["agents"]))
        elif command["kind"] in ("register", "register-standby"):
            record = ledger.state.participants[command["participant"]]
            before = self._registered.get(record.id)
            lineage = record.line or record.session
            if before is not None and before[0] == record.session:
                return
            self._registered[record.id] = (record.session, lineage)
            declared = self._declared.get(record.id, record.declared)
            self._declared[record.id] = record.declared
            if lineage != record.session:
                if before is None or before[1] != lineage:
                    raise Violation("I24", f"{record.id} continues as lineage {lineage}, it was {before}")
                self._line_of[ledger.state.incarnation, record.session] = lineage
            elif self.cluster.options.database and record.id in ledger.state.topology.dismissed:
                self._never_began(record.id, (record.id, ledger.state.incarnation, before[1] if before else 0))
            elif before is not None and any(
                member.id == record.id and lineage_of(member) == before[1] for member in ledger.state.topology.members
            ):
                key = (record.id, ledger.state.incarnation, before[1])
                has_changed = declared != record.declared or self._has_lost(key, ledger)
                if self.cluster.options.database and record.stands_in and ledger.state.incarnation_begun:
                    self._check_needed(key, excused=has_changed)
                begun = ledger.state.incarnation_begun and not has_changed
                if begun and len(ledger.state.topology.members) > 1 and self._could_begin_log(record.id):
                    raise Violation("I31", f"{record.id} returns with its disk, and still forces a rollback")
                self._check_restart_without_log(record.id, key, begun=begun)

    def _could_begin_log(self, name: str) -> bool:
        """Whether a process can tell that its predecessor has left no log on this disk."""
        cluster = self.cluster
        return cluster.workload.lists_processes and not cluster.options.database and not cluster.disk_of(name).damaged

    def _check_needed(self, key: tuple[str, int, int], *, excused: bool) -> None:
        """With logs in a database, check that a recovery worker continues the log, even an empty one."""
        lineage = self._lineages.get(key)
        states = self.cluster.oracles.history.states
        in_epoch = lineage is not None and any(states.get(epoch) == "committed" for _, epoch in lineage.cuts)
        if not (excused or in_epoch or self._lost_logs or self.may_roll_back or self._base_is_gone(key[0])):
            raise Violation("I31", f"the recovery worker of {key[0]} discards its log and forces a rollback")

    def _never_began(self, name: str, before: tuple[str, int, int]) -> None:
        """Check that a lost member that was dismissed without a rollback had no agents."""
        lineage = self._lineages.get(before)
        if lineage is not None and lineage.points[-1].agents:
            raise Violation("I31", f"the cluster continues without {name}, which had agents")
        self.cluster.probes.hit("turns.went_on_without")

    def _check_restart_without_log(self, name: str, before: tuple[str, int, int], *, begun: bool) -> None:
        """Check that a member had a valid reason to restart without its log, which forces a rollback."""
        disk = self.cluster.disk_of(name)
        lineage = self._lineages.get(before)
        if disk.damaged:
            disk.damaged = False
            self.cluster.probes.hit("turns.harmed_disk")
        elif self.may_roll_back:
            self.cluster.probes.hit("recover.log_given_up")
        elif (
            begun
            and lineage is not None
            and not lineage.over
            and self._was_seen(lineage)
            and not self._base_is_gone(name)
            and before not in self._without_epoch
        ):
            raise Violation(
                "I31",
                f"{name} discards its log although its disk is intact and its work was observed: {before}",
            )
        self._lost_logs[name] = None

    def _has_lost(self, key: tuple[str, int, int], ledger: Ledger) -> bool:
        """Whether other participants have agents of a lineage by now, or will have them."""
        lineage = self._lineages.get(key)
        agents = () if lineage is None else lineage.points[-1].agents
        member = next(member for member in ledger.state.topology.members if member.id == key[0])
        if not member.agents and not member.hosts:
            return True  # it had nothing to lose, so it counts as one that has left
        return any(
            agent in self._adopting or ledger.participants.host_of(agent) not in {None, key[0]} for agent in agents
        )

    def _was_seen(self, lineage: _Lineage) -> bool:
        """Whether anybody has seen anything of the lineage's work."""
        states = self.cluster.oracles.history.states
        base = self._bases.get(lineage.process.name)
        # An epoch may commit before a slow disk has the lineage's base. Its cut then has none of the lineage's work.
        has_base = base is not None and (base.incarnation, base.line) == (
            lineage.process.incarnation,
            lineage.process.lineage,
        )
        cuts = (epoch for number, epoch in lineage.cuts if has_base or number > lineage.beginning)
        return (
            any(stream.delivered for stream in lineage.process.outgoing_ever)
            or bool(self._truth.outputs.taken_of(lineage.process.lineage, lineage.process.incarnation))
            or any(states.get(epoch) in ("sealed", "committed") for epoch in cuts)
        )

    def _base_is_gone(self, name: str) -> bool:
        """Whether the epoch on which its log builds is damaged in the store."""
        base = self._bases.get(name)
        order = None if base is None or base.snapshot else base.order
        return (
            order is not None
            and bool(order.epoch)
            and manifest_key(Epoch(order.epoch)) in self.cluster.store.spoiled.originals
        )

    def rolled_back(self, incarnation: int, cause: str) -> None:
        """Check that a rollback was justified.

        Raises:
            Violation: I31.
        """
        self._adopting.clear()
        operator = self.cluster.operator
        asked = cause.startswith(REASON) or operator.asked_by(cause) is not None
        unfinished = incarnation > 2 and not self._truth.rollbacks.has_begun(incarnation - 1)
        from_recording = self.cluster.recorded is not None and not self._truth.rollbacks.has_begun(incarnation - 1)
        if not (self._lost_logs or unfinished or asked or from_recording or self.may_roll_back):
            raise Violation("I31", f"incarnation {incarnation} starts with an unnecessary rollback: {cause}")
        self._lost_logs.clear()
        self.may_roll_back = False
        # Lineages end with their incarnation.
        self._registered = {name: (session, session) for name, (session, _) in self._registered.items()}


def _key(process: ProcessRecord) -> tuple[str, int, int]:
    return process.name, process.incarnation, process.lineage


def _number(point: RecoveryPoint) -> int:
    return point.number


def _shown(state: bytes) -> str:
    return repr(msgspec.msgpack.decode(state))[:300]


def _types(mailbox: Sequence[bytes]) -> list[str]:
    return [_decode(data).type for data in mailbox]
