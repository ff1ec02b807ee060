"""Schedules turns. A turn is one agent's handling of one message, and commits atomically.

Rules:
    * Each agent runs one turn at a time. A participant's agents are scheduled fairly.
    * Under load, agents wait for admission (`participant.agents.admission.turn_queue`) before they become ready.
    * A handler that never awaits runs inline, without a task, queue or wake-up. A handler that awaits runs in its own
      task, so ``asyncio.timeout`` and the like work, and other agents run meanwhile.
    * Each turn gets a copy of the context variables that the program had when the participant started.
    * Turns run back to back for `TURN_SLICE_NS` of real time. Then the event loop serves the sockets.
    * A turn's state changes and messages take effect together. Nothing runs between `Turn.commit` and `TurnCommitted`,
      so no snapshot can separate them. Back-to-back turns pass their messages to the protocol state machine ("the
      machine") in one batch, before anything else happens.

A snapshot cut never waits for a turn: it sees the state from before any running turn.

A *parked* turn waits for an operator's decision. A *suspect* is a message that was being handled when an earlier
process died. An envelope's version is positive for a plain message, negative for a request, and 0 for a *signal* (a
reply, cancellation or deadlock probe), which reaches no handler.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import logging
import time
from collections import deque
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Any, Final, Protocol

from msgspec.structs import replace

from participant.agents.admission.backlog import Backlog
from participant.agents.admission.breaker import PROBE_NS
from participant.agents.admission.flows import Flows
from participant.agents.admission.turn_queue import TurnQueue
from participant.agents.calls.answers import rejection_in
from participant.agents.failures.deaths import verdict
from participant.agents.failures.policies import DeadLettered, RetryAfter, Stopped
from participant.agents.failures.retries import Retries
from participant.agents.hosting.cancelling import MARK, cleaned_up_mark, mark_of, put_mark, why_left_out
from participant.agents.hosting.turn import Turn, begin_next
from participant.effects.parked import Parked
from participant.logs.turns.writer import Committed
from participant.runtime.base.part import Part
from participant.runtime.base.repeated_errors import RepeatedErrors
from participant.runtime.execution.replay.run import run_of
from participant.runtime.execution.steps.inner import only_waits
from participant.runtime.execution.turns.blocking import BlockingTurns
from participant.runtime.execution.turns.calls import CallRunner
from participant.runtime.execution.turns.cancelling import Canceller
from participant.runtime.execution.turns.commits import Commits
from participant.runtime.execution.turns.guarded_tasks import LoopGuard, agent_of
from participant.runtime.execution.turns.suspension import waits_of
from participant.runtime.shared.user_code.exits import EXITS, contained
from participant.runtime.shared.user_code.tracebacks import traceback_of
from participant.runtime.shared.user_code.watch import WATCH
from participant.snapshots.sleepers import without_bodies
from participant.state.fields import TURN_CONTEXT
from protocol.errors import LocalProtocolError, NoHost, SnapshotError
from protocol.limits import SLEEPING_MESSAGES_MAX, TRACEBACKS_MAX, TURN_SLICE_NS
from protocol.measures import DurationHistogram, HistogramsByName
from protocol.shards import NO_SHARDS, Shards

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Sequence

    from participant.agents.admission.fair_queue import Flow
    from participant.agents.hosting.host import AgentHost
    from participant.agents.hosting.task_controls import TaskControls
    from participant.agents.hosting.turn import TurnResult
    from participant.agents.versions.policy import Mismatch
    from participant.machine.events import Delivery
    from participant.runtime.base.clock import Cancellable, Clock
    from participant.runtime.base.tasks import TaskSet
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.execution.turns.suspects import Suspect, Suspects
    from participant.runtime.shared.user_code.hooks import Hooks
    from participant.runtime.shared.user_code.watch import Watch
    from protocol.control.alerts import Alert
    from protocol.envelope import Envelope
    from protocol.ids import AgentId

log = logging.getLogger("cleancut.participant.turns")

_set_turn: Final = TURN_CONTEXT.set
_BURST: Final = range(32)
"""Consecutive turns of one agent before the next agent runs. This keeps CPU caches warm and is still fair."""
_ADMITTED_AT_ONCE: Final = 32
"""Turns that start before their steps can show, one loop iteration later, whether there is capacity for more."""
_CROWD: Final = 128
"""With this many agents in memory, further ones are loaded only when their turns can start. Creating all agents of a
fan-out at once would hold the event loop, and every heartbeat and epoch would then scan them while they wait."""
_SUSPECT_PAUSE_NS: Final = 100_000_000
"""Retry interval for a suspect that waits for another one."""


class TurnListener(Protocol):
    """Receives the outcomes of turns. Called synchronously; must not block."""

    def turn_committed(self, sends: list[Delivery]) -> None:
        """Turns have just committed. Their messages must be sent in the same moment."""
        ...

    def epoch_wanted(self, reason: str) -> None:
        """An agent asks for an epoch."""
        ...

    def outputs_emitted(self, host: AgentHost, outputs: Sequence[tuple[bytes, str, bytes]]) -> None:
        """A turn has just committed, with these outputs."""
        ...

    def turn_failed(self, outcome: DeadLettered | Stopped) -> None:
        """A message was dead-lettered, or an agent was stopped."""
        ...

    def turn_to_retry(self, message: Envelope, outcome: RetryAfter) -> None:
        """A message has failed and will be retried. Its envelope has the attempt count."""
        ...

    def turn_parked(self, outcome: Parked) -> None:
        """A turn waits for an operator's decision. After that, call `TurnScheduler.resume`."""
        ...

    def wake(self) -> None:
        """Work is ready. Call `run` in an upcoming loop iteration."""
        ...


class _Runner:
    """One agent's scheduling state."""

    __slots__ = ("host", "queued", "times", "wake_at", "wakes")

    def __init__(self, host: AgentHost, times: DurationHistogram) -> None:
        self.host = host
        self.times = times
        """The turn duration histogram, shared by all agents of the kind."""
        self.queued = False
        self.wake_at = 0
        """This agent's earliest entry in the wake-up heap, or 0."""
        self.wakes: set[int] = set()
        """All of this agent's instants in the heap, to avoid duplicate entries."""


class TurnScheduler(Part):
    """Runs all turns of one participant."""

    def __init__(
        self,
        *,
        clock: Clock,
        listener: TurnListener,
        tasks: TaskSet,
        steps: StepRunner | None = None,
        hooks: Hooks | None = None,
        backlog: Backlog | None = None,
        errors: RepeatedErrors | None = None,
    ) -> None:
        self._steps = steps
        self._hooks = hooks if hooks is not None and hooks.turn_hooks else None
        self._running = False
        self._flows = Flows() if steps is None else steps.gate.flows
        self._threads = BlockingTurns(tasks, self._thread_ended, self._flows)
        self._worker_tasks: set[asyncio.Task[Any]] = set()
        self._cancelling = Canceller(steps, self._threads, self._cancelled)
        self.calls = CallRunner(clock, self._send_now, self._in_handler, self._cancelling)
        self._commits = Commits(self, None if steps is None else steps.dispatcher)
        self.calls.commit = self._commits.commit
        self.calls.may_send = self._runs_here
        self.loop_guard = LoopGuard()
        self.paused = False
        """While set, no turn starts. Running turns continue."""
        self.held = NO_SHARDS
        """Shards whose agents start no turns. See `hold`."""
        self.begin_agent: Callable[[Envelope], AgentHost | None] | None = None
        """Creates or wakes the target of a message. Returns None if the message should be dropped."""
        self.forget_agent: Callable[[AgentHost], None] | None = None
        """Deletes an agent whose turn has called `Context.forget`."""
        self.on_error: Callable[[str, BaseException], None] | None = None
        """See `Program.on_error`."""
        self.suspects: Suspects | None = None
        """Detects messages that crash the process, if enabled."""
        self._inline_agent = ""
        """The agent whose turns `run` is executing without a task."""
        self.check_version: Callable[[AgentHost], Mismatch | None] | None = None
        """Says whether an agent's next message needs other code. It is set only while versions are mixed."""
        self.controls: TaskControls | None = None
        """The paused and cancelled tasks; None while there are none."""
        self._dropped_wakes = 0
        self._flagged: dict[AgentHost, None] = {}
        """See `needing_attention`."""
        self._runners: dict[str, _Runner] = {}
        self._clock = clock
        self._stopwatch = clock.stopwatch
        self._listener = listener
        self._tasks = tasks
        self._ready: deque[_Runner] = deque()
        self._errors = errors or RepeatedErrors(clock)
        self.admission = TurnQueue(self._flows, Backlog() if backlog is None else backlog)
        self._flows.on_open = self._flow_opened
        self._flows.on_labels = self.regroup
        self._breaker = self._flows.breaker
        self._breaker.on_release = self._released
        self._probe_timer: Cancellable | None = None
        self._admitted_behind = 0
        """Positive until the ready queue has served the agents that were admitted last."""
        self.load_agent: Callable[[str], AgentHost | None] = lambda _: None
        """Creates or wakes an admitted agent."""
        self.intercept_load: Callable[[str], bool] = lambda _: False
        """Returns True for an admitted agent that must not be loaded, because its messages are cancelled."""
        self.loading: Callable[[], int] = lambda: 0
        """Returns the number of agents that wait for their state to be read."""
        self.pace: Callable[[Envelope, Iterable[Delivery]], None] | None = None
        """Gets each committed turn's message and sends. It is set only while some receiver is overloaded."""
        self._sends: list[Delivery] = []
        """Messages of committed turns, not yet passed to the machine. Always empty between event loop callbacks."""
        self.log_turns: Callable[[list[Committed]], None] | None = None
        """Logs turns before the machine gets their messages. None if turns are not logged."""
        self.log_overtaking: Callable[[Envelope], None] | None = None
        self._unlogged: list[Committed] = []
        self._wakes: list[tuple[int, int, _Runner]] = []
        self._wake_ordinal = 0
        self._timer: Cancellable | None = None
        self._timer_at = 0
        self._busy: dict[_Worker, AgentHost] = {}
        self._closing = False
        self._context = contextvars.copy_context()
        self._decimals = [item for item in self._context.items() if item[0].name == "decimal_context"]
        """``decimal.getcontext().prec = 3`` mutates this variable's value, so each turn needs its own copy."""
        self.mailbox_bytes = 0
        """Bytes of the encoded messages in all mailboxes, including those of running turns."""
        self.turns = 0
        self.times = HistogramsByName()
        self.turns_failed = self.turns_suspended = 0
        self.slice_ns_max = 0

    @property
    def running(self) -> bool:
        """Whether the agents have started, and were neither halted nor stopped since."""
        return self._running

    @property
    def busy(self) -> bool:
        """Whether a turn is running or can begin."""
        queued = self.admission.queue.flows or self._breaker.withheld
        return bool(self._ready or queued or self._busy or self._threads.abandoned)

    @property
    def active(self) -> bool:
        """Like `busy`, but ignoring turns that only wait for a reply, an answer or a timer."""
        waiting = self.calls.turns_waiting + (0 if self._steps is None else self._steps.turns_waiting)
        waiting += len({*self._commits.blocked.values()})
        can_start = self._ready or self.admission.is_ready
        return bool((can_start and not self.paused) or self._threads.abandoned) or len(self._busy) > waiting

    @property
    def waiting(self) -> int:
        """Number of agents with a message that waits for its next attempt."""
        return sum(1 for host in self.needing_attention() if host.next_retry() is not None)

    def running_in(self, task: asyncio.Task[Any] | None) -> tuple[str, str]:
        """The agent and handler that run in a task, or outside of tasks for None. Both are empty for other code.

        Another thread calls this, so each attribute is read once.
        """
        agent = self._inline_agent if task is None else agent_of(task)
        runner = self._runners.get(agent)
        turn = None if runner is None else runner.host.turn
        if turn is None:
            return "", ""
        return agent, turn.handler_name

    def needing_attention(self) -> list[AgentHost]:
        """Return the agents that may have failed messages or open questions. Heartbeats scan only these."""
        if not self._running:
            return [runner.host for runner in self._runners.values()]
        # A previously failed or parked message may be anywhere in the mailbox.
        self._flagged = {
            host: None
            for host in self._flagged
            if host.mailbox or host.retries or host.dead_letters or host.stopped or host.questions
        }
        return [*(self._flagged | dict.fromkeys(self._busy.values()))]

    def flag(self, host: AgentHost) -> None:
        """Include an agent in `needing_attention` for as long as it qualifies."""
        self._flagged[host] = None

    @property
    def timers_noted(self) -> int:
        """The number of scheduled wake-ups."""
        return len(self._wakes)

    def alerts(self) -> list[Alert]:
        return self.calls.alerts()

    def statistics(self) -> dict[str, int]:
        return {
            "turns": self.turns,
            "turns_failed": self.turns_failed,
            "turns_put_away": self.turns_suspended,
            "turns_cancelled": self._cancelling.count,
            "turns_rejected": self._cancelling.rejected,
            "mailbox_bytes": self.mailbox_bytes,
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
        self.mailbox_bytes = sum(len(data) for runner in self._runners.values() for _, data in runner.host.unhandled())
        self._flagged = {runner.host: None for runner in self._runners.values()}
        for runner in self._runners.values():
            self._take_signals(runner.host)
            self._schedule_wake(runner)
            self._enqueue(runner)
        if self.admission.backlog.by_agent:
            # Loaded agents go first. Otherwise every restart would load more of the backlog beside them.
            self.admission.restored = {runner.host.id for runner in self._ready if runner.host.mailbox}
            self._admitted_behind = len(self._ready)
        self._listener.wake()

    def deliver(self, deliveries: Iterable[Delivery], *, may_defer: bool = True) -> None:
        """Append messages to their agents' mailboxes, or to the backlog. Each agent, or its shard, must be here."""
        runners = self._runners
        ready = self._ready
        size = 0
        signals: dict[AgentHost, int] = {}
        last: AgentHost | None = None
        for delivery in deliveries:
            envelope, data = delivery
            if last is not None and envelope.target == last.id and envelope.version > 0:
                last.mailbox.append(delivery)  # the previous message has already queued this agent
                size += len(data)
                continue
            last = None
            if envelope.version <= 0 and self.calls.environment.takes_read(envelope):
                continue
            runner = runners.get(envelope.target)
            if runner is None:
                if may_defer and self._defers(envelope, data):
                    continue
                assert self.begin_agent is not None, f"{envelope.target} is not here"
                if self.begin_agent(envelope) is None:
                    continue
                runner = runners[envelope.target]
            last = host = runner.host
            if envelope.version <= 0:
                host.calls_end_at_turn = None
            if not envelope.version:
                signals[host] = signals.get(host, 0) + 1
            host.mailbox.append(delivery)
            size += len(data)
            if not runner.queued and host.turn is None:
                runner.queued = True
                ready.append(runner)
        if signals and self._running:
            size -= sum(map(self.calls.take, signals, signals.values()))
        self.mailbox_bytes += size
        self._listener.wake()

    def deliver_one(self, delivery: Delivery) -> None:
        """A fast path of `deliver` for one message, which takes half the time."""
        envelope, data = delivery
        runner = self._runners.get(envelope.target)
        if runner is None or envelope.version <= 0:
            self.deliver((delivery,))
            return
        runner.host.mailbox.append(delivery)
        self.mailbox_bytes += len(data)
        if not runner.queued and runner.host.turn is None:
            runner.queued = True
            self._ready.append(runner)
        self._listener.wake()

    def _take_signals(self, host: AgentHost) -> None:
        """Consume the signals that arrived while an agent was not running."""
        if count := sum(not envelope.version for envelope, _ in host.mailbox):
            self.mailbox_bytes -= self.calls.take(host, count)

    def _send_now(self, sends: list[Delivery]) -> None:
        assert not self._unlogged, "messages must be logged in send order"
        if sends:
            # This may create the target agent, whose constructor must not see the variables of the caller's turn.
            self._context.copy().run(self._listener.turn_committed, sends)
        self._listener.wake()

    def _in_handler(self) -> bool:
        task = asyncio.current_task()
        return task is None or task in self._worker_tasks

    def cut(self, epoch: int) -> None:
        self.calls.detect_deadlocks()
        self.touch_waiting()
        if self.suspects is not None:
            self.suspects.cut(epoch)

    def committed(self, epoch: int) -> None:
        if self.suspects is not None:
            self.suspects.committed(epoch)

    def touch_waiting(self) -> None:
        """Mark the agents with waiting messages as dirty, so that the next cut saves them."""
        # Other recipients were marked when they left the ready queue. Agents in held shards never enter it.
        for runner in self._ready if self._running and not self.held else self._runners.values():
            if runner.host.mailbox or runner.host.retries or not (self._running and self.held):
                runner.host.touch()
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
        ready = self._ready
        stopwatch = self._stopwatch
        began = lap = stopwatch()
        end = began + TURN_SLICE_NS
        awaiting = len(self._busy)
        try:
            if self._cancelling.marked:
                self._sweep()
            if self.admission.queue.groups or len(ready) > self._flows.max_steps:
                self._admit()
            while True:
                if not ready:
                    self._flush_committed()
                    if self.admission.queue.groups and len(self._busy) == awaiting:
                        self._admit()
                    if not ready:
                        break
                runner = ready.popleft()
                self._admitted_behind -= 1
                runner.queued = False
                self._inline_agent = runner.host.id
                self._burst(runner, self._clock.now(), lap, end)
                # Check the time after a turn, not before it. So each slice runs at least one turn, however slow the
                # computer is.
                if (lap := stopwatch()) >= end:
                    break
        finally:
            self._inline_agent = ""
            if self.suspects is not None:
                self.suspects.clear_current()
            self._flush_committed()
        self.slice_ns_max = max(self.slice_ns_max, stopwatch() - began)
        return bool(ready or (self.admission.queue.groups and self._may_admit()))

    def _sweep(self) -> None:
        marked = self._cancelling.marked
        self._cancelling.marked = {}
        for host in marked:
            runner = self._runners.get(host.id)
            if runner is not None and runner.host is host and host.id not in self.held:
                self._cancelling.sweep(host)
                self._enqueue(runner)

    def _cancelled(self, turn: Committed, size: int) -> None:
        self.mailbox_bytes -= size
        if self.log_turns is not None:
            self._unlogged.append(turn)
        self._sends += turn.result.sends

    def _flush_committed(self) -> None:
        """Give the messages of committed turns to the machine. That may deliver some to agents here."""
        # Log first: the machine holds back outgoing messages until their turns' records are durable.
        if self._unlogged:
            turns = self._unlogged
            self._unlogged = []
            assert self.log_turns is not None, "turns are logged"
            self.log_turns(turns)
        if self._sends:
            sends = self._sends
            self._sends = []
            self._listener.turn_committed(sends)

    def stop(self) -> None:
        """Stop permanently. Running turns are abandoned and have no effect."""
        self._running = False
        self._closing = self.calls.closed = True
        self._ready.clear()
        self.admission.halt()
        if self._probe_timer is not None:
            self._probe_timer.cancel()
        self._errors.flush()
        # Close the turns before their tasks are cancelled. A handler would take that for a failure, and undo its steps.
        for worker, host in self._busy.items():
            worker.discard()
            if host.turn is not None:
                host.turn.abandon()
        if self.suspects is not None:
            self.suspects.stop()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def close(self) -> None:
        """Stop, and release the asyncio hooks."""
        self.stop()
        self.loop_guard.release()

    def halt(self) -> None:
        """Abandon all running turns, and begin none until `start`.

        A handler may keep running although its task is cancelled. Its turn is closed, so that has no effect.
        """
        self._running = False
        self._ready.clear()
        self.admission.halt()
        self._sends.clear()
        self._unlogged.clear()
        self._wakes.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._threads.halt()
        busy = self._busy
        self._busy = {}
        for worker in busy:
            worker.cancel()
        for runner in self._runners.values():
            if runner.host.turn is not None:
                runner.host.turn.abandon()

    def added(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            if host.forgotten:
                continue
            runner = self._runners[host.id] = self._runner_for(host)
            self.mailbox_bytes += sum(len(data) for _, data in host.unhandled())
            self.flag(host)
            # Agents may arrive during shutdown. Their timers must not fire after the final cut.
            if self._running:
                self._take_signals(host)
                self._schedule_wake(runner)
                self._enqueue(runner)

    def removed(self, hosts: Sequence[AgentHost]) -> None:
        runners = [self._runners.pop(host.id) for host in hosts if host.id in self._runners]
        self.mailbox_bytes -= sum(len(data) for runner in runners for _, data in runner.host.unhandled())
        if not self._runners:
            self.mailbox_bytes = 0  # a restore has refilled the mailboxes since they were counted
        self._unschedule(runners)
        for runner in runners:
            self.admission.remove(runner.host)
            self._flagged.pop(runner.host, None)

    def drop(self, host: AgentHost) -> None:
        """Remove an agent with its messages, its timers and its running turn."""
        runner = self._runners.pop(host.id)
        self.admission.remove(host)
        self._flagged.pop(host, None)
        self.mailbox_bytes -= sum(len(data) for _, data in host.unhandled())
        if host.turn is not None:
            host.end_calls(host.turn.context, done=True)
            worker = next(worker for worker, owner in self._busy.items() if owner is host)
            del self._busy[worker]
            worker.cancel()
            host.turn.abandon()
        # Stale entries in the queue and heap are harmless once the agent has no work, and are removed lazily.
        host.mailbox.clear()
        host.suspended_turn = None
        host.timers = []
        host.timer_keys = None
        host.retries = Retries()
        host.parked = None
        self._dropped_wakes += len(runner.wakes)
        if 2 * self._dropped_wakes > len(self._wakes):
            self._dropped_wakes = 0
            self._wakes[:] = sorted(wake for wake in self._wakes if self._runners.get(wake[2].host.id) is wake[2])

    def woken(self, host: AgentHost, mailbox_bytes: int) -> None:
        """Resume an agent whose state has been loaded. `mailbox_bytes` is its mailbox size before loading."""
        self.mailbox_bytes += sum(len(data) for _, data in host.mailbox) - mailbox_bytes
        host.calls_end_at_turn = None
        self.flag(host)
        if host.in_lifecycle_turn:
            host.suspended_turn = None  # `on_restored` or a migration comes first, and may change what the turn does
        self._take_signals(host)
        if host.id not in self.held:
            self._unblock(self._runners[host.id])

    def hold(self, shards: Shards) -> None:
        """Pause turns and timers in exactly these shards. Other shards that were held resume."""
        stopped = shards - self.held
        freed = self.held - shards
        self.held = shards
        if freed:
            self.regroup()
        if stopped:
            self._unschedule([runner for agent, runner in self._runners.items() if agent in stopped])
        for agent, runner in self._runners.items() if freed else ():
            if agent in freed and runner.host not in self._threads.abandoned:
                self._unblock(runner)

    def _unschedule(self, runners: Sequence[_Runner]) -> None:
        """Remove agents from the queue and the heap. They stay flagged as queued, so nothing enqueues them again."""
        aside = set(runners)
        if any(runner.queued for runner in runners):
            others = [runner for runner in self._ready if runner not in aside]
            self._ready.clear()
            self._ready.extend(others)
        if any(runner.wakes for runner in runners):
            self._wakes[:] = sorted(wake for wake in self._wakes if wake[2] not in aside)
        for runner in runners:
            runner.queued = True
            runner.wake_at = 0
            runner.wakes.clear()

    def working_agents(self) -> set[str]:
        """Return the agents that have a running step, or a turn that is not merely waiting."""
        waiting = self.calls.agents_waiting()
        working = self._threads.agents()
        waiting.update(host.id for host in self._commits.blocked.values())
        if self._steps is not None:
            waiting |= self._steps.agents_waiting()
            working |= self._steps.agents_in_steps()
        return working | {host.id for host in self._busy.values() if host.id not in waiting}

    def abandon_held(self) -> None:
        """Abandon the running turns of the shards that are held. They run again from their start."""
        for worker, host in list(self._busy.items()):
            if host.id in self.held and host.turn is not None:
                del self._busy[worker]
                worker.cancel()
                host.turn.abandon()
                self.flag(host)

    def suspend(self, hosts: Iterable[AgentHost]) -> None:
        """Suspend these agents' turns if they are only waiting. Each is replayed when its wait ends."""
        workers: dict[object, _Worker] = {}
        for host in hosts:
            if host.turn is None:
                continue
            waits = waits_of(host, self._steps, self.calls)
            if waits is None:
                continue
            workers = workers or {worker.task: worker for worker in self._busy}
            worker = workers[host.turn.task]
            runner = self._runners[host.id]
            del self._busy[worker]
            worker.cancel()
            host.state.rollback()
            host.turn.abandon()
            self._threads.abandon(host)
            if host in self._threads.abandoned:
                self._unschedule([runner])
            host.suspended_turn = host.last_suspended_turn = waits
            self.admission.stall(host, self._flows.of_turn(host))
            host.touch()
            self.flag(host)
            self._schedule_wake(runner)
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
        runner = self._runners.get(host.id)
        return self._running and runner is not None and runner.host is host and host.id not in self.held

    def _runner_for(self, host: AgentHost) -> _Runner:
        host.steps = self._steps
        host.caller = self.calls
        host.calls_end_at_turn = None
        self._flows.priorities.setdefault(host.id.partition("/")[0], host.agent.__cleancut_priority__)
        host.in_thread = self._threads.run
        runner = _Runner(host, self.times[host.id.partition("/")[0]])
        # Flagging an agent as queued keeps it out of the queue, so none of its turns starts.
        runner.queued = host in self._threads.abandoned or host.id in self.held or host.stored_snapshot is not None
        return runner

    def _thread_ended(self, host: AgentHost) -> None:
        """The thread of an abandoned turn has ended, so its agent may resume."""
        runner = self._runners.get(host.id)
        if runner is not None and runner.host is host and host.id not in self.held:
            self._unblock(runner)
        self._listener.wake()

    def _unblock(self, runner: _Runner) -> None:
        runner.queued = runner.host.stored_snapshot is not None
        if self._running:
            self._schedule_wake(runner)
            self._enqueue(runner)
        self._listener.wake()

    def resume(self, agent: AgentId) -> None:
        """Run a parked turn again, from its start."""
        runner = self._runners.get(agent)
        if runner is not None and runner.host.parked is not None:
            runner.host.parked = None
            self._enqueue(runner)
            self._listener.wake()

    def reschedule(self, agent: AgentId) -> None:
        """Reschedule an agent that was blocked and may now be able to run."""
        self._enqueue(self._runners[agent])
        self._listener.wake()

    def apply_controls(self, controls: TaskControls) -> None:
        """Check all paused messages and steps again, because a task was paused, resumed or cancelled."""
        self.controls = self.calls.controls = controls if controls.table else None
        self.admission.controls = self.controls
        blocked = controls.blocked
        controls.blocked = {}
        for agent in blocked:
            if self._running and agent in self._runners:
                self._enqueue(self._runners[agent])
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

    def _apply_control(self, runner: _Runner, controls: TaskControls) -> bool:
        """Mark the next message if its task is cancelled, or let another overtake it. False: the agent must wait."""
        host = runner.host
        message = host.mailbox[0][0]
        controls.mark(host, message)
        if not controls.is_paused(host, message):
            return True
        has_started = self._cancelling.has_started(host, message)
        if has_started is None:
            self._unblock_when_loaded(runner, message.turn_id)
            return False
        # A turn that has started is replayed up to its next step, so that its questions can be answered.
        if has_started or (self._steps is not None and self._steps.gate.is_awaited(host.id)):
            return True
        host.wait_until = 0  # a retry that is already due would wake the agent in a loop
        if not controls.overtake(host):
            return False
        if self.log_overtaking is not None:
            # After a resume and a crash, this turn must still run first, or its replay would see a different state.
            self._flush_committed()
            self.log_overtaking(host.mailbox[0][0])
        return True

    def _burst(self, runner: _Runner, now: int, began: int, end: int) -> None:
        """Run consecutive turns of one agent. `began` and the slice's `end` are stopwatch readings."""
        host = runner.host
        host.state.clock.touched[host.id] = None  # `host.touch()`, without the cost of a call
        if host.suspended_turn is not None:
            self._schedule_wake(runner)
            if (
                host.history is not None
                and len(host.suspended_turn.messages) < len(host.mailbox) <= SLEEPING_MESSAGES_MAX
            ):
                host.suspended_turn = replace(host.suspended_turn, messages=without_bodies(host))
                host.history.sleeps(host)
            return
        if host.carried_state is not None:
            self._schedule_wake(runner)
            return
        mailbox = host.mailbox
        stopwatch = self._stopwatch
        suspects = self.suspects
        more = False
        counts = runner.times.counts
        lap = began
        under_load = self._flows.queueing or self._flows.paced or self.pace or self.admission.queue.flows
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
                if not self._apply_control(runner, self.controls):
                    break
                if mailbox[0][0] is not head:
                    continue
            if host.journals and mark_of(host, mailbox[0][0]) is not None:
                has_run = self._cancelling.has_run(host, mailbox[0][0])
                if has_run is None:
                    self._unblock_when_loaded(runner, mailbox[0][0].turn_id)
                    break
                if not has_run:
                    self._cancelling.drop(host, [mailbox[0]])
                    continue
            mismatch = None if self.check_version is None else self.check_version(host)
            if mismatch is not None:
                host.wait_until = 0  # a retry that is already due would wake the agent in a loop
                if host.version_hold is not None:
                    break
                self._not_handled(host, host.refuse(mismatch.reason, 0, now))
                continue
            if needs_admission and not self.admission.allows(host):
                host.wait_until = 0  # as above
                break
            suspect = None if suspects is None else suspects.begins(mailbox[0][0], now)
            if not (self._turn(runner, now) if suspect is None else self._turn_of_suspect(runner, now, suspect)):
                break
            ended = stopwatch()
            counts[(ended - lap).bit_length()] += 1  # `DurationHistogram.add`, without the cost of a call
            if (lap := ended) >= end:
                more = True
                break
        else:
            more = True
        runner.times.total += lap - began
        # Do this before the agent is queued again, so that timers fire even if it is never idle.
        if host.timers or host.wait_until or host.retries.held or host.parked is not None:
            self._schedule_wake(runner)
        if more:
            self._enqueue(runner)

    def _turn_of_suspect(self, runner: _Runner, now: int, suspect: Suspect) -> bool:
        """As `_turn`, for a message that may have killed an earlier process."""
        host = runner.host
        suspects = self.suspects
        turns = runner.host.turns
        assert suspects is not None, "crash detection is enabled"
        if suspect.is_poison:
            suspects.retire(suspect)
            self._not_handled(host, host.refuse(verdict(suspect.mark.deaths), suspect.mark.deaths, now))
            return True
        watch = suspects.watch(suspect, host, now)
        if watch is None:
            host.wait_until = now + _SUSPECT_PAUSE_NS
            host.failure = None
            return False

        def on_end() -> None:
            suspects.turn_over(suspect, committed=host.turns > turns)

        ended = watch.run(self._turn, runner, now, (watch, on_end))
        if ended:
            on_end()
        return ended

    def _turn(self, runner: _Runner, now: int, watched: tuple[Watch, Callable[[], None]] | None = None) -> bool:
        """Run one turn. Return False if it continues in a task or is postponed.

        For a suspect, `watched` is its watch and a callback for the end of the turn.
        """
        host = runner.host
        try:
            turn = host.begin_turn(now)
        except SystemExit as error:  # raised by a message class's validation
            self._not_handled(host, host.refuse(f"the message cannot be decoded: {contained(error)}", 0, now))
            return True
        if not isinstance(turn, Turn):
            self._not_handled(host, turn)
            return True
        if (streams := self.calls.streams) is not None and streams.turns:
            streams.turn_begins(turn.context)
        if streams is not None and streams.followed:
            streams.changed(host.id, saved=True)  # a plain handler may commit below without `_committed`
        variables = self._context.copy()
        # Tasks that the user's code starts inherit this, and so belong to this turn.
        variables.run(_set_turn, turn.context)
        if watched is not None:
            variables.run(WATCH.set, watched[0])
        if self._decimals:
            for variable, value in self._decimals:
                variables.run(variable.set, value.copy())
        try:
            try:
                if host.journals:
                    self._cancelling.apply_pending(turn)
                coroutine = variables.run(Turn.start if self._hooks is None else self._hooks.start, turn)
                if coroutine is not None:
                    self._start_task(runner, turn, _Worker(coroutine, watched and watched[1]), variables)
                    return False
                result = turn.commit(now)
            except EXITS as error:
                raise contained(error) from error
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - the user's code: its failure policy decides
            self._failed(runner, turn, error)
            if turn.context.run is not None and turn.context.run.postponed:
                if watched is not None:
                    watched[1]()
                return False
        except BaseException as error:
            self._ends_participant(host, turn, error)
            raise
        else:
            self.mailbox_bytes -= len(turn.data)
            self.turns += 1
            if result.only_sends and host.history is None and self.pace is None:
                self._sends += result.sends
                if self._breaker.stalls:
                    self.admission.committed(host, turn.envelope)
            else:
                self._committed(runner, turn, result)
        return True

    def _not_handled(self, host: AgentHost, outcome: DeadLettered | Stopped) -> None:
        if self.on_error is not None:
            self.on_error(host.id, LocalProtocolError(outcome.reason))
        if isinstance(outcome, DeadLettered):
            self.mailbox_bytes -= len(outcome.data)
        self.turns_failed += 1
        self.flag(host)
        self._report_final_failure(host, outcome)

    def _ends_participant(self, host: AgentHost, turn: Turn, error: BaseException) -> None:
        """Handle an exception that no failure policy may catch, such as a Rust panic or Ctrl-C."""
        if host.turn is turn:
            turn.abandon()
            if self.suspects is not None and not isinstance(error, KeyboardInterrupt | SystemExit | GeneratorExit):
                self.suspects.ended_by(turn.envelope)

    def holds_back(self, host: AgentHost) -> bool:
        """Whether an agent is currently barred from starting a turn."""
        if self._flows.paced and host.mailbox and self._flows.of(host.mailbox[0][0]) in self._flows.paced:
            return True
        return self.paused or host.id in self.held

    def commit_so_far(self, host: AgentHost, *, progress: bool) -> None:
        """Commit in the middle of a handler, and start the same message's next turn."""
        turn = host.turn
        assert turn is not None, "its handler has asked"
        run = run_of(turn.context)
        size = len(turn.data)
        mark = mark_of(host, turn.envelope)
        if turn.unclassified_error is not None:
            from participant.runtime.execution.turns import retryable

            retryable.save_with_commit(host, turn)
        run.is_committing = True
        try:
            result = turn.commit(self._clock.now(), so_far=True)
        finally:
            run.is_committing = False
        if run.cancelled:
            mark = cleaned_up_mark(turn.envelope.turn_id)
            result = replace(result, steps=(*(step for step in result.steps if step.position != MARK), mark))
        run.after_commit()
        self.turns += 1
        self._committed(self._runners[host.id], turn, replace(result, past=host.history_digest), so_far=True)
        begin_next(host, turn, progress=progress)
        turn.began = self._clock.now()
        put_mark(host, turn.envelope.turn_id, mark)
        run_of(turn.context).resume()
        self._cancelling.apply_pending(turn)
        self.mailbox_bytes += len(turn.data) - size
        self._context.copy().run(self._flush_committed)
        self._listener.wake()

    def _committed(self, runner: _Runner, turn: Turn, result: TurnResult, *, so_far: bool = False) -> None:
        if (streams := self.calls.streams) is not None and streams.followed:
            streams.changed(runner.host.id, saved=True)
        if runner.host.history is not None:
            runner.host.history.turn_committed(runner.host, turn, result)
        if self.log_turns is not None:
            self._unlogged.append(Committed(turn.envelope, turn.context.attempt, result, so_far))
        if result.sends:
            self._sends += result.sends
            if self.pace is not None:
                self.pace(turn.envelope, result.sends)
        if self._breaker.stalls and not so_far:
            self.admission.committed(runner.host, turn.envelope)
        if result.freed:
            self.mailbox_bytes -= result.freed
        if result.outputs:
            self._listener.outputs_emitted(runner.host, result.outputs)
        if result.timer_due is not None:
            self._schedule_wake(runner)
        for reason in result.epoch_requests:
            self._listener.epoch_wanted(reason)
        if turn.context.forgets:
            assert self.forget_agent is not None, "only agents on demand are forgotten"
            self._flush_committed()
            self.forget_agent(runner.host)

    def _failed(self, runner: _Runner, turn: Turn, error: BaseException) -> None:
        if (streams := self.calls.streams) is not None and streams.followed:
            streams.changed(runner.host.id, saved=True)
        if turn.context.run is not None and turn.context.run.postponed and self._postpone(runner, turn):
            return
        if turn.context.run is not None and self._cancelling.end_if_cancelled(turn, error):
            return
        calls = turn.context.calls
        if calls is not None and calls.truth_tests and rejection_in(error) is not None:
            calls.fail_if_not_awaited(runner.host.id)  # a rejection is final, like a commit
            error = calls.broken or error
        if self._cancelling.end_if_rejected(turn, error):
            return
        self.turns_failed += 1
        size = len(turn.data)
        now = self._clock.now()
        self.calls.attempt_failed(runner.host, error)
        flow = self._flows.of_turn(runner.host)  # the rollback may take the message out of the mailbox
        outcome = turn.rollback(error, now)
        self.admission.stall(runner.host, flow)
        if self.on_error is not None and not isinstance(outcome, Parked):
            self.on_error(runner.host.id, error)
        self.flag(runner.host)
        # The message's size has changed, because it includes the attempt count.
        self.mailbox_bytes += len(turn.data) - size
        if isinstance(outcome, RetryAfter):
            wait = (outcome.at - now) / 1e9
            # Only the first failure is a warning. Later ones mostly say the same.
            level = logging.WARNING if outcome.attempt == 1 else logging.INFO
            if self._errors.is_new(log, level, runner.host.id, "failed attempts", outcome.reason):
                log.log(
                    level,
                    "agent %s: %s failed at attempt %d, and is tried again at %s, in %.3g s: %s",
                    runner.host.id,
                    turn.handler_name,
                    outcome.attempt,
                    time.strftime("%H:%M:%SZ", time.gmtime(self.calls.time_of_day() / 1e9 + wait)),
                    wait,
                    outcome.reason,
                    # Participants start in any order, so a missing host is not a bug in the handler.
                    exc_info=None if isinstance(error, NoHost) else error,
                )
            self._flush_committed()
            self._listener.turn_to_retry(turn.envelope, outcome)
            self.calls.to_retry(turn.envelope, outcome.reason)
            self._schedule_wake(runner)
            return
        if self._errors.is_new(log, logging.INFO, runner.host.id, "failed turns", outcome.reason):
            log.info("agent %s: a turn failed: %s", runner.host.id, outcome.reason, exc_info=error)
        if isinstance(outcome, Parked):
            self._listener.turn_parked(outcome)
            self._schedule_wake(runner)
            return
        if isinstance(outcome, DeadLettered):
            self.mailbox_bytes -= len(outcome.data)
            if len(runner.host.dead_letters) < TRACEBACKS_MAX:
                outcome = replace(outcome, traceback=traceback_of(error))
        self._report_final_failure(runner.host, outcome)

    def _postpone(self, runner: _Runner, turn: Turn) -> bool:
        """Rerun a turn once the effect ledger is loaded. Return False if its state cannot be rolled back."""
        try:
            runner.host.state.rollback()
        except Exception:  # noqa: BLE001 - a user's restore(): `Turn.rollback` stops the agent
            return False
        turn.abandon()
        self._unblock_when_loaded(runner, turn.envelope.turn_id)
        return True

    def _unblock_when_loaded(self, runner: _Runner, message: bytes) -> None:
        host = runner.host
        steps = self._steps
        assert steps is not None, "only a ledger takes time"
        runner.queued = True

        async def resume() -> None:
            with contextlib.suppress(SnapshotError):  # this error shuts the participant down
                await steps.histories.wait_earlier(host, message)
                if self._runners.get(host.id) is runner and host.id not in self.held:
                    self._unblock(runner)

        self._tasks.spawn(resume(), name=f"postponed turn of {host.id}", context=self._context.copy())

    def _report_final_failure(self, host: AgentHost, outcome: DeadLettered | Stopped) -> None:
        # Turns that committed before must come first in the log.
        self._flush_committed()
        self._listener.turn_failed(outcome)
        if isinstance(outcome, DeadLettered) and outcome.message.is_call:
            self.calls.dead_lettered(host, outcome)

    # --- admission ----------------------------------------------------------------------------------------------------

    @property
    def crowded(self) -> bool:
        """Whether so many agents are ready or loading that further ones should stay out of memory."""
        return len(self._ready) >= _CROWD or len(self._ready) + self.loading() >= self._flows.max_steps

    def _defers(self, envelope: Envelope, data: bytes) -> bool:
        has_room = len(self._runners) < min(_CROWD, self._flows.max_steps)
        may_run = self.controls is None or not self.controls.mode_of(envelope)
        if has_room and may_run and envelope.target not in self.admission.backlog.by_agent:
            return False
        return self.admission.defers(envelope, data, crowded=self.crowded)

    def regroup(self) -> None:
        """See `TurnQueue.regroup`."""
        if self._running:
            self.admission.regroup()
            if self.admission.queue.flows:
                self._listener.wake()

    def _flow_opened(self, flow: Flow) -> None:
        if self.admission.queue.flows:
            self.admission.queue.unblock(flow)
            self._listener.wake()

    def _released(self, flow: Flow, agent: str) -> None:
        self.admission.queue.push(flow, agent)
        self._listener.wake()

    def _schedule_probe(self) -> None:
        if self._breaker.withheld and self._probe_timer is None:
            self._probe_timer = self._clock.call_at(self._clock.now() + PROBE_NS, self._probe)

    def _probe(self) -> None:
        self._probe_timer = None
        self.admission.probe()
        self._schedule_probe()

    def _may_admit(self) -> bool:
        return self.admission.is_ready and self.loading() < self._flows.max_steps

    def _admit(self) -> None:
        """Move a few agents from the admission queue to the ready queue."""
        ready = self._ready
        if not ready:
            self._admitted_behind = 0
        elif len(ready) - max(0, self._admitted_behind) > self._flows.max_steps:
            self._requeue_ready()
        if self._admitted_behind > 0 or not self._may_admit():
            return
        self._flush_committed()  # loading an agent writes to the log, after the turns that have committed
        for _ in range(min(_ADMITTED_AT_ONCE, self._flows.max_steps)):
            admitted = self.admission.pop(self.held)
            if admitted is None:
                break
            agent, flow = admitted
            if agent not in self._runners and self.intercept_load(agent):
                continue
            host = self._runners[agent].host if agent in self._runners else self.load_agent(agent)
            if host is not None:
                self.admission.admit(host, flow)
                self._enqueue(self._runners[agent])
        self._admitted_behind = len(ready)
        self._schedule_probe()

    def _requeue_ready(self) -> None:
        """Move a burst from the ready queue, which is first come, first served, to where kinds take turns."""
        ready = self._ready
        runners = list(ready)
        kept = max(0, self._admitted_behind)
        ready.clear()
        for position, runner in enumerate(runners):
            host = runner.host
            # A retry that is due must pass through `_burst`, or its wake-up would fire in a loop.
            if position < kept or host.admitted or host.wait_until or host.retries or not host.mailbox:
                ready.append(runner)
            else:
                runner.queued = False
                host.touch()
                self.admission.add(host)
                self._schedule_wake(runner)
        self._admitted_behind = len(ready)

    # --- time ---------------------------------------------------------------------------------------------------------

    def _schedule_wake(self, runner: _Runner) -> None:
        """Set a wake-up for an agent's next timer or attempt."""
        at = runner.host.next_wake()
        # An agent in the queue needs no wake-up: this is called again after its turns.
        if at is None or runner.queued or (runner.wake_at and runner.wake_at <= at):
            return
        runner.wake_at = at
        if at in runner.wakes:
            return
        runner.wakes.add(at)
        self._wake_ordinal += 1
        heappush(self._wakes, (at, self._wake_ordinal, runner))
        self._arm()

    def _arm(self) -> None:
        if not self._wakes or self._closing:
            return
        at = self._wakes[0][0]
        if self._timer is not None:
            if self._timer_at <= at:
                return
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._clock.call_at(at, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        now = self._clock.now()
        wakes = self._wakes
        while wakes and wakes[0][0] <= now:
            at, _, runner = heappop(wakes)
            runner.wakes.discard(at)
            if runner.wake_at != at:
                continue
            runner.wake_at = 0
            host = runner.host
            host.resume_if_due(now)
            before = len(host.mailbox)
            if host.fire_timers(now):
                self.mailbox_bytes += sum(len(host.mailbox[index][1]) for index in range(before, len(host.mailbox)))
            self._enqueue(runner)
            self._schedule_wake(runner)
        self._arm()
        self._listener.wake()

    def _enqueue(self, runner: _Runner) -> None:
        host = runner.host
        if not runner.queued and host.turn is None and (host.mailbox or host.retries):
            runner.queued = True
            self._ready.append(runner)

    # --- turns that await ---------------------------------------------------------------------------------------------

    def _start_task(self, runner: _Runner, turn: Turn, worker: _Worker, variables: contextvars.Context) -> None:
        self.loop_guard.install()
        if worker.unmark is None and self.suspects is not None:
            worker.unmark = self.suspects.awaits(turn.envelope)
        self._busy[worker] = runner.host
        worker.task = self._tasks.spawn(self._work(worker, runner, turn), name="agent turns", context=variables)
        turn.task = worker.task
        if turn.context.run is not None:
            self._cancelling.apply_pending(turn)
        if (hooks := self._hooks) is not None:
            # A task that is cancelled before its first step runs none of its code.
            worker.task.add_done_callback(lambda _: hooks.end(turn, asyncio.CancelledError()), context=variables)

    async def _work(self, worker: _Worker, runner: _Runner, turn: Turn) -> None:
        task = asyncio.current_task()
        assert task is not None, "a worker is a task"
        self._worker_tasks.add(task)
        # The commit also runs code for other agents, so it must not see this turn's context variables.
        outside = self._context.copy()
        began = self._clock.now()
        try:
            try:
                await (worker.coroutine if self._hooks is None else self._hooks.finish(turn, worker.coroutine))
            except EXITS as error:
                raise contained(error) from error
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - the user's code: its failure policy decides
            # If the turn is still open, the handler has cancelled itself, or something that it awaited was cancelled.
            # That is a failure like any other.
            outside.run(self._finish, runner, turn, error)
        except BaseException as error:
            self._ends_participant(runner.host, turn, error)
            raise
        else:
            outside.run(self._finish, runner, turn, None)
        finally:
            runner.times.add(self._clock.now() - began)
            self._worker_tasks.discard(task)
            self._busy.pop(worker, None)
            worker.over()

    def _finish(self, runner: _Runner, turn: Turn, failure: BaseException | None) -> None:
        """Commit or fail a turn whose handler has returned or raised `failure`."""
        if runner.host.turn is not turn:
            return  # it was abandoned
        if turn.context.calls is not None:
            failure = turn.context.calls.broken or failure
        if failure is not None:
            self._failed(runner, turn, failure)
        elif turn.context.run is None or not self._cancelling.end_if_cancelled(turn, None):
            try:
                result = turn.commit(self._clock.now())
            except SystemExit as error:
                self._failed(runner, turn, contained(error))
            except Exception as error:  # noqa: BLE001 - the user's code: its failure policy decides
                self._failed(runner, turn, error)
            else:
                self.mailbox_bytes -= len(turn.data)
                self.turns += 1
                self._committed(runner, turn, result)
        self._flush_committed()
        self._enqueue(runner)
        if runner.host.timers or runner.host.retries:
            self._schedule_wake(runner)
        self._listener.wake()


class _Worker:
    """The task of one turn."""

    __slots__ = ("coroutine", "task", "unmark")

    def __init__(self, coroutine: Coroutine[Any, Any, None], unmark: Callable[[], None] | None) -> None:
        self.coroutine = coroutine
        self.unmark = unmark
        """Clears the turn's crash marker (`participant.runtime.execution.turns.suspects`)."""
        self.task: asyncio.Task[None] | None = None

    def over(self) -> None:
        """Clear the crash marker when the turn ends."""
        unmark = self.unmark
        self.unmark = None
        if unmark is not None:
            unmark()

    def discard(self) -> None:
        """Keep the handler from beginning, if its task has not run yet."""
        if inspect.iscoroutine(self.coroutine) and inspect.getcoroutinestate(self.coroutine) == inspect.CORO_CREATED:
            self.coroutine.close()

    def cancel(self) -> None:
        """End the handler, whose turn is abandoned."""
        self.discard()
        self.over()
        if self.task is not None:
            self.task.cancel()
