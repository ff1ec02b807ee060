"""Delivers agents' outputs to sinks once they can no longer be rolled back.

This is the I/O side of the `participant.machine.outbox` state machine. Undelivered outputs are kept with their agents,
so snapshots include them.

Sinks deduplicate by each output's *token*. `TokenExpiry` tells them which tokens they can eventually delete
(`participant.sinks.expiry`). If that fails, the tokens are merely kept.

The *clearance* is the epoch up to which user-defined rules allow outputs to be released.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeAlias, assert_never

from msgspec.structs import replace

from participant.agents.hosting import saved_state
from participant.machine.outbox import (
    BATCH_OUTPUTS_MAX,
    BatchDelivered,
    BatchFailed,
    BatchRejected,
    ClearanceChanged,
    CutTaken,
    DeliverBatch,
    DiscardOutputs,
    Durability,
    EndFenced,
    EpochCommitted,
    EpochDropped,
    HoldOutputs,
    Outbox,
    OutboxEffect,
    OutboxEvent,
    OutboxReset,
    OutboxTimerFired,
    Outcome,
    OutputsEmitted,
    OutputsRestored,
    PutOutputAside,
    RefuseEmits,
    ReportDiverged,
    ReportSinkFailing,
    SetOutboxTimer,
    SinkFenced,
    TurnsLogged,
    WantEpoch,
    reject_doubtful,
)
from participant.runtime.base.part import Part
from participant.sinks.base import BatchRefused, Sink, SinkError, SinkOutput
from participant.sinks.expiry import Expiry
from protocol.control.alerts import OUTPUT_IN_DOUBT, SINK_FAILING, Alert, one_line
from protocol.errors import ConfigError, FencedError, RecoveryError
from protocol.ids import AgentId, ClusterIdentity, Epoch
from protocol.outputs.output import FencingToken, OlderIncarnation, Output, output_token
from protocol.system.failpoints import fp
from protocol.system.uptime import read_clocks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import EnterTopology
    from participant.runtime.base.clock import Cancellable, Clock
    from participant.runtime.base.tasks import TaskSet
    from participant.runtime.shared.lease import LeaseManager
    from participant.runtime.shared.roster import Roster
    from protocol.control.rules import Clearance
    from protocol.restore.ancestry import Ancestry

log = logging.getLogger("cleancut.participant.outputs")

_Answer: TypeAlias = BatchDelivered | BatchRejected | BatchFailed

_DOUBT_ALERT_NS: Final = 86_400 * 10**9

_WAITING_MAX: Final = 1_000_000
"""The maximum number of tokens tracked for expiry, about 90 MB. Further tokens stay in their sinks permanently."""
_LAST_SECONDS: Final = 1.0


class DeliveryListener(Protocol):
    """Notified of delivery events. Called on the event loop; must not block."""

    def epoch_wanted(self, reason: str) -> None:
        """Request an epoch, because outputs are waiting for one."""
        ...

    def output_refused(self, output: Output, reason: str) -> None:
        """A sink has permanently refused this output, which will not be retried."""
        ...

    def output_diverged(self, output: Output) -> None:
        """A sink has another payload with this output's token."""
        ...

    def sink_failing(self, sink: str, reason: str) -> None:
        """A delivery to a sink has failed, and will be retried."""
        ...

    def sink_fenced(self, reason: str) -> None:
        """A sink has fenced this process, because a newer one has replaced it."""
        ...


class OutputDelivery(Part):
    """Delivers all outputs of one participant to their sinks.

    Raises:
        ConfigError: Two sinks have the same name, or one asks for an impossible size of batches.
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
        lease: LeaseManager,
        changed: Callable[[], None] = lambda: None,
        delivered: Callable[[Sequence[bytes]], None] = lambda _: None,
        has_room: Callable[[], None] = lambda: None,
        keep_refused: Callable[[Output, str], None] = lambda _output, _reason: None,
        is_here: Callable[[str], bool] = lambda _: True,
        stands_in: bool = False,
    ) -> None:
        self._keep_refused = keep_refused
        """Makes a dead letter of a refused output."""
        self._expiring: dict[str, Any] = {sink.name: sink for sink in sinks if getattr(sink, "forgets_keys", False)}
        """The sinks that are told how old a restored output is, because their services forget keys."""
        self._present_names: dict[bytes, AgentId] = {}
        """By id, for the restored outputs whose agents have been renamed since."""
        self._restored_ids: set[bytes] = set()
        """Outputs for those sinks that an earlier process may have sent, and this one has not."""
        self._has_room = has_room
        """Called when the turns that could not emit should run again."""
        self._was_full = False
        self._diverged_by_sink: Counter[str] = Counter()
        self._is_here = is_here
        self._is_recovery_worker = stands_in
        self._sinks = {sink.name: sink for sink in sinks}
        if len(self._sinks) < len(sinks):
            raise ConfigError("sinks", "two sinks have the same name")
        self._hosts = roster.by_id
        self._cluster = cluster
        self._fenced_as = fenced_as
        """Returns the cluster's identity for fencing tokens, or "" if it has only a name."""
        self._participant = participant
        self._clock = clock
        self._tasks = tasks
        self._listener = listener
        self._changed = changed
        """Called when outputs have been removed from their agents."""
        self._delivered = delivered
        """Called with the ids of outputs that sinks have accepted."""
        self._lease = lease if durability == "turn" else None
        """Not needed with durability ``epoch``: only a commit releases outputs, and a partitioned process sees none."""
        self.closes_sinks = True
        """False if another driver will keep using the sinks."""
        self._outbox = Outbox(self._sinks, batch_sizes=_batch_sizes(sinks), durability=durability)
        self.expiry = TokenExpiry(self._sinks, cluster, tasks)
        self._writer = FencingToken(participant, 0, 0)
        self._doubts: dict[str, tuple[int, Alert]] = {}
        """Sink -> when its alert expires, and the alert."""
        self._opened: set[str] = set()
        self._emits_refused = ""
        self._waiting: list[DeliverBatch] = []
        """Batches that became ready before this participant had a fencing token."""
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
        waiting = self._waiting
        self._waiting = []
        for effect in waiting:
            self._spawn(effect)

    def emitted(self, host: AgentHost, outputs: Sequence[tuple[bytes, str, bytes]]) -> None:
        """A turn has just committed, with these outputs."""
        at = read_clocks().wall if self._expiring else 0
        self._step(OutputsEmitted(agent=host.id, outputs=outputs, at=at))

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
        """Apply the leader's decision on which outputs the user's invariant rules allow to be delivered."""
        self._step(ClearanceChanged(clearance=clearance))

    def entered(self, effect: EnterTopology) -> None:
        """Outputs that came with their agents need a new epoch, if they wait for a rule."""
        del effect
        if self._outbox.holds:
            self._tasks.spawn(self._want_epoch(), name="epoch for a rule")

    async def _want_epoch(self) -> None:
        """Request an epoch from a task, since the state machine accepts no event while it applies a topology."""
        if self._outbox.lacks_epoch:
            self._listener.epoch_wanted("outputs wait for a rule")

    @property
    def is_congested(self) -> bool:
        return self._outbox.is_congested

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
        """Check that every pending output of these loaded agents has a sink here.

        An on-demand agent with a missing sink is carried instead: its state is kept, but it runs no turns.

        Raises:
            RecoveryError: A sink is missing for an agent that cannot be carried.
        """
        for host in hosts:
            missing = [output.sink for output in host.outputs.values() if output.sink not in self._sinks]
            if not missing or self._keeps_outputs(host):
                continue
            known = ", ".join(sorted(self._sinks)) or "none"
            problem = (
                f"holds outputs for sink {missing[0]!r}, and {self._participant} has no such sink (its sinks: {known})"
            )
            if not saved_state.may_carry_own_version(host):
                raise RecoveryError(f"agent {host.id} {problem}")
            saved_state.carry_loaded_state(host, f"it {problem}")

    def _keeps_outputs(self, host: AgentHost) -> bool:
        """Whether an agent's outputs wait for its next host: it does not run here, and one of its sinks is missing."""
        passes_through = self._is_recovery_worker or host.lacks_code
        return passes_through and any(output.sink not in self._sinks for output in host.outputs.values())

    def restored(self, hosts: Sequence[AgentHost], *, epoch: int) -> None:
        """Replace all pending outputs with those of agents restored from a committed epoch, and release them.

        Args:
            hosts: All agents that are here now. `AgentHost.load` has given them their outputs from the epoch.
            epoch: The epoch they were restored from, or 0 for the start of the cluster.
        """
        self.check(hosts)
        self._step(OutboxReset())
        self._restored_ids.clear()
        self._present_names.clear()
        self.release(hosts, epoch=epoch)

    def added(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            host.sinks = self._sinks
            host.emit_refusal = self._emits_refused

    def release(self, hosts: Iterable[AgentHost], *, epoch: int) -> None:
        """Release the outputs that these agents have brought from a committed epoch."""
        for host in hosts:
            if self._keeps_outputs(host):
                continue
            held = tuple(host.outputs.values())
            host.outputs = {}
            self._present_names.update((output.id, host.id) for output in held if output.agent != host.id)
            self._restored_ids.update(output.id for output in held if output.at and output.sink in self._expiring)
            self._step(OutputsRestored(agent=host.id, outputs=held, through=epoch))

    @property
    def waiting(self) -> int:
        """Number of outputs that no sink has acknowledged, including those that wait for an epoch."""
        return self._outbox.waiting

    @property
    def delivering(self) -> bool:
        """Whether a delivery is in progress."""
        return self._outbox.in_flight > 0

    def alerts(self) -> list[Alert]:
        """Return the sinks' own alerts, their outages, and their outputs in doubt of the last day."""
        if self._doubts:
            self._doubts = {sink: doubt for sink, doubt in self._doubts.items() if self._clock.now() < doubt[0]}
        own = [getattr(sink, "alert", None) for sink in self._sinks.values()]
        alerts = [alert for _, alert in self._doubts.values()] + [alert for alert in own if isinstance(alert, Alert)]
        for sink, reason in self._outbox.outages(self._clock.now()).items():
            alerts.append(Alert(kind=SINK_FAILING, detail=one_line(f"sink {sink}: {reason}")))
        return alerts

    def _record_doubt(self, output: Output, reason: str) -> None:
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
                log.warning("cannot close sink %s: %s", sink.name, error)

    # --- machine ------------------------------------------------------------------------------------------------------

    def _step(self, event: OutboxEvent) -> None:
        if self._closed:
            return
        for effect in self._outbox.step(event, self._clock.now()):
            self._execute(effect)

    def _execute(self, effect: OutboxEffect) -> None:
        match effect:
            case HoldOutputs():
                held = self._hosts[effect.agent].outputs
                for number, output in enumerate(effect.outputs, effect.first):
                    held[number] = output
            case DiscardOutputs():
                self._discard(effect)
            case DeliverBatch():
                if self._writer.session:
                    self._spawn(effect)
                else:
                    self._waiting.append(effect)
            case ReportDiverged():
                self._report_diverged(effect)
            case PutOutputAside() if effect.output.is_doubtful:
                self._keep_as_dead_letter(effect.output, effect.reason)
            case PutOutputAside():
                self._put_aside(effect)
            case ReportSinkFailing():
                log.warning("sink %s failed and will be retried: %s", effect.sink, effect.reason)
                self._listener.sink_failing(effect.sink, effect.reason)
            case WantEpoch():
                self._listener.epoch_wanted(effect.reason)
            case RefuseEmits():
                self._emits_refused = effect.reason
                self._was_full |= bool(effect.reason)
                for host in self._hosts.values():
                    host.emit_refusal = effect.reason
            case SetOutboxTimer():
                if self._timer is not None:
                    self._timer.cancel()
                self._timer = self._clock.call_at(effect.at, self._on_timer)
            case EndFenced():
                self._listener.sink_fenced(effect.reason)
            case _:
                assert_never(effect)

    def _discard(self, effect: DiscardOutputs) -> None:
        delivered_ids: list[bytes] = []
        for agent, number in effect.outputs:
            host = self._hosts.get(agent)
            if host is not None and number in host.outputs:
                delivered_ids.append(host.outputs.pop(number).id)
        self._delivered(delivered_ids)
        self._changed()
        if self._was_full and not self.is_congested:
            self._was_full = False
            self._has_room()

    def _report_diverged(self, effect: ReportDiverged) -> None:
        output = effect.output
        self._diverged_by_sink[output.sink] += 1
        count = self._diverged_by_sink[output.sink]
        # A restore with fixed code may change every output of a stream, so warnings thin out.
        log.log(
            logging.WARNING if count.bit_count() == 1 else logging.DEBUG,
            "agent %s: sink %s already accepted a different payload for output %s, and keeps it (%d so far)",
            output.agent,
            output.sink,
            output.id.hex(),
            count,
        )
        self._listener.output_diverged(output)

    def _put_aside(self, effect: PutOutputAside) -> None:
        output = effect.output
        log.error("agent %s: sink %s refuses output %s: %s", output.agent, output.sink, output.id.hex(), effect.reason)
        self._keep_as_dead_letter(output, effect.reason)
        if effect.in_doubt:
            self._record_doubt(output, effect.reason)
        self._listener.output_refused(output, effect.reason)

    def _keep_as_dead_letter(self, output: Output, reason: str) -> None:
        agent = self._present_names.get(output.id, output.agent)
        self._keep_refused(replace(output, agent=agent), reason)

    def _on_timer(self) -> None:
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
            log.warning("cannot open sink %s yet: %s", name, _failure_reason(name, error))
        else:
            if writer == self._writer:
                self._opened.add(name)

    def _fenced(self, sink: str, batch: int, error: FencedError) -> None:
        final = not isinstance(error, OlderIncarnation)
        self._step(SinkFenced(sink=sink, batch=batch, reason=str(error), final=final))

    def _report_ages(self, outputs: Sequence[Output]) -> None:
        for output in outputs:
            if output.id in self._restored_ids:
                self._restored_ids.remove(output.id)
                token = output_token(self._cluster(), output.sink, output.id)
                self._expiring[output.sink].assume_sent(token, output.at / 1e9)

    def _check_refusals_can_be_kept(self, outputs: Sequence[Output], answer: _Answer) -> None:
        """Have a batch retried while a rollback or a move could lose a forgotten agent's new dead letter."""
        for output, receipt in zip(outputs, answer.receipts, strict=True):
            if receipt is None:
                becomes_dead_letter = isinstance(answer, BatchRejected) and len(outputs) == 1
            else:
                becomes_dead_letter = receipt.outcome is Outcome.REFUSED
            if not (becomes_dead_letter or output.is_doubtful):
                continue
            host = self._hosts.get(output.agent)
            if host is not None and host.forgotten and not self._is_here(output.agent):
                raise SinkError(output.sink, f"refuses an output of {output.agent}, which is not placed yet")

    async def _deliver(self, effect: DeliverBatch) -> None:
        sink = self._sinks[effect.sink]
        writer = self._writer
        cluster = self._cluster()
        outputs = [
            SinkOutput(output_token(cluster, output.sink, output.id), output.agent, output.payload, output.after)
            for output in effect.outputs
        ]
        if self._restored_ids:
            self._report_ages(effect.outputs)
        fp("output.before_deliver")
        try:
            if effect.sink not in self._opened:
                await sink.open(writer)
                self._opened.add(effect.sink)
            if self._lease is not None:
                await self._lease.wait()
            answer = reject_doubtful(effect) or await _answer_of(sink, writer, effect.batch, outputs)
            self._check_refusals_can_be_kept(effect.outputs, answer)
        except FencedError as error:
            self._fenced(effect.sink, effect.batch, error)
        except Exception as error:  # noqa: BLE001 - a user's sink may raise anything: it is tried again
            reason = _failure_reason(effect.sink, error)
            self._step(BatchFailed(sink=effect.sink, batch=effect.batch, reason=reason))
        else:
            fp("output.after_deliver")
            answered = [output for output, receipt in zip(outputs, answer.receipts, strict=True) if receipt is not None]
            self.expiry.received(effect.sink, writer.incarnation, answered)
            self._step(answer)


def _failure_reason(sink: str, error: Exception) -> str:
    """Describe an error without the sink's name, which logs and alerts add."""
    return str(error).removeprefix(f"sink {sink}: ") or type(error).__name__


async def _answer_of(sink: Sink, writer: FencingToken, batch: int, outputs: Sequence[SinkOutput]) -> _Answer:
    """Deliver a batch, and check the answer, since the sink may be a user's own."""
    try:
        receipts = await sink.deliver(writer, outputs)
    except BatchRefused as refusal:
        known = [refusal.receipts.get(output.token) for output in outputs]
        return BatchRejected(sink=sink.name, batch=batch, reason=str(refusal.reason), receipts=known)
    except SinkError as failure:
        has_taken_a_part = getattr(sink.deliver, "keeps_receipts", False) and failure.receipts
        if not has_taken_a_part:
            raise
        known = [failure.receipts.get(output.token) for output in outputs]
        return BatchFailed(sink=sink.name, batch=batch, reason=_failure_reason(sink.name, failure), receipts=known)
    if len(receipts) != len(outputs):
        raise SinkError(sink.name, f"gave {len(receipts)} receipts for {len(outputs)} outputs")
    return BatchDelivered(sink=sink.name, batch=batch, receipts=receipts)


def _batch_sizes(sinks: Iterable[Sink]) -> dict[str, int]:
    sizes = {sink.name: getattr(sink, "outputs_per_batch", BATCH_OUTPUTS_MAX) for sink in sinks}
    for name, size in sizes.items():
        if not isinstance(size, int) or size < 1:
            raise ConfigError("sinks", f"outputs_per_batch of sink {name} must be a positive integer, got {size!r}")
    return sizes


class TokenExpiry:
    """Tracks the tokens of delivered outputs until a committed epoch covers them, then reports them to the sinks."""

    def __init__(self, sinks: Mapping[str, Sink], cluster: Callable[[], str], tasks: TaskSet) -> None:
        self._sinks: dict[str, Any] = {name: sink for name, sink in sinks.items() if hasattr(sink, "expire_tokens")}
        self._cluster = cluster
        self._tasks = tasks
        self._waiting: dict[tuple[str, int, int], list[str]] = {}
        """(sink, incarnation, newest cut at the receipt) -> tokens."""
        self._count = self._cut = self._committed = 0
        self._latest: tuple[int, int, Ancestry] | None = None
        """The newest committed epoch, the horizon (before which no rollback can go), and the rollback history."""
        self._reported: dict[str, int] = {}
        """Sink -> the last horizon reported to it."""
        self._busy: set[str] = set()
        self._failing: set[str] = set()

    def received(self, sink: str, incarnation: int, outputs: Sequence[SinkOutput]) -> None:
        """Track outputs that a sink has acknowledged."""
        if sink in self._sinks and self._count < _WAITING_MAX:
            self._waiting.setdefault((sink, incarnation, self._cut), []).extend(output.token for output in outputs)
            self._count += len(outputs)

    def cut(self, epoch: int) -> None:
        """Later receipts are not in this epoch."""
        self._cut = max(self._cut, epoch)

    def committed(self, epoch: int) -> None:
        """An epoch that was cut here is committed."""
        self._committed = max(self._committed, epoch)

    def advance(self, horizon: int | None, ancestry: Ancestry) -> None:
        """Report the newly committed epoch to the sinks. Without a horizon, all epochs and tokens are kept."""
        self._latest = None if horizon is None else (self._committed, horizon, ancestry)
        # A rollback may have undone outputs of an earlier incarnation.
        self._drop([key for key in self._waiting if horizon is None or key[1] != ancestry.incarnation])
        for name in sorted(self._sinks.keys() - self._busy):
            self._busy.add(name)
            self._tasks.spawn(self._report(name), name=f"old tokens of {name}")

    async def close(self) -> None:
        """Report the final epoch's tokens. A short-lived program has no other epoch."""
        try:
            for name in sorted(self._busy | {key[0] for key in self._waiting}):
                async with asyncio.timeout(_LAST_SECONDS):
                    await self._report(name)
        except TimeoutError:
            log.info("a sink timed out at shutdown, so its newest deduplication tokens will never expire")

    def _drop(self, keys: list[tuple[str, int, int]]) -> None:
        self._count -= sum(len(self._waiting.pop(key, ())) for key in keys)

    async def _report(self, name: str) -> None:
        more = False
        while self._latest is not None:
            epoch, horizon, ancestry = self._latest
            keys = [key for key in self._waiting if key[:2] == (name, ancestry.incarnation) and key[2] < epoch]
            if not (keys or more or horizon > self._reported.get(name, 0)):
                break
            tokens = [token for key in keys for token in self._waiting[key]]
            try:
                more = await self._sinks[name].expire_tokens(Expiry(self._cluster(), epoch, tokens, horizon, ancestry))
            except SinkError as error:
                level = logging.DEBUG if name in self._failing else logging.WARNING
                log.log(level, "cannot delete a sink's old deduplication tokens; retrying at each epoch: %s", error)
                self._failing.add(name)
                break
            self._failing.discard(name)
            self._reported[name] = horizon
            self._drop(keys)
        self._busy.discard(name)
