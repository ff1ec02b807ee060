"""Schedules turns. A turn is one agent's handling of one message, and commits atomically.

`TurnScheduler` decides which agent may run. Its collaborators each own one part of the state:
    * `ReadyQueue` has the agents in memory, and the order in which they run.
    * `WakeUps` queues an agent when its timer or retry is due.
    * `Admitter` keeps agents out of that queue, and out of memory, while the participant is overloaded.
    * `TurnExecutor` runs a turn and commits it. `HandlerTasks` has the tasks of those that await.
    * `FailedTurns` ends the turns that do not commit.
    * `CommitBatch` logs committed turns, and then sends their messages.

Rules:
    * Each agent runs one turn at a time. A participant's agents are scheduled fairly.
    * Turns run back to back for `TURN_SLICE_NS` of real time. Then the event loop serves the sockets.
    * A snapshot cut never waits for a turn: it sees the state from before any running turn.
    * To stop, roll back, hand over or suspend a turn, the scheduler *abandons* it, and its message runs again later.
      The turn is closed before its handler sees `asyncio.CancelledError`. Otherwise the handler's ``except`` block
      could refund a payment, whose receipt the next run would replay as if it were still valid.

A *parked* turn waits for an operator's decision. A *signal* is a reply, cancellation or deadlock probe, and reaches no
handler. A *plain* message is neither a signal nor a request.
"""

from __future__ import annotations

import contextlib
import contextvars
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from participant.agents.admission.backlog import Backlog
from participant.agents.admission.flows import Flows
from participant.agents.admission.turn_queue import TurnQueue
from participant.agents.failures.retries import Retries
from participant.agents.hosting.cancelling import mark_of, why_left_out
from participant.runtime.base.part import Part
from participant.runtime.base.repeated_errors import RepeatedErrors
from participant.runtime.execution.steps.inner import only_waits
from participant.runtime.execution.turns.admitter import Admitter
from participant.runtime.execution.turns.blocking import BlockingTurns
from participant.runtime.execution.turns.calls import CallRunner
from participant.runtime.execution.turns.cancelling import Canceller
from participant.runtime.execution.turns.commit_batch import CommitBatch
from participant.runtime.execution.turns.commits import Commits
from participant.runtime.execution.turns.executor import TurnExecutor
from participant.runtime.execution.turns.failed_turns import FailedTurns
from participant.runtime.execution.turns.guarded_tasks import agent_of
from participant.runtime.execution.turns.handler_tasks import HandlerTask, HandlerTasks
from participant.runtime.execution.turns.ready_queue import ReadyQueue, ScheduledAgent
from participant.runtime.execution.turns.suspension import waits_of
from participant.runtime.execution.turns.throttler import Throttler
from participant.runtime.execution.turns.wake_ups import WakeUps
from participant.snapshots.sleepers import without_bodies
from protocol.calls import SIGNAL
from protocol.control.load import LoadMeter
from protocol.errors import SnapshotError
from protocol.limits import SLEEPING_MESSAGES_MAX, TURN_SLICE_NS
from protocol.measures import HistogramsByName
from protocol.shards import NO_SHARDS, Shards

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Iterable, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.agents.hosting.task_controls import TaskControls
    from participant.agents.streaming import Streamer
    from participant.agents.versions.policy import Mismatch
    from participant.logs.turns.writer import Committed
    from participant.machine.events import Delivery
    from participant.runtime.base.clock import Clock
    from participant.runtime.base.tasks import TaskSet
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.execution.turns.calls import CallEnvironment
    from participant.runtime.execution.turns.exchanges import Exchanges
    from participant.runtime.execution.turns.interfaces import AgentLoader, TurnListener, TurnLogger
    from participant.runtime.shared.user_code.hooks import Hooks
    from protocol.control.alerts import Alert
    from protocol.ids import AgentId

_BURST: Final = range(32)
"""Consecutive turns of one agent before the next agent runs. This keeps CPU caches warm and is still fair."""


class TurnScheduler(Part):
    """Runs all turns of one participant."""

    def __init__(
        self,
        *,
        clock: Clock,
        listener: TurnListener,
        loader: AgentLoader,
        environment: CallEnvironment,
        tasks: TaskSet,
        steps: StepRunner | None = None,
        turn_log: TurnLogger | None = None,
        streams: Streamer | None = None,
        hooks: Hooks | None = None,
        backlog: Backlog | None = None,
        errors: RepeatedErrors | None = None,
        on_error: Callable[[str, BaseException], None] | None = None,
    ) -> None:
        self._clock = clock
        self._stopwatch = clock.stopwatch
        self._listener = listener
        self._loader = loader
        self._tasks = tasks
        self._steps = steps
        self._errors = errors or RepeatedErrors(clock)
        self._context = contextvars.copy_context()
        self._flows = Flows() if steps is None else steps.gate.flows
        self._flows.on_labels = self.regroup
        self._flows.on_retry = self._retry_now

        self.queue = ReadyQueue()
        self.admission = TurnQueue(self._flows, Backlog() if backlog is None else backlog)
        self._wake_ups = WakeUps(clock, self.queue, listener)
        self._batch = CommitBatch(listener, self._context, turn_log)
        self._handlers = HandlerTasks()
        self._threads = BlockingTurns(tasks, self._thread_ended, self._flows)
        self._cancelling = Canceller(steps, self._threads, self._cancelled)
        self._commits = Commits(self, None if steps is None else steps.dispatcher)
        self.calls = CallRunner(
            clock,
            environment,
            streams=streams,
            send=self._batch.send_now,
            may_send=self._runs_here,
            commit=self._commits.commit,
            in_handler=self._handlers.in_handler,
            cancelling=self._cancelling,
            exchanges=lambda: self._exchanges,
        )
        self._admitter = Admitter(
            clock=clock,
            admission=self.admission,
            queue=self.queue,
            wake_ups=self._wake_ups,
            batch=self._batch,
            loader=loader,
            listener=listener,
        )
        self._throttler = Throttler(clock, self, loader, self._batch)
        self._failures = FailedTurns(
            clock=clock,
            queue=self.queue,
            wake_ups=self._wake_ups,
            batch=self._batch,
            admission=self.admission,
            calls=self.calls,
            cancelling=self._cancelling,
            listener=listener,
            errors=self._errors,
            on_error=on_error,
            unblock_when_loaded=self._unblock_when_loaded,
        )
        self.executor = TurnExecutor(
            clock=clock,
            queue=self.queue,
            wake_ups=self._wake_ups,
            batch=self._batch,
            handlers=self._handlers,
            failures=self._failures,
            admission=self.admission,
            calls=self.calls,
            cancelling=self._cancelling,
            listener=listener,
            loader=loader,
            tasks=tasks,
            context=self._context,
            hooks=hooks,
        )

        self._running = False
        self._closing = False
        self.paused = False
        """While set, no turn starts. Running turns continue."""
        self.held = NO_SHARDS
        """Shards whose agents start no turns. See `hold`."""
        self._inline_agent = ""
        """The agent whose turns `run` is executing without a task."""
        self.check_version: Callable[[AgentHost], Mismatch | None] | None = None
        """Says whether an agent's next message needs other code. It is set only while versions are mixed."""
        self.controls: TaskControls | None = None
        """The paused and cancelled tasks; None while there are none."""
        self.times = HistogramsByName()
        self.load = LoadMeter()
        self.turns_suspended = 0
        self.slice_ns_max = 0

    @cached_property
    def _exchanges(self) -> Exchanges:
        from participant.runtime.execution.turns.exchanges import Exchanges

        return Exchanges(
            calls=self.calls,
            queue=self.queue,
            batch=self._batch,
            failures=self._failures,
            listener=self._listener,
            tasks=self._tasks,
            variables=self._context,
        )

    @property
    def running(self) -> bool:
        """Whether the agents have started, and were neither halted nor stopped since."""
        return self._running

    @property
    def is_draining(self) -> bool:
        """Whether a shutdown or a handover keeps some turns from starting."""
        return bool(self.paused or self.held or (self._steps is not None and self._steps.gate.drains))

    @property
    def busy(self) -> bool:
        """Whether a turn is running or can begin."""
        queued = self.admission.queue.flows or self.admission.breaker.withheld or self._flows.throttle.shortened
        return bool(self.queue.ready or queued or self._handlers.running or self._threads.abandoned)

    @property
    def active(self) -> bool:
        """Like `busy`, but ignoring turns that only wait for a reply, an answer or a timer."""
        waiting = self.calls.turns_waiting + (0 if self._steps is None else self._steps.turns_waiting)
        waiting += len({*self._commits.blocked.values()})
        can_start = self.queue.ready or self.admission.is_ready
        return bool((can_start and not self.paused) or self._threads.abandoned) or len(self._handlers.running) > waiting

    @property
    def waiting(self) -> int:
        """Number of agents with a message that waits for its next attempt."""
        return sum(1 for host in self.needing_attention() if host.next_retry() is not None)

    def running_in(self, task: asyncio.Task[Any] | None) -> tuple[str, str]:
        """The agent and handler that run in a task, or outside of tasks for None. Both are empty for other code.

        Another thread calls this, so each attribute is read once.
        """
        agent = self._inline_agent if task is None else agent_of(task)
        scheduled = self.queue.agents.get(agent)
        turn = None if scheduled is None else scheduled.host.turn
        if turn is None:
            return "", ""
        return agent, turn.handler_name

    def needing_attention(self) -> list[AgentHost]:
        """Return the agents that may have failed messages or open questions. Heartbeats scan only these."""
        if not self._running:
            return [scheduled.host for scheduled in self.queue.agents.values()]
        self.queue.prune_flags()
        return [*(self.queue.flagged | dict.fromkeys(self._handlers.running.values()))]

    @property
    def timers_noted(self) -> int:
        """The number of scheduled wake-ups."""
        return len(self._wake_ups)

    def alerts(self) -> list[Alert]:
        return self.calls.alerts() + ([] if self._steps is None else self._steps.gate.step_slots.alerts())

    def statistics(self) -> dict[str, int]:
        return {
            "turns": self.executor.turns,
            "turns_failed": self._failures.count,
            "turns_put_away": self.turns_suspended,
            "turns_cancelled": self._cancelling.count,
            "turns_rejected": self._cancelling.rejected,
            "mailbox_bytes": self.queue.mailbox_bytes,
            "backlog_messages": len(self.admission.backlog),
            "backlog_bytes": self.admission.backlog.size,
            "timers_noted": self.timers_noted,
            "turn_slice_ns_max": self.slice_ns_max,
        }

    def start(self) -> None:
        """Let turns begin. Messages that were delivered before are handled now."""
        self._running = not self._closing
        self.calls.threads.bind()
        self.admission.regroup()
        # Hosts may already have messages: those for `on_start`, or a restored mailbox.
        self.queue.mailbox_bytes = sum(
            len(data) for scheduled in self.queue.agents.values() for _, data in scheduled.host.unhandled()
        )
        self.queue.flagged = {scheduled.host: None for scheduled in self.queue.agents.values()}
        for scheduled in self.queue.agents.values():
            self._take_signals(scheduled.host)
            self._wake_ups.schedule(scheduled)
            self.queue.enqueue(scheduled)
        if self.admission.backlog.by_agent:
            # Loaded agents go first. Otherwise every restart would load more of the backlog beside them.
            self.admission.restored = {scheduled.host.id for scheduled in self.queue.ready if scheduled.host.mailbox}
            self._admitter.unserved = len(self.queue.ready)
        self._listener.wake()

    def deliver(self, deliveries: Iterable[Delivery], *, may_defer: bool = True) -> None:
        """Append messages to their agents' mailboxes, or to the backlog. Each agent, or its shard, must be here."""
        agents = self.queue.agents
        ready = self.queue.ready
        size = 0
        signals: dict[AgentHost, int] = {}
        last: AgentHost | None = None
        for delivery in deliveries:
            envelope, data = delivery
            is_plain = envelope.version > SIGNAL
            if last is not None and envelope.target == last.id and is_plain:
                last.mailbox.append(delivery)  # the previous message has already queued this agent
                size += len(data)
                continue
            last = None
            if not is_plain and self.calls.environment.takes_read(envelope):
                continue
            scheduled = agents.get(envelope.target)
            if scheduled is None:
                if may_defer and self._admitter.defers(envelope, data):
                    continue
                if self._loader.load_target(envelope) is None:
                    continue
                if may_defer:
                    self.admission.loads_directly(envelope)
                scheduled = agents[envelope.target]
            last = host = scheduled.host
            if not is_plain:
                host.calls_end_at_turn = None
            if envelope.version == SIGNAL:
                signals[host] = signals.get(host, 0) + 1
            host.mailbox.append(delivery)
            size += len(data)
            if not scheduled.queued and host.turn is None:
                scheduled.queued = True
                ready.append(scheduled)
            elif host.on_arrival is not None:
                host.on_arrival()
        if signals and self._running:
            size -= sum(map(self.calls.take, signals, signals.values()))
        self.queue.mailbox_bytes += size
        self._listener.wake()

    def deliver_one(self, delivery: Delivery) -> None:
        """A fast path of `deliver` for one message, which takes half the time."""
        envelope, data = delivery
        scheduled = self.queue.agents.get(envelope.target)
        is_plain = envelope.version > SIGNAL
        if scheduled is None or not is_plain:
            self.deliver((delivery,))
            return
        scheduled.host.mailbox.append(delivery)
        self.queue.mailbox_bytes += len(data)
        if not scheduled.queued and scheduled.host.turn is None:
            scheduled.queued = True
            self.queue.ready.append(scheduled)
        elif scheduled.host.on_arrival is not None:
            scheduled.host.on_arrival()
        self._listener.wake()

    def _take_signals(self, host: AgentHost) -> None:
        """Consume the signals that arrived while an agent was not running."""
        if count := sum(envelope.version == SIGNAL for envelope, _ in host.mailbox):
            self.queue.mailbox_bytes -= self.calls.take(host, count)

    def cut(self, epoch: int) -> None:
        self.calls.detect_deadlocks()
        self.touch_waiting()
        if self.executor.suspects is not None:
            self.executor.suspects.cut(epoch)

    def committed(self, epoch: int) -> None:
        if self.executor.suspects is not None:
            self.executor.suspects.committed(epoch)

    def touch_waiting(self) -> None:
        """Mark the agents with waiting messages as dirty, so that the next cut saves them."""
        # Other recipients were marked when they left the ready queue. Agents in held shards never enter it.
        for scheduled in self.queue.ready if self._running and not self.held else self.queue.agents.values():
            if scheduled.host.mailbox or scheduled.host.retries or not (self._running and self.held):
                scheduled.host.touch()
        for host in self._threads.abandoned:
            host.touch()

    def run(self) -> bool:
        """Run turns for a slice.

        Returns:
            Whether there is more to run at once.
        """
        if self._commits.blocked:
            self._commits.unblock()
        if not self._running or self.paused:
            return False
        ready = self.queue.ready
        stopwatch = self._stopwatch
        began = lap = stopwatch()
        end = began + TURN_SLICE_NS
        awaiting = len(self._handlers.running)
        try:
            if self._cancelling.marked:
                self._sweep()
            if self.admission.queue.groups or len(ready) > self._flows.max_steps:
                self._admitter.admit(self.held)
            while True:
                if not ready:
                    self._batch.flush()
                    if self.admission.queue.groups and len(self._handlers.running) == awaiting:
                        self._admitter.admit(self.held)
                    if not ready:
                        break
                scheduled = ready.popleft()
                self._admitter.unserved -= 1
                scheduled.queued = False
                self._inline_agent = scheduled.host.id
                self._burst(scheduled, self._clock.now(), lap, end)
                # Check the time after a turn, not before it. So each slice runs at least one turn, however slow the
                # computer is.
                if (lap := stopwatch()) >= end:
                    break
        finally:
            self._inline_agent = ""
            if self.executor.suspects is not None:
                self.executor.suspects.clear_current()
            # Also after an error: the turns that have committed must not be separated from their messages.
            self._batch.flush()
        if self.admission.queue.flows:
            self._throttler.watch()
        self.slice_ns_max = max(self.slice_ns_max, stopwatch() - began)
        return bool(ready or (self.admission.queue.groups and self._admitter.may_admit()))

    def _sweep(self) -> None:
        marked = self._cancelling.marked
        self._cancelling.marked = {}
        for host in marked:
            scheduled = self.queue.agents.get(host.id)
            if scheduled is not None and scheduled.host is host and host.id not in self.held:
                self._cancelling.sweep(host)
                self.queue.enqueue(scheduled)

    def _cancelled(self, turn: Committed, size: int) -> None:
        self.queue.mailbox_bytes -= size
        if self._batch.log is not None:
            self._batch.unlogged.append(turn)
        self._batch.sends += turn.result.sends

    def stop(self) -> None:
        """Stop permanently. Running turns are abandoned and have no effect."""
        self._running = False
        self._closing = self.calls.closed = True
        self.queue.ready.clear()
        self._admitter.stop()
        self._errors.flush()
        # Close the turns before their tasks are cancelled. A handler would take that for a failure, and undo its steps.
        for handler, host in self._handlers.running.items():
            handler.discard()
            if host.turn is not None:
                host.turn.abandon()
        if self.executor.suspects is not None:
            self.executor.suspects.stop()
        self._wake_ups.stop()

    async def close(self) -> None:
        """Stop, and release the asyncio hooks."""
        self.stop()
        self.executor.loop_guard.release()

    def halt(self) -> None:
        """Abandon all running turns, and begin none until `start`.

        A handler may keep running although its task is cancelled. Its turn is closed, so that has no effect.
        """
        self._running = False
        self.queue.ready.clear()
        self.admission.halt()
        self._batch.discard()
        self._wake_ups.clear()
        self._threads.halt()
        for handler in list(self._handlers.running):
            self._handlers.cancel(handler)
        for scheduled in self.queue.agents.values():
            if scheduled.host.turn is not None:
                scheduled.host.turn.abandon()

    def added(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            if host.forgotten:
                continue
            scheduled = self.queue.agents[host.id] = self._register(host)
            self.queue.mailbox_bytes += sum(len(data) for _, data in host.unhandled())
            self.queue.flag(host)
            # Agents may arrive during shutdown. Their timers must not fire after the final cut.
            if self._running:
                self._take_signals(host)
                self._wake_ups.schedule(scheduled)
                self.queue.enqueue(scheduled)

    def removed(self, hosts: Sequence[AgentHost]) -> None:
        agents = [self.queue.agents.pop(host.id) for host in hosts if host.id in self.queue.agents]
        self.queue.mailbox_bytes -= sum(len(data) for scheduled in agents for _, data in scheduled.host.unhandled())
        if not self.queue.agents:
            self.queue.mailbox_bytes = 0  # a restore has refilled the mailboxes since they were counted
        self._unschedule(agents)
        for scheduled in agents:
            self.admission.remove(scheduled.host)
            self.queue.flagged.pop(scheduled.host, None)

    def drop(self, host: AgentHost) -> None:
        """Remove an agent with its messages, its timers and its running turn."""
        scheduled = self.queue.agents.pop(host.id)
        self.admission.remove(host)
        self.queue.flagged.pop(host, None)
        self.queue.mailbox_bytes -= sum(len(data) for _, data in host.unhandled())
        if host.turn is not None:
            host.end_calls(host.turn.context, done=True)
            handler = next(handler for handler, owner in self._handlers.running.items() if owner is host)
            self._handlers.cancel(handler)
            host.turn.abandon()
        # Stale entries in the queue and heap are harmless once the agent has no work, and are removed lazily.
        host.mailbox.clear()
        host.suspended_turn = None
        host.timers = []
        host.timer_keys = None
        host.retries = Retries()
        host.parked = None
        self._wake_ups.dropped(scheduled)

    def woken(self, host: AgentHost, mailbox_bytes: int) -> None:
        """Resume an agent whose state has been loaded. `mailbox_bytes` is its mailbox size before loading."""
        self.queue.mailbox_bytes += sum(len(data) for _, data in host.mailbox) - mailbox_bytes
        host.calls_end_at_turn = None
        self.queue.flag(host)
        if host.in_lifecycle_turn:
            host.suspended_turn = None  # `on_restored` or a migration comes first, and may change what the turn does
        self._take_signals(host)
        if host.id not in self.held:
            self._unblock(self.queue.agents[host.id])

    def hold(self, shards: Shards) -> None:
        """Pause turns and timers in exactly these shards. Other shards that were held resume."""
        stopped = shards - self.held
        freed = self.held - shards
        self.held = shards
        if freed:
            self.regroup()
        if stopped:
            self._unschedule([scheduled for agent, scheduled in self.queue.agents.items() if agent in stopped])
        if not freed:
            return
        for agent, scheduled in self.queue.agents.items():
            if agent in freed and scheduled.host not in self._threads.abandoned:
                self._unblock(scheduled)

    def _unschedule(self, agents: Sequence[ScheduledAgent]) -> None:
        """Keep agents from running until `_unblock`."""
        self.queue.block(agents)
        self._wake_ups.cancel(agents)

    def working_agents(self) -> set[str]:
        """Return the agents that have a running step, or a turn that is not merely waiting."""
        waiting = self.calls.agents_waiting()
        working = self._threads.agents()
        waiting.update(host.id for host in self._commits.blocked.values())
        if self._steps is not None:
            waiting |= self._steps.agents_waiting()
            working |= self._steps.agents_in_steps()
        return working | {host.id for host in self._handlers.running.values() if host.id not in waiting}

    def abandon_held(self) -> None:
        """Abandon the running turns of the shards that are held. They run again from their start."""
        for handler, host in list(self._handlers.running.items()):
            if host.id in self.held and host.turn is not None:
                self._handlers.cancel(handler)
                host.turn.abandon()
                self.queue.flag(host)

    def suspend(self, hosts: Iterable[AgentHost], *, throttled: bool = False) -> None:
        """Suspend these agents' turns if they are only waiting. Each is replayed when its wait ends.

        `throttled` turns wait for permits, and the caller must recall them.
        """
        handlers: dict[object, HandlerTask] = {}
        for position, host in enumerate(hosts):
            if host.turn is None:
                continue
            waits = waits_of(host, self._steps, self.calls, throttled=throttled)
            if waits is None:
                continue
            if throttled:
                # Distinct times keep the order after a restart.
                waits = replace(waits, throttled=True, until=self._clock.now() + position)
            handlers = handlers or {handler.task: handler for handler in self._handlers.running}
            handler = handlers[host.turn.task]
            scheduled = self.queue.agents[host.id]
            self._handlers.cancel(handler)
            host.state.rollback()
            host.turn.abandon()
            self._threads.abandon(host)
            if host in self._threads.abandoned:
                self._unschedule([scheduled])
            host.suspended_turn = host.last_suspended_turn = waits
            if not throttled:
                self.admission.stall(host, self._flows.of_turn(host))
            host.touch()
            self.queue.flag(host)
            self._wake_ups.schedule(scheduled)
            self.turns_suspended += 1
            if host.history is not None:
                host.history.sleeps(host)
        self._listener.wake()

    def resume_suspended(self, host: AgentHost) -> None:
        """Replay a suspended turn, as soon as its agent is awake."""
        host.suspended_turn = None
        host.touch()
        self.reschedule(host.id)

    @staticmethod
    def only_waits(host: AgentHost) -> bool:
        """Whether an agent's running turn is blocked on a reply, an answer or a sleep."""
        return host.turn is not None and not host.in_lifecycle_turn and only_waits(host.turn.context)

    def has_thread(self, host: AgentHost) -> bool:
        """Whether the blocking handler of an abandoned turn has not returned yet."""
        return host in self._threads.abandoned

    def _runs_here(self, host: AgentHost) -> bool:
        scheduled = self.queue.agents.get(host.id)
        return self._running and scheduled is not None and scheduled.host is host and host.id not in self.held

    def _register(self, host: AgentHost) -> ScheduledAgent:
        host.steps = self._steps
        host.caller = self.calls
        host.calls_end_at_turn = None
        self._flows.priorities.setdefault(host.id.partition("/")[0], host.agent.__cleancut_priority__)
        host.in_thread = self._threads.run
        shard_time = self.load.counter(host.id, on_demand=host.on_demand)
        scheduled = ScheduledAgent(host, self.times[host.id.partition("/")[0]], shard_time)
        # Flagging an agent as queued keeps it out of the queue, so none of its turns starts.
        scheduled.queued = host in self._threads.abandoned or host.id in self.held or host.stored_snapshot is not None
        return scheduled

    def _thread_ended(self, host: AgentHost) -> None:
        """The thread of an abandoned turn has ended, so its agent may resume."""
        scheduled = self.queue.agents.get(host.id)
        if scheduled is not None and scheduled.host is host and host.id not in self.held:
            self._unblock(scheduled)
        self._listener.wake()

    def _unblock(self, scheduled: ScheduledAgent) -> None:
        scheduled.queued = scheduled.host.stored_snapshot is not None
        if self._running:
            self._wake_ups.schedule(scheduled)
            self.queue.enqueue(scheduled)
        self._listener.wake()

    def resume(self, agent: AgentId) -> None:
        """Run a parked turn again, from its start."""
        scheduled = self.queue.agents.get(agent)
        if scheduled is not None and scheduled.host.parked is not None:
            scheduled.host.parked = None
            self.queue.enqueue(scheduled)
            self._listener.wake()

    def reschedule(self, agent: AgentId) -> None:
        """Reschedule an agent that was blocked and may now be able to run."""
        self.queue.enqueue(self.queue.agents[agent])
        self._listener.wake()

    def _retry_now(self, host: AgentHost, error: type[Exception]) -> None:
        if self._runs_here(host):
            host.retry_now(error)
            self.reschedule(host.id)

    def apply_controls(self, controls: TaskControls) -> None:
        """Check all paused messages and steps again, because a task was paused, resumed or cancelled."""
        self.controls = self.calls.controls = controls if controls.table else None
        self.admission.controls = self.controls
        self._flows.throttle.unpause()
        blocked = controls.blocked
        controls.blocked = {}
        for agent in blocked:
            if self._running and agent in self.queue.agents:
                self.queue.enqueue(self.queue.agents[agent])
        if self._steps is not None:
            self._steps.gate.controls = self.controls
            self._steps.gate.review_soon()
        self._listener.wake()

    def cancel_marked(self, host: AgentHost) -> None:
        """End the messages of an agent that were marked because their task is cancelled."""
        if host.mailbox and mark_of(host, host.mailbox[0][0]) is not None:
            host.suspended_turn = None
        self._cancelling.requested(host)
        self._listener.wake()

    def count_cancelled(self, messages: int) -> None:
        """Count messages that were cancelled outside a mailbox."""
        self._cancelling.count += messages

    def _apply_control(self, scheduled: ScheduledAgent, controls: TaskControls) -> bool:
        """Mark the next message if its task is cancelled, or let another overtake it. False: the agent must wait."""
        host = scheduled.host
        message = host.mailbox[0][0]
        controls.mark(host, message)
        if not controls.is_paused(host, message):
            return True
        has_started = self._cancelling.has_started(host, message)
        if has_started is None:
            self._unblock_when_loaded(scheduled, message.turn_id)
            return False
        # A turn that has started is replayed up to its next step, so that its questions can be answered.
        if has_started or (self._steps is not None and self._steps.gate.is_awaited(host.id)):
            return True
        host.wait_until = 0  # a retry that is already due would wake the agent in a loop
        if not controls.overtake(host):
            return False
        if self._batch.log is not None:
            # After a resume and a crash, this turn must still run first, or its replay would see a different state.
            self._batch.flush()
            self._batch.log.overtaking(host.mailbox[0][0])
        return True

    def _burst(self, scheduled: ScheduledAgent, now: int, began: int, end: int) -> None:
        """Run consecutive turns of one agent. `began` and the slice's `end` are stopwatch readings."""
        host = scheduled.host
        host.state.clock.touched[host.id] = None  # `host.touch()`, without the cost of a call
        if host.suspended_turn is not None and host.has_news_for_suspended_turn:
            host.suspended_turn = None
        if host.suspended_turn is not None:
            self._wake_ups.schedule(scheduled)
            if (
                host.history is not None
                and len(host.suspended_turn.messages) < len(host.mailbox) <= SLEEPING_MESSAGES_MAX
            ):
                host.suspended_turn = replace(host.suspended_turn, messages=without_bodies(host))
                host.history.sleeps(host)
            return
        if host.carried_state is not None:
            self._wake_ups.schedule(scheduled)
            return
        mailbox = host.mailbox
        stopwatch = self._stopwatch
        executor = self.executor
        suspects = executor.suspects
        more = False
        counts = scheduled.times.counts
        lap = began
        under_load = self._flows.queueing or self._flows.paced or self.executor.pace or self.admission.queue.flows
        needs_admission = bool(under_load or host.admitted or host.wake_flow)
        for _ in _BURST:
            if host.retries.held and host.turn is None:
                host.retries.keep_order(mailbox, now)
            if not mailbox or host.turn is not None or host.stopped or host.wait_until > now or host.parked is not None:
                break
            if mailbox[0][0].headers and why_left_out(mailbox[0][0]):
                self._cancelling.drop(host, [mailbox[0]])
                continue
            if self.controls is not None and self.controls.mode_of(head := mailbox[0][0]):
                if not self._apply_control(scheduled, self.controls):
                    break
                if mailbox[0][0] is not head:
                    continue
            if host.journals and mark_of(host, mailbox[0][0]) is not None:
                # A cancelled message may be dropped only if it has nothing to clean up. After a rollback its payment
                # is only in the effect ledger, so the decision waits until that is loaded.
                has_run = self._cancelling.has_run(host, mailbox[0][0])
                if has_run is None:
                    self._unblock_when_loaded(scheduled, mailbox[0][0].turn_id)
                    break
                if not has_run:
                    self._cancelling.drop(host, [mailbox[0]])
                    continue
            mismatch = None if self.check_version is None else self.check_version(host)
            if mismatch is not None:
                host.wait_until = 0  # a retry that is already due would wake the agent in a loop
                if host.version_hold is not None:
                    break
                self._failures.not_handled(host, host.refuse(mismatch.reason, 0, now))
                continue
            if needs_admission and not self.admission.allows(host):
                host.wait_until = 0  # as above
                break
            suspect = None if suspects is None else suspects.begins(mailbox[0][0], now)
            if suspect is None:
                has_ended = executor.run_turn(scheduled, now)
            else:
                has_ended = executor.run_suspect(scheduled, now, suspect)
            if not has_ended:
                break
            ended = stopwatch()
            counts[(ended - lap).bit_length()] += 1  # `DurationHistogram.add`, without the cost of a call
            # A new agent that stopped after its ``on_start`` would lose its place in a batch.
            if (lap := ended) >= end and not (needs_admission and self.admission.is_next(host)):
                more = True
                break
        else:
            more = True
        scheduled.times.total += lap - began
        scheduled.shard_time.ns += lap - began
        # Do this before the agent is queued again, so that timers fire even if it is never idle.
        if host.timers or host.wait_until or host.retries.held or host.parked is not None:
            self._wake_ups.schedule(scheduled)
        if more:
            self.queue.enqueue(scheduled)

    def commit_so_far(self, host: AgentHost, *, progress: bool) -> None:
        self.executor.commit_so_far(host, progress=progress)

    def holds_back(self, host: AgentHost) -> bool:
        """Whether an agent is currently barred from starting a turn."""
        if self._flows.paced and host.mailbox and self._flows.of(host.mailbox[0][0]) in self._flows.paced:
            return True
        return self.paused or host.id in self.held

    def _unblock_when_loaded(self, scheduled: ScheduledAgent, message: bytes) -> None:
        host = scheduled.host
        steps = self._steps
        assert steps is not None, "only a ledger takes time"
        scheduled.queued = True

        async def resume() -> None:
            with contextlib.suppress(SnapshotError):  # this error shuts the participant down
                await steps.histories.wait_earlier(host, message)
                if self.queue.agents.get(host.id) is scheduled and host.id not in self.held:
                    self._unblock(scheduled)

        self._tasks.spawn(resume(), name=f"postponed turn of {host.id}", context=self._context.copy())

    def regroup(self) -> None:
        """See `TurnQueue.regroup`."""
        if self._running:
            self.admission.regroup()
            if self.admission.queue.flows:
                self._listener.wake()
