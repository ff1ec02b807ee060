"""Drives `participant.machine.outbox`: keeps outputs with their agents, and delivers batches to the sinks.

`TokenExpiry` tells sinks which of their tokens an epoch has settled (`participant.sinks.expiry`). If that fails, the tokens only stay.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final, Protocol, assert_never

from participant.machine.outbox import (
    BatchDelivered,
    BatchFailed,
    ClearanceChanged,
    CutTaken,
    DeliverBatch,
    EndFenced,
    EpochCommitted,
    EpochDropped,
    HoldOutputs,
    LetGoOutputs,
    Outbox,
    OutboxReset,
    OutboxTimerFired,
    OutputsEmitted,
    OutputsRestored,
    PutOutputAside,
    RefuseEmits,
    SetOutboxTimer,
    SinkFenced,
    TellDiverged,
    TellSinkFailing,
    TurnsLogged,
    WantEpoch,
)
from participant.runtime.base.part import Part
from participant.sinks.base import IN_DOUBT, SinkError, SinkOutput
from participant.sinks.expiry import Expiry
from protocol.control.alerts import OUTPUT_IN_DOUBT, Alert
from protocol.errors import ConfigError, FencedError, RecoveryError
from protocol.ids import Epoch
from protocol.outputs.output import FencingToken, OlderIncarnation, output_token
from protocol.system.failpoints import fp

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import EnterTopology
    from participant.machine.outbox import Durability, OutboxEffect, OutboxEvent, Receipt
    from participant.runtime.base.clock import Cancellable, Clock
    from participant.runtime.base.tasks import TaskSet
    from participant.runtime.shared.lease import LeaseKeeper
    from participant.runtime.shared.roster import Roster
    from participant.sinks.base import Sink
    from protocol.control.rules import Clearance
    from protocol.ids import ClusterIdentity
    from protocol.outputs.output import Output
    from protocol.restore.ancestry import Ancestry

log = logging.getLogger("cleancut.participant.outputs")

_DOUBT_ALERT_NS: Final = 86_400 * 10**9

_WAITING_MAX: Final = 1_000_000
"""Tokens in memory, some 90 MB. Further ones stay in their sinks for good."""
_LAST_SECONDS: Final = 1.0


class DeliveryListener(Protocol):
    """Learns what becomes of outputs. Called on the event loop; must not block."""

    def epoch_wanted(self, reason: str) -> None:
        """Many outputs wait for an epoch, so one is wanted."""
        ...

    def output_refused(self, output: Output, reason: str) -> None:
        """A sink has refused this output for good. The output was put aside."""
        ...

    def output_diverged(self, output: Output) -> None:
        """A sink has another payload with this output's token."""
        ...

    def sink_failing(self, sink: str, reason: str) -> None:
        """A sink does not take outputs now. It is tried again."""
        ...

    def sink_fenced(self, reason: str) -> None:
        """A sink says that this process is a zombie."""
        ...


class OutputDelivery(Part):
    """Delivers all outputs of one participant to their sinks.

    Raises:
        ConfigError: Two sinks have the same name.
    """

    def __init__(
        self,
        sinks: Sequence[Sink],
        roster: Roster,
        *,
        cluster: Callable[[], ClusterIdentity],
        fenced_as: Callable[[], str],
        participant: str,
        durability: Durability,
        clock: Clock,
        tasks: TaskSet,
        listener: DeliveryListener,
        lease: LeaseKeeper,
        changed: Callable[[], None] = lambda: None,
        delivered: Callable[[Sequence[bytes]], None] = lambda _: None,
        stands_in: bool = False,
    ) -> None:
        self._stands_in = stands_in
        self._sinks = {each.name: each for each in sinks}
        if len(self._sinks) < len(sinks):
            raise ConfigError("sinks", "two of them have the same name")
        self._hosts = roster.by_id
        self._cluster = cluster
        self._fenced_as = fenced_as
        """Returns the cluster's identity for fencing tokens; "": the cluster has only a name."""
        self._participant = participant
        self._clock = clock
        self._tasks = tasks
        self._listener = listener
        self._changed = changed
        """Called when outputs have left."""
        self._delivered = delivered
        """Called with the ids of outputs that sinks have taken."""
        self._lease = lease if durability == "turn" else None
        """None: only a commit releases outputs, so a participant that is cut off has no new ones."""
        self.closes_sinks = True
        """False: another driver goes on with them."""
        self._outbox = Outbox(self._sinks, durability=durability)
        self.expiry = TokenExpiry(self._sinks, cluster, tasks)
        self._writer = FencingToken(participant, 0, 0)
        self._doubts: dict[str, tuple[int, Alert]] = {}
        """Sink -> the end of its alert, and the alert."""
        self._opened: set[str] = set()
        self._emits_refused = ""
        self._waiting: list[DeliverBatch] = []
        """Batches that were ordered before this participant had a fencing token."""
        self._timer: Cancellable | None = None
        self._closed = False

    # --- from the participant -----------------------------------------------------------------------------------------

    def enter(self, incarnation: int, session: int) -> None:
        """Use a new fencing token from now on. Sinks are opened again, so that they refuse older ones."""
        writer = FencingToken(self._participant, incarnation, session).of(self._fenced_as())
        if writer == self._writer:
            return
        self._writer = writer
        self._opened.clear()
        # Tell each sink of the new session at once. If this waited for the first output, a zombie could still write
        # until then.
        for name in self._sinks:
            self._tasks.spawn(self._open(name), name=f"open sink {name}")
        waiting, self._waiting = self._waiting, []
        for effect in waiting:
            self._spawn(effect)

    def emitted(self, host: AgentHost, outputs: Sequence[tuple[bytes, str, bytes]]) -> None:
        """A turn has just committed, with these outputs."""
        self._step(OutputsEmitted(agent=host.id, outputs=outputs))

    def cut(self, epoch: int) -> None:
        """The local state of this epoch has just been frozen."""
        self.expiry.cut(epoch)
        self._step(CutTaken(epoch=Epoch(epoch)))

    def committed(self, epoch: int) -> None:
        """The epoch is committed."""
        self.expiry.committed(epoch)
        self._step(EpochCommitted(epoch=Epoch(epoch)))

    def dropped(self, epoch: int) -> None:
        """The epoch has ended without being committed."""
        self._step(EpochDropped(epoch=Epoch(epoch)))

    def cleared(self, clearance: Clearance | None) -> None:
        """The leader has said how far rules let outputs leave."""
        self._step(ClearanceChanged(clearance=clearance))

    def entered(self, effect: EnterTopology) -> None:
        """Outputs that came with their agents need a new epoch, if they wait for a rule."""
        del effect
        if self._outbox.holds:
            self._tasks.spawn(self._want_epoch(), name="epoch for a rule")

    async def _want_epoch(self) -> None:
        """A task, because the machine takes no event before all effects of the topology are carried out."""
        if self._outbox.lacks_epoch:
            self._listener.epoch_wanted("outputs wait for a rule")

    @property
    def withheld(self) -> bool:
        return self._outbox.withheld

    def logged(self, through: int) -> None:
        """The write-ahead log has the turns that emitted the outputs up to this number. See `newest`."""
        self._step(TurnsLogged(through=through))

    @property
    def newest(self) -> int:
        """Number of the newest output. The write-ahead log remembers it for each batch of turns."""
        return self._outbox.newest

    def check(self, hosts: Iterable[AgentHost]) -> None:
        """Check that each output of these loaded agents has a sink here. An agent on demand is carried otherwise.

        Raises:
            RecoveryError: A sink of another agent is missing. The error names agent and sink.
        """
        for host in hosts:
            missing = [output.sink for output in host.outputs.values() if output.sink not in self._sinks]
            if not missing or self._keeps_outputs(host):
                continue
            known = ", ".join(sorted(self._sinks)) or "none"
            problem = (
                f"holds outputs for sink {missing[0]!r}, and {self._participant} has no such sink (its sinks: {known})"
            )
            if not host.may_carry_own_version:
                raise RecoveryError(f"agent {host.id} {problem}")
            host.carry_loaded_state(f"it {problem}")

    def _keeps_outputs(self, host: AgentHost) -> bool:
        """Whether an agent's outputs wait for its next host: it does not run here, and one of its sinks is missing."""
        passes_through = self._stands_in or host.lacks_code
        return passes_through and any(output.sink not in self._sinks for output in host.outputs.values())

    def restored(self, hosts: Sequence[AgentHost], *, epoch: int) -> None:
        """Agents were loaded from a committed epoch. Drop all older outputs, and release those that came with the agents.

        Args:
            hosts: All agents that are here now. `AgentHost.load` has given them their outputs from the epoch.
            epoch: The epoch from which they come; 0: the start of the cluster.
        """
        self.check(hosts)
        self._step(OutboxReset())
        self.release(hosts, epoch=epoch)

    def added(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            host.sinks, host.emits_refused = self._sinks, self._emits_refused

    def release(self, hosts: Iterable[AgentHost], *, epoch: int) -> None:
        """Release the outputs that these agents have brought from a committed epoch."""
        for host in hosts:
            if self._keeps_outputs(host):
                continue
            held, host.outputs = tuple(host.outputs.values()), {}
            self._step(OutputsRestored(agent=host.id, outputs=held, through=epoch))

    @property
    def waiting(self) -> int:
        """Number of outputs that no sink has acknowledged, including those that wait for an epoch."""
        return self._outbox.waiting

    @property
    def delivering(self) -> bool:
        """Whether a sink is at work."""
        return self._outbox.on_the_way > 0

    def alerts(self) -> list[Alert]:
        """One for each sink that had an output in doubt within a day."""
        if self._doubts:
            self._doubts = {sink: each for sink, each in self._doubts.items() if self._clock.now() < each[0]}
        return [alert for _, alert in self._doubts.values()]

    def _note_doubt(self, output: Output, reason: str) -> None:
        count = self._doubts[output.sink][1].count + 1 if output.sink in self._doubts else 1
        alert = Alert(kind=OUTPUT_IN_DOUBT, agent=output.agent, count=count, detail=f"sink {output.sink}: {reason}")
        self._doubts[output.sink] = self._clock.now() + _DOUBT_ALERT_NS, alert

    def statistics(self) -> dict[str, int]:
        """Counts since the start, and what is held now."""
        return {f"outputs_{name}": value for name, value in self._outbox.statistics().items()}

    def stop(self) -> None:
        """Deliver nothing more, because the participant is fenced or ends."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()

    async def close(self) -> None:
        """Close the sinks. Call this after the tasks have ended."""
        self.stop()
        await self.expiry.close()
        for sink in self._sinks.values() if self.closes_sinks else ():
            try:
                await sink.close()
            except Exception as error:  # noqa: BLE001 - a user's sink: the others are to be closed as well
                log.warning("sink %s does not close: %s", sink.name, error)

    # --- machine ------------------------------------------------------------------------------------------------------

    def _step(self, event: OutboxEvent) -> None:
        if self._closed:
            return
        for effect in self._outbox.step(event, self._clock.now()):
            self._carry_out(effect)

    def _carry_out(self, effect: OutboxEffect) -> None:
        match effect:
            case HoldOutputs():
                held = self._hosts[effect.agent].outputs
                for number, output in enumerate(effect.outputs, effect.first):
                    held[number] = output
            case LetGoOutputs():
                gone: list[bytes] = []
                for agent, number in effect.outputs:
                    host = self._hosts.get(agent)
                    if host is not None and number in host.outputs:
                        gone.append(host.outputs.pop(number).id)
                self._delivered(gone)
                self._changed()
            case DeliverBatch():
                if self._writer.session:
                    self._spawn(effect)
                else:
                    self._waiting.append(effect)
            case TellDiverged():
                output = effect.output
                log.warning(
                    "agent %s: sink %s has another payload for output %s", output.agent, output.sink, output.id.hex()
                )
                self._listener.output_diverged(output)
            case PutOutputAside():
                output = effect.output
                log.error(
                    "agent %s: sink %s refuses output %s: %s", output.agent, output.sink, output.id.hex(), effect.reason
                )
                if effect.reason.startswith(IN_DOUBT):
                    self._note_doubt(output, effect.reason)
                self._listener.output_refused(output, effect.reason)
            case TellSinkFailing():
                log.warning("sink %s fails and is tried again: %s", effect.sink, effect.reason)
                self._listener.sink_failing(effect.sink, effect.reason)
            case WantEpoch():
                self._listener.epoch_wanted(effect.reason)
            case RefuseEmits():
                self._emits_refused = effect.reason
                for host in self._hosts.values():
                    host.emits_refused = effect.reason
            case SetOutboxTimer():
                if self._timer is not None:
                    self._timer.cancel()
                self._timer = self._clock.call_at(effect.at, self._time_came)
            case EndFenced():
                self._listener.sink_fenced(effect.reason)
            case _:
                assert_never(effect)

    def _time_came(self) -> None:
        self._timer = None
        self._step(OutboxTimerFired())

    # --- sinks --------------------------------------------------------------------------------------------------------

    def _spawn(self, effect: DeliverBatch) -> None:
        self._tasks.spawn(self._deliver(effect), name=f"deliver to {effect.sink}")

    async def _open(self, name: str) -> None:
        writer = self._writer
        try:
            await self._sinks[name].open(writer)
        except FencedError as error:
            if writer == self._writer:
                self._fenced(name, 0, error)
        except Exception as error:  # noqa: BLE001 - a user's sink: each delivery tries again
            log.warning("sink %s does not open yet: %s", name, error)
        else:
            if writer == self._writer:
                self._opened.add(name)

    def _fenced(self, sink: str, batch: int, error: FencedError) -> None:
        final = not isinstance(error, OlderIncarnation)
        self._step(SinkFenced(sink=sink, batch=batch, reason=str(error), final=final))

    async def _deliver(self, effect: DeliverBatch) -> None:
        sink = self._sinks[effect.sink]
        writer, cluster = self._writer, self._cluster()
        outputs = [
            SinkOutput(output_token(cluster, output.sink, output.id), output.agent, output.payload, output.after)
            for output in effect.outputs
        ]
        fp("output.before_deliver")
        try:
            if effect.sink not in self._opened:
                await sink.open(writer)
                self._opened.add(effect.sink)
            if self._lease is not None:
                await self._lease.wait()
            receipts = _checked(effect.sink, await sink.deliver(writer, outputs), len(outputs))
        except FencedError as error:
            self._fenced(effect.sink, effect.batch, error)
        except Exception as error:  # noqa: BLE001 - a user's sink may raise anything: it is tried again
            reason = str(error) or type(error).__name__
            self._step(BatchFailed(sink=effect.sink, batch=effect.batch, reason=reason))
        else:
            fp("output.after_deliver")
            self.expiry.received(effect.sink, writer.incarnation, outputs)
            self._step(BatchDelivered(sink=effect.sink, batch=effect.batch, receipts=receipts))


def _checked(sink: str, receipts: Sequence[Receipt], count: int) -> Sequence[Receipt]:
    """Check the number of receipts, since the sink may be a user's own."""
    if len(receipts) != count:
        raise SinkError(sink, f"gave {len(receipts)} receipts for {count} outputs")
    return receipts


class TokenExpiry:
    """Follows the tokens of one participant's sinks from the receipt to the note."""

    def __init__(self, sinks: Mapping[str, Sink], cluster: Callable[[], str], tasks: TaskSet) -> None:
        self._sinks: dict[str, Any] = {name: sink for name, sink in sinks.items() if hasattr(sink, "expire_tokens")}
        self._cluster = cluster
        self._tasks = tasks
        self._waiting: dict[tuple[str, int, int], list[str]] = {}
        """(sink, incarnation, newest cut at the receipt) -> tokens."""
        self._count = self._cut = self._committed = 0
        self._now: tuple[int, int, Ancestry] | None = None
        """The newest committed epoch, with its horizon and ancestry."""
        self._told: dict[str, int] = {}
        """Sink -> the horizon that it knows."""
        self._busy: set[str] = set()
        self._failing: set[str] = set()

    def received(self, sink: str, incarnation: int, outputs: Sequence[SinkOutput]) -> None:
        """A sink has given receipts for these."""
        if sink in self._sinks and self._count < _WAITING_MAX:
            self._waiting.setdefault((sink, incarnation, self._cut), []).extend(each.token for each in outputs)
            self._count += len(outputs)

    def cut(self, epoch: int) -> None:
        """Later receipts are not in this epoch."""
        self._cut = max(self._cut, epoch)

    def committed(self, epoch: int) -> None:
        """An epoch that was cut here is committed."""
        self._committed = max(self._committed, epoch)

    def advance(self, horizon: int | None, ancestry: Ancestry) -> None:
        """Tell the sinks of the epoch that has just committed. None: all epochs are kept, and so are all tokens."""
        self._now = None if horizon is None else (self._committed, horizon, ancestry)
        # A rollback may have undone outputs of an earlier incarnation.
        self._drop([key for key in self._waiting if horizon is None or key[1] != ancestry.incarnation])
        for name in sorted(self._sinks.keys() - self._busy):
            self._busy.add(name)
            self._tasks.spawn(self._tell(name), name=f"old tokens of {name}")

    async def close(self) -> None:
        """Tell what the last epoch has settled. A program that runs for a moment has no other."""
        try:
            for name in sorted(self._busy | {key[0] for key in self._waiting}):
                async with asyncio.timeout(_LAST_SECONDS):
                    await self._tell(name)
        except TimeoutError:
            log.info("a sink does not answer: it keeps the newest tokens for good")

    def _drop(self, keys: list[tuple[str, int, int]]) -> None:
        self._count -= sum(len(self._waiting.pop(key, ())) for key in keys)

    async def _tell(self, name: str) -> None:
        more = False
        while self._now is not None:
            epoch, horizon, ancestry = self._now
            keys = [key for key in self._waiting if key[:2] == (name, ancestry.incarnation) and key[2] < epoch]
            if not (keys or more or horizon > self._told.get(name, 0)):
                break
            tokens = [token for key in keys for token in self._waiting[key]]
            try:
                more = await self._sinks[name].expire_tokens(Expiry(self._cluster(), epoch, tokens, horizon, ancestry))
            except SinkError as error:
                level = logging.DEBUG if name in self._failing else logging.WARNING
                log.log(level, "old tokens are not deleted; it is tried again with each epoch: %s", error)
                self._failing.add(name)
                break
            self._failing.discard(name)
            self._told[name] = horizon
            self._drop(keys)
        self._busy.discard(name)
