"""Schedules turns. A turn is one agent's handling of one message, and commits atomically.

The path of a message, with the class that owns each stage:
    1. `Mailboxes` appends it to its agent's mailbox, and puts the agent into the `ReadyQueue`. `WakeUps` does the same
       when a timer or retry is due.
    2. The driver calls `TurnScheduler.run`, which takes agents from that queue for one *slice* of time.
    3. `BurstRunner` decides whether the agent's next message may start.
    4. `TurnExecutor` runs the turn and commits it. A handler that awaits continues in one of the `HandlerTasks`, and
       its agent is queued again when it ends. `FailedTurns` ends the turns that do not commit.
    5. `CommitBatch` logs the committed turns, and then sends their messages.

Three classes take agents off that path. `Admitter` keeps them out of the queue, and out of memory, while the
participant is overloaded. `Blocker` keeps them out of the queue while they must not run, as during a handover.
`Suspender` drops a turn from memory while it only waits.

`TurnScheduler` connects these classes, and makes the changes that concern several of them: starting and stopping,
adding and removing agents, and holding shards.

Rules:
    * Each agent runs one turn at a time. A participant's agents are scheduled fairly.
    * Turns run back to back for `TURN_SLICE_NS` of real time. Then the event loop serves the sockets.
    * Delivering a message or unblocking an agent starts no turn. It only asks the driver for a slice
      (`TurnListener.wake`), so no handler runs in the middle of the caller's work.
    * A snapshot cut never waits for a turn: it sees the state from before any running turn.
    * To stop, roll back, hand over or suspend a turn, the scheduler *abandons* it, and its message runs again later.
      The turn is closed before its handler sees `asyncio.CancelledError`. Otherwise the handler's ``except`` block
      could refund a payment, whose receipt the next run would replay as if it were still valid.
"""

from __future__ import annotations

import contextvars
from functools import cached_property
from typing import TYPE_CHECKING, Any

from participant.agents.admission.backlog import Backlog
from participant.agents.admission.flows import Flows
from participant.agents.admission.turn_queue import TurnQueue
from participant.agents.calls.errors import Rejected
from participant.agents.mailbox.cancelling import ended_by, mark_of
from participant.agents.mailbox.retries import Retries
from participant.agents.steps.rules import TurnEnd
from participant.runtime.base.part import Part
from participant.runtime.base.repeated_errors import RepeatedErrors
from participant.runtime.execution.calls.calls import CallRunner
from participant.runtime.execution.scheduling.admitter import Admitter
from participant.runtime.execution.scheduling.blocker import Blocker
from participant.runtime.execution.scheduling.blocking import BlockingTurns
from participant.runtime.execution.scheduling.bursts import BurstRunner
from participant.runtime.execution.scheduling.cancelling import Canceller
from participant.runtime.execution.scheduling.commit_batch import CommitBatch
from participant.runtime.execution.scheduling.commits import Commits
from participant.runtime.execution.scheduling.executor import TurnExecutor
from participant.runtime.execution.scheduling.failed_turns import FailedTurns
from participant.runtime.execution.scheduling.guarded_tasks import agent_of
from participant.runtime.execution.scheduling.handler_tasks import HandlerTasks
from participant.runtime.execution.scheduling.mailboxes import Mailboxes
from participant.runtime.execution.scheduling.ready_queue import ReadyQueue, ScheduledAgent
from participant.runtime.execution.scheduling.replay_gate import ReplayGate
from participant.runtime.execution.scheduling.suspender import Suspender
from participant.runtime.execution.scheduling.throttler import Throttler
from participant.runtime.execution.scheduling.wake_ups import WakeUps
from participant.runtime.execution.steps.inner import only_waits
from protocol.control.load import LoadMeter
from protocol.limits import TURN_SLICE_NS
from protocol.measures import HistogramsByName

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.agents.mailbox.task_controls import TaskControls
    from participant.agents.streaming import Streamer
    from participant.logs.turns.writer import Committed
    from participant.runtime.base.clock import Clock
    from participant.runtime.base.tasks import TaskSet
    from participant.runtime.execution.calls.call_environment import CallEnvironment
    from participant.runtime.execution.scheduling.interfaces import AgentLoader, TurnListener, TurnLogger
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.execution.workflows.exchanges import Exchanges
    from participant.runtime.execution.workflows.workflow_holds import WorkflowHolds
    from participant.runtime.shared.user_code.hooks import Hooks
    from protocol.calls import LetterCause
    from protocol.control.alerts import Alert
    from protocol.envelope import Envelope
    from protocol.ids import AgentId
    from protocol.shards import Shards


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
        self._tasks = tasks
        self._steps = steps
        self._errors = errors or RepeatedErrors(clock)
        self._context = contextvars.copy_context()
        self._flows = Flows() if steps is None else steps.gate.flows
        self._flows.on_labels = self.regroup
        self._flows.on_retry = self._retry_now

        self.workflow_holds: Callable[[], WorkflowHolds]
        """`HeldMessages` sets it before any turn runs."""
        self.queue = ReadyQueue()
        self.admission: TurnQueue = TurnQueue(self._flows, Backlog() if backlog is None else backlog)
        self._wake_ups = WakeUps(clock, self.queue, listener)
        self.blocker = Blocker(
            queue=self.queue,
            wake_ups=self._wake_ups,
            listener=listener,
            steps=steps,
            tasks=tasks,
            context=self._context,
        )
        self._batch = CommitBatch(listener, self._context, turn_log)
        self._handlers = HandlerTasks()
        self._threads = BlockingTurns(tasks, self.blocker.thread_ended, self._flows)
        self._cancelling = Canceller(
            steps,
            self._threads,
            self._commit_cancellation,
            lambda: self._context.copy().run(self._batch.flush),
            environment.can_notify,
        )
        dispatcher = None if steps is None else steps.dispatcher
        self._commits = Commits(self, dispatcher)
        self.calls = CallRunner(
            clock,
            environment,
            streams=streams,
            send=self._batch.send_now,
            reschedule=lambda host: self.reschedule(host.id),
            may_send=self.blocker.runs_here,
            commit=self._commits.commit,
            in_handler=self._handlers.in_handler,
            steps=dispatcher,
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
            postponed=self.blocker.loads,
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
            steps=steps,
            on_error=on_error,
            unblock_when_loaded=self.blocker.block_until_loaded,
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
        self.mailboxes = Mailboxes(
            queue=self.queue,
            blocker=self.blocker,
            admission=self.admission,
            admitter=self._admitter,
            calls=self.calls,
            loader=loader,
            listener=listener,
        )
        self.bursts = BurstRunner(
            clock=clock,
            queue=self.queue,
            wake_ups=self._wake_ups,
            blocker=self.blocker,
            batch=self._batch,
            admission=self.admission,
            executor=self.executor,
            cancelling=self._cancelling,
            steps=steps,
            replays=None if steps is None else ReplayGate(clock, self.queue, self.blocker, listener, steps),
        )
        self.bursts.end_again = self._end_again
        self.suspender = Suspender(
            clock=clock,
            queue=self.queue,
            wake_ups=self._wake_ups,
            blocker=self.blocker,
            handlers=self._handlers,
            threads=self._threads,
            admission=self.admission,
            steps=steps,
            calls=self.calls,
            listener=listener,
        )

        self._closing = False
        self.paused = False
        """While set, no turn starts. Running turns continue."""
        self._inline_agent = ""
        """The agent whose turns `run` is executing without a task."""
        self.times = HistogramsByName()
        """The durations of turns, by kind of agent."""
        self.load = LoadMeter()
        """The time spent in turns, by shard."""
        self.slice_ns_max = 0

    @cached_property
    def _exchanges(self) -> Exchanges:
        from participant.runtime.execution.workflows.exchanges import Exchanges

        return Exchanges(
            holds=self.workflow_holds(),
            calls=self.calls,
            queue=self.queue,
            batch=self._batch,
            failures=self._failures,
            listener=self._listener,
            tasks=self._tasks,
            variables=self._context,
        )

    # --- running turns ------------------------------------------------------------------------------------------------

    def run(self) -> bool:
        """Run turns for a slice.

        Returns:
            Whether there is more to run at once.
        """
        if self._commits.blocked:
            self._commits.unblock()
        if not self.blocker.running or self.paused:
            return False
        ready = self.queue.ready
        stopwatch = self._stopwatch
        began = lap = stopwatch()
        end = began + TURN_SLICE_NS
        handlers_at_start = len(self._handlers.running)
        try:
            if self._cancelling.marked:
                self._sweep_cancelled()
            if self.admission.queue.groups or len(ready) > self._flows.max_steps:
                self._admitter.admit(self.blocker.held)
            while True:
                if not ready:
                    # Messages between local agents are delivered by the flush, so it may refill the queue.
                    self._batch.flush()
                    # Admit more only if no handler has begun to await. Its steps show their load only after the slice.
                    if self.admission.queue.groups and len(self._handlers.running) == handlers_at_start:
                        self._admitter.admit(self.blocker.held)
                    if not ready:
                        break
                scheduled = ready.popleft()
                self._admitter.unserved -= 1
                scheduled.queued = False
                self._inline_agent = scheduled.host.id
                self.bursts.run(scheduled, self._clock.now(), lap, end)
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

    def commit_so_far(self, host: AgentHost, *, progress: bool) -> None:
        self.executor.commit_so_far(host, progress=progress)

    def holds_back(self, host: AgentHost) -> bool:
        """Whether an agent is currently barred from starting a turn."""
        if self._flows.paced and host.mailbox and self._flows.of(host.mailbox[0][0]) in self._flows.paced:
            return True
        return self.paused or host.id in self.blocker.held

    # --- starting and stopping ----------------------------------------------------------------------------------------

    def start(self) -> None:
        """Let turns begin. Messages that were delivered before are handled now."""
        self.blocker.running = not self._closing
        self.calls.threads.bind()
        self.admission.regroup()
        # Hosts may already have messages: those for `on_start`, or a restored mailbox.
        self.queue.mailbox_bytes = sum(
            len(data) for scheduled in self.queue.agents.values() for _, data in scheduled.host.unhandled()
        )
        self.queue.flagged = {scheduled.host: None for scheduled in self.queue.agents.values()}
        for scheduled in self.queue.agents.values():
            scheduled.host.note_work()  # the replay of a log writes to mailboxes directly
            self.mailboxes.take_signals(scheduled.host)
            self._wake_ups.schedule(scheduled)
            self.queue.enqueue(scheduled)
        if self.admission.backlog.by_agent:
            # Loaded agents go first. Otherwise every restart would load more of the backlog beside them.
            self.admission.restored = {scheduled.host.id for scheduled in self.queue.ready if scheduled.host.mailbox}
            self._admitter.unserved = len(self.queue.ready)
        self._listener.wake()

    def halt(self) -> None:
        """Abandon all running turns, and begin none until `start`.

        A handler may keep running although its task is cancelled. Its turn is closed, so that has no effect.
        """
        self.blocker.running = False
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

    def stop(self) -> None:
        """Stop permanently. Running turns are abandoned and have no effect."""
        self.blocker.running = False
        self._closing = self.calls.writer.closed = True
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

    # --- epochs -------------------------------------------------------------------------------------------------------

    def cut(self, epoch: int) -> None:
        self.calls.detect_deadlocks()
        self._touch_waiting()
        if self.executor.suspects is not None:
            self.executor.suspects.cut(epoch)

    def committed(self, epoch: int) -> None:
        if self.executor.suspects is not None:
            self.executor.suspects.committed(epoch)

    def _touch_waiting(self) -> None:
        """Mark the agents with waiting messages as dirty, so that the cut saves them. Delivery does not mark them."""
        if not self.blocker.running:
            for scheduled in self.queue.agents.values():
                scheduled.host.touch()
        elif self.blocker.held:
            # Agents in held shards never enter the ready queue.
            for scheduled in self.queue.agents.values():
                if scheduled.host.mailbox or scheduled.host.retries:
                    scheduled.host.touch()
        else:
            # Other recipients were marked when they left the ready queue.
            for scheduled in self.queue.ready:
                scheduled.host.touch()
        for host in self._threads.abandoned:
            host.touch()

    # --- agents that come and go --------------------------------------------------------------------------------------

    def added(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            if host.forgotten:
                continue
            scheduled = self.queue.agents[host.id] = self._register(host)
            self.queue.mailbox_bytes += sum(len(data) for _, data in host.unhandled())
            self.queue.flag(host)
            # Agents may arrive during shutdown. Their timers must not fire after the final cut.
            if self.blocker.running:
                self.mailboxes.take_signals(host)
                self._wake_ups.schedule(scheduled)
                self.queue.enqueue(scheduled)

    def _register(self, host: AgentHost) -> ScheduledAgent:
        host.steps = self._steps
        host.caller = self.calls
        host.calls_end_at_turn = None
        kind = host.id.partition("/")[0]
        self._flows.priorities.setdefault(kind, host.agent.__cleancut_priority__)
        host.in_thread = self._threads.run
        shard_time = self.load.counter(host.id, on_demand=host.on_demand)
        scheduled = ScheduledAgent(host, self.times[kind], shard_time)
        # It may have to start out blocked. See `participant.runtime.execution.scheduling.blocker`.
        scheduled.queued = (
            host in self._threads.abandoned or host.id in self.blocker.held or host.stored_snapshot is not None
        )
        return scheduled

    def woken(self, host: AgentHost, mailbox_bytes: int) -> None:
        """Resume an agent whose state has been loaded. `mailbox_bytes` is its mailbox size before loading."""
        self.queue.mailbox_bytes += sum(len(data) for _, data in host.mailbox) - mailbox_bytes
        host.calls_end_at_turn = None
        self.queue.flag(host)
        if host.in_lifecycle_turn:
            host.suspended_turn = None  # `on_restored` or a migration comes first, and may change what the turn does
        self.mailboxes.take_signals(host)
        if host.id not in self.blocker.held:
            self.blocker.unblock(self.queue.agents[host.id])

    def removed(self, hosts: Sequence[AgentHost]) -> None:
        agents = [self.queue.agents.pop(host.id) for host in hosts if host.id in self.queue.agents]
        self.queue.mailbox_bytes -= sum(len(data) for scheduled in agents for _, data in scheduled.host.unhandled())
        if not self.queue.agents:
            self.queue.mailbox_bytes = 0  # a restore has refilled the mailboxes since they were counted
        self.blocker.block(agents)
        for scheduled in agents:
            self.admission.remove(scheduled.host)
            self.queue.flagged.pop(scheduled.host, None)

    def drop(self, host: AgentHost) -> None:
        """Remove an agent with its messages, its timers and its running turn."""
        scheduled = self.queue.agents.pop(host.id)
        self.admission.remove(host)
        self.queue.flagged.pop(host, None)
        self.queue.mailbox_bytes -= sum(len(data) for _, data in host.unhandled())
        for message, _ in host.unhandled():
            if host.questions or host.undone_effects is not None or message.turn_id in host.journals:
                host.end_questions(message, TurnEnd.DROPPED)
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

    def hold(self, shards: Shards) -> None:
        """Pause turns and timers in exactly these shards. Other shards that were held resume."""
        newly_held = shards - self.blocker.held
        released = self.blocker.held - shards
        self.blocker.held = shards
        if released:
            self.regroup()
        if newly_held:
            self.blocker.block([scheduled for agent, scheduled in self.queue.agents.items() if agent in newly_held])
        if not released:
            return
        for agent, scheduled in self.queue.agents.items():
            if agent in released and scheduled.host not in self._threads.abandoned:
                self.blocker.unblock(scheduled)

    def abandon_held(self) -> None:
        """Abandon the running turns of the shards that are held. They run again from their start."""
        for handler, host in list(self._handlers.running.items()):
            if host.id in self.blocker.held and host.turn is not None:
                self._handlers.cancel(handler)
                host.turn.abandon()
                self.queue.flag(host)

    # --- waits that have ended ----------------------------------------------------------------------------------------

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

    def refuse(self, host: AgentHost, reason: str, cause: LetterCause) -> None:
        """Give up on an agent's next message without a turn. See `AgentHost.refuse`."""
        self._failures.not_handled(host, host.refuse(reason, 0, self._clock.now(), cause))

    def abandon(self, host: AgentHost) -> None:
        """Interrupt an agent's running turn, if it has one. Its handler can start nothing more."""
        if host.turn is not None:
            self._handlers.cancel(next(handler for handler, owner in self._handlers.running.items() if owner is host))
            host.turn.abandon()

    def end_turn(self, host: AgentHost, rejected: Rejected, by: str) -> None:
        """Reject an agent's next message for an operator, and continue with the one behind it."""
        self._reject_without_run(host, rejected, by)
        self._batch.flush()
        self._wake_ups.schedule(self.queue.agents[host.id])
        self.reschedule(host.id)

    def has_started(self, host: AgentHost, message: Envelope) -> bool | None:
        """See `Canceller.has_started`."""
        return self._cancelling.has_started(host, message)

    def _retry_now(self, host: AgentHost, error: type[Exception]) -> None:
        if self.blocker.runs_here(host):
            host.retry_now(error)
            self.reschedule(host.id)

    def regroup(self) -> None:
        """See `TurnQueue.regroup`."""
        if self.blocker.running:
            self.admission.regroup()
            if self.admission.queue.flows:
                self._listener.wake()

    # --- paused and cancelled tasks -----------------------------------------------------------------------------------

    @property
    def controls(self) -> TaskControls | None:
        """The paused and cancelled tasks; None while there are none."""
        return self.admission.controls

    def apply_controls(self, controls: TaskControls) -> None:
        """Check all paused messages and steps again, because a task was paused, resumed or cancelled."""
        self.admission.controls = self.calls.requests.controls = controls if controls.table else None
        self._flows.throttle.unpause()
        blocked = controls.blocked
        controls.blocked = {}
        for agent in blocked:
            if self.blocker.running and agent in self.queue.agents:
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

    def _sweep_cancelled(self) -> None:
        """Remove newly cancelled messages from their mailboxes, without waiting until they reach the head."""
        marked = self._cancelling.marked
        self._cancelling.marked = {}
        for host in marked:
            scheduled = self.queue.agents.get(host.id)
            if scheduled is not None and scheduled.host is host and host.id not in self.blocker.held:
                if host.turn is not None and ended_by(host, host.turn.envelope) is not None:
                    self.abandon(host)
                self._cancelling.sweep(host)
                self.queue.enqueue(scheduled)

    def _commit_cancellation(self, turn: Committed, size: int) -> None:
        """Log a message's removal like a committed turn, so that it does not run again after a crash."""
        self.queue.mailbox_bytes -= size
        if self._batch.log is not None:
            self._batch.unlogged.append(turn)
        self._batch.sends += turn.result.sends

    # --- status -------------------------------------------------------------------------------------------------------

    @property
    def running(self) -> bool:
        """Whether the agents have started, and were neither halted nor stopped since."""
        return self.blocker.running

    @property
    def is_draining(self) -> bool:
        """Whether a shutdown or a handover keeps some turns from starting."""
        return bool(self.paused or self.blocker.held or (self._steps is not None and self._steps.gate.drains))

    @property
    def busy(self) -> bool:
        """Whether a turn is running or can begin."""
        queued = self.admission.queue.flows or self.admission.breaker.withheld or self._flows.throttle.shortened
        can_start = self.queue.ready or self.blocker.loads
        return bool(can_start or queued or self._handlers.running or self._threads.abandoned)

    @property
    def active(self) -> bool:
        """Like `busy`, but ignoring turns that only wait for a reply, an answer or a timer."""
        waiting = self.calls.turns_waiting + (0 if self._steps is None else self._steps.turns_waiting)
        waiting += len({*self._commits.blocked.values()})
        can_start = self.queue.ready or self.admission.is_ready or self.blocker.loads
        return bool((can_start and not self.paused) or self._threads.abandoned) or len(self._handlers.running) > waiting

    @property
    def waiting(self) -> int:
        """Number of agents with a message that waits for its next attempt, or for a replay that is not overdue."""
        return sum(
            host.next_retry() is not None or (self._steps is not None and self._steps.undone.expects_replay(host))
            for host in self.needing_attention()
        )

    @property
    def timers_noted(self) -> int:
        """The number of scheduled wake-ups."""
        return len(self._wake_ups)

    def working_agents(self) -> set[str]:
        """Return the agents that have a running step, or a turn that is not merely waiting."""
        waiting = self.calls.agents_waiting()
        working = self._threads.agents()
        waiting.update(host.id for host in self._commits.blocked.values())
        if self._steps is not None:
            waiting |= self._steps.agents_waiting()
            working |= self._steps.agents_in_steps()
        return working | {host.id for host in self._handlers.running.values() if host.id not in waiting}

    def _end_again(self, host: AgentHost, by: str) -> None:
        self._reject_without_run(host, Rejected(f"an operator has ended the turn of {host.id} without its cleanup"), by)

    def _reject_without_run(self, host: AgentHost, rejected: Rejected, by: str) -> None:
        message = host.mailbox[0][0]
        self._cancelling.end_without_cleanup(host, rejected, by)
        if host.agent.__cleancut_fallback__:
            self.calls.environment.workflow_committed(host, message)

    def needing_attention(self) -> list[AgentHost]:
        """Return the agents that may have failed messages or open questions. Heartbeats scan only these."""
        running = self._handlers.running.values() if self.blocker.running else ()
        return list(dict.fromkeys((*self.flagged(), *running)))

    def flagged(self) -> list[AgentHost]:
        """Return the agents that may have failed messages. A running turn alone does not put an agent here."""
        if not self.blocker.running:
            return [scheduled.host for scheduled in self.queue.agents.values()]
        self.queue.prune_flags()
        return list(self.queue.flagged)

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

    @staticmethod
    def only_waits(host: AgentHost) -> bool:
        """Whether an agent's running turn is blocked on a reply, an answer or a sleep."""
        return host.turn is not None and not host.in_lifecycle_turn and only_waits(host.turn.context)

    def has_thread(self, host: AgentHost) -> bool:
        """Whether the blocking handler of an abandoned turn has not returned yet."""
        return host in self._threads.abandoned

    def alerts(self) -> list[Alert]:
        return self.calls.deadlocks.alerts()

    def statistics(self) -> dict[str, int]:
        return {
            "turns": self.executor.turns,
            "turns_failed": self._failures.count,
            "turns_put_away": self.suspender.count,
            "turns_cancelled": self._cancelling.count,
            "turns_rejected": self._cancelling.rejected,
            "mailbox_bytes": self.queue.mailbox_bytes,
            "backlog_messages": len(self.admission.backlog),
            "backlog_bytes": self.admission.backlog.size,
            "timers_noted": self.timers_noted,
            "turn_slice_ns_max": self.slice_ns_max,
        }
