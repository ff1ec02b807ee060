"""Runs one turn, from the start of its handler to its commit.

Rules:
    * A handler that never awaits runs inline, without a task, queue or wake-up. A handler that awaits runs in its own
      task, so ``asyncio.timeout`` and the like work, and other agents run meanwhile.
    * Each turn gets a copy of the context variables that the program had when the participant started.
    * Nothing awaits between `Turn.commit` and the flush of its messages, so no snapshot can separate them.
      `participant.runtime.execution.scheduling.commit_batch` explains why. The scheduler flushes after inline turns,
      and this module after the others.

A *suspect* is a message that was being handled when an earlier process died.
"""

from __future__ import annotations

import asyncio
import sys
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from participant.agents.calls.answers import rejection_in
from participant.agents.calls.changes import with_changes
from participant.agents.endings import half_done, overtaken
from participant.agents.failures.deaths import verdict
from participant.agents.hosting.turn import Turn, TurnResult, begin_next
from participant.agents.mailbox.cancelling import CANCELLATION, cleaned_up_mark, mark_of, put_mark
from participant.agents.mailbox.retries import Fired
from participant.agents.replay import before_commit
from participant.agents.replay.commit_trace import with_trace
from participant.agents.replay.ends import is_postponed
from participant.logs.turns.writer import Committed
from participant.runtime.execution.calls.replacements import has_sends
from participant.runtime.execution.replay.repetitions import entry_after_commit
from participant.runtime.execution.replay.run import run_of
from participant.runtime.execution.replay.script_ends import finish_script, require_script
from participant.runtime.execution.scheduling.guarded_tasks import LoopGuard
from participant.runtime.execution.scheduling.handler_tasks import HandlerTask, HandlerTasks
from participant.runtime.execution.steps import given_up
from participant.runtime.shared.user_code.exits import EXITS, contained
from participant.runtime.shared.user_code.watch import WATCH, Watch
from participant.state.fields import TURN_CONTEXT
from protocol.control.load import WINDOW_NS

if TYPE_CHECKING:
    import contextvars
    from collections.abc import Callable, Iterable

    from participant.agents.admission.turn_queue import TurnQueue
    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import Delivery
    from participant.runtime.base.clock import Clock
    from participant.runtime.base.tasks import TaskSet
    from participant.runtime.execution.calls.calls import CallRunner
    from participant.runtime.execution.scheduling.cancelling import Canceller
    from participant.runtime.execution.scheduling.commit_batch import CommitBatch
    from participant.runtime.execution.scheduling.failed_turns import FailedTurns
    from participant.runtime.execution.scheduling.interfaces import AgentLoader, TurnListener
    from participant.runtime.execution.scheduling.ready_queue import ReadyQueue, ScheduledAgent
    from participant.runtime.execution.scheduling.suspects import Suspect, Suspects
    from participant.runtime.execution.scheduling.wake_ups import WakeUps
    from participant.runtime.shared.user_code.hooks import Hooks
    from protocol.envelope import Envelope

_set_turn: Final = TURN_CONTEXT.set
_SUSPECT_PAUSE_NS: Final = 100_000_000
"""Retry interval for a suspect that waits for another one."""


class TurnExecutor:
    """Executes the turns that the scheduler picks."""

    def __init__(
        self,
        *,
        clock: Clock,
        queue: ReadyQueue,
        wake_ups: WakeUps,
        batch: CommitBatch,
        handlers: HandlerTasks,
        failures: FailedTurns,
        admission: TurnQueue,
        calls: CallRunner,
        cancelling: Canceller,
        listener: TurnListener,
        loader: AgentLoader,
        tasks: TaskSet,
        context: contextvars.Context,
        hooks: Hooks | None,
    ) -> None:
        self._clock = clock
        self._queue = queue
        self._wake_ups = wake_ups
        self._batch = batch
        self._handlers = handlers
        self._failures = failures
        self._admission = admission
        self._calls = calls
        self._cancelling = cancelling
        self._listener = listener
        self._loader = loader
        self._tasks = tasks
        self._context = context
        self._decimals = [item for item in self._context.items() if item[0].name == "decimal_context"]
        """``decimal.getcontext().prec = 3`` mutates this variable's value, so each turn needs its own copy."""
        self._hooks = hooks if hooks is not None and hooks.turn_hooks else None
        self._breaker = admission.breaker
        self.loop_guard = LoopGuard()
        self.turns = 0
        """The number of committed turns."""
        self.suspects: Suspects | None = None
        """See `detect_crashes`."""
        self.pace: Callable[[Envelope, Iterable[Delivery]], None] | None = None
        """Gets each committed turn's message and sends. It is set only while some receiver is overloaded."""

    def detect_crashes(self, suspects: Suspects) -> None:
        """Start detecting messages that crash the process. A folder's detector can start only once it is owned."""
        self.suspects = suspects

    def run_turn(
        self, scheduled: ScheduledAgent, now: int, watched: tuple[Watch, Callable[[], None]] | None = None
    ) -> bool:
        """Run one turn. Return False if it continues in a task or is postponed.

        For a suspect, `watched` is its watch and a callback for the end of the turn.
        """
        host = scheduled.host
        try:
            turn = host.begin_turn(now)
        except half_done.EffectsUnknown:
            self._failures.wait_for_ledger(scheduled)
            if watched is not None:
                watched[1]()
            return False
        except SystemExit as error:  # raised by a message class's validation
            self._failures.not_handled(host, host.refuse(f"the message cannot be decoded: {contained(error)}", 0, now))
            return True
        if not isinstance(turn, Turn):
            self._failures.not_handled(host, turn)
            return True
        if (streams := self._calls.streams) is not None and streams.turns:
            streams.turn_begins(turn.context)
        if streams is not None and streams.followed:
            streams.changed(host.id, saved=True)  # a plain handler may commit below without `_committed`
        variables = self._context.copy()
        # Tasks that the user's code starts inherit this, and so belong to this turn.
        variables.run(_set_turn, turn.context)
        if watched is not None:
            variables.run(WATCH.set, watched[0])
        for variable, value in self._decimals:
            variables.run(variable.set, value.copy())
        try:
            try:
                if host.journals:
                    self._cancelling.apply_pending(turn)
                coroutine = variables.run(Turn.start if self._hooks is None else self._hooks.start, turn)
                if coroutine is not None:
                    self._start_task(scheduled, turn, HandlerTask(coroutine, watched and watched[1]), variables)
                    return False
                if host.journals or host.undone_effects:
                    variables.run(require_script, turn.context)
                result = turn.commit(now)
            except EXITS as error:
                raise contained(error) from error
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - the user's code: its failure policy decides
            self._failures.turn_failed(scheduled, turn, error)
            if is_postponed(turn.context.run):
                if watched is not None:
                    watched[1]()
                return False
        except BaseException as error:
            self._ends_participant(host, turn, error)
            raise
        else:
            self._queue.mailbox_bytes -= len(turn.data)
            self.turns += 1
            if result.only_sends and host.history is None and self.pace is None:
                self._batch.sends += result.sends
                if self._breaker.stalls:
                    self._admission.committed(host, turn.envelope)
            else:
                self._committed(scheduled, turn, result)
        return True

    def run_suspect(self, scheduled: ScheduledAgent, now: int, suspect: Suspect) -> bool:
        """As `run_turn`, for a message that may have killed an earlier process."""
        host = scheduled.host
        suspects = self.suspects
        turns = scheduled.host.turns
        assert suspects is not None, "crash detection is enabled"
        if suspect.is_poison and half_done.knows_effects(host):
            suspects.retire(suspect)
            self._failures.not_handled(host, host.refuse(verdict(suspect.mark.deaths), suspect.mark.deaths, now))
            return True
        watch = None if suspect.is_poison else suspects.watch(suspect, host, now)
        if watch is None:
            host.wait_until = now + _SUSPECT_PAUSE_NS
            host.failure = None
            return False

        def on_end() -> None:
            suspects.turn_over(suspect, committed=host.turns > turns)

        ended = watch.run(self.run_turn, scheduled, now, (watch, on_end))
        if ended:
            on_end()
        return ended

    def _start_task(
        self, scheduled: ScheduledAgent, turn: Turn, handler: HandlerTask, variables: contextvars.Context
    ) -> None:
        self.loop_guard.install()
        if type(scheduled.host.mailbox[0]) is Fired or scheduled.host.retries.has_reordered:
            self._log_as_first(scheduled.host, turn.envelope)
        if handler.clear_crash_marker is None and self.suspects is not None:
            handler.clear_crash_marker = self.suspects.awaits(turn.envelope)
        self._handlers.running[handler] = scheduled.host
        handler.task = self._tasks.spawn(
            self._await_handler(handler, scheduled, turn), name="agent turns", context=variables
        )
        turn.task = handler.task
        if turn.context.run is not None:
            self._cancelling.apply_pending(turn)
        if (hooks := self._hooks) is not None:
            # A task that is cancelled before its first step runs none of its code.
            handler.task.add_done_callback(lambda _: hooks.end(turn, asyncio.CancelledError()), context=variables)

    def _log_as_first(self, host: AgentHost, message: Envelope) -> None:
        """Have a turn that may act continue first after a crash. The log has the order of arrival, and timers last."""
        if len(host.mailbox) == 1 and not host.retries:
            host.retries.has_reordered = False
        if self._batch.log is not None and half_done.applies_to(host, message):
            self._batch.flush()
            self._batch.log.overtaking(message)

    async def _await_handler(self, handler: HandlerTask, scheduled: ScheduledAgent, turn: Turn) -> None:
        task = asyncio.current_task()
        assert task is not None, "this runs in a task"
        self._handlers.started.add(task)
        # The commit also runs code for other agents, so it must not see this turn's context variables.
        outside = self._context.copy()
        began = self._clock.now()
        try:
            try:
                work = handler.coroutine if self._hooks is None else self._hooks.finish(turn, handler.coroutine)
                try:
                    await finish_script(turn.context, work)
                finally:
                    if (run := turn.context.run) is not None and run.sagas is not None:
                        await run.sagas.finish(sys.exception())
                if turn.context.run is not None:
                    await given_up.before_commit(turn.context)
                if has_sends(turn.context):
                    await self._calls.replacements.before_sends(turn.context)
            except EXITS as error:
                raise contained(error) from error
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - the user's code: its failure policy decides
            # If the turn is still open, the handler has cancelled itself, or something that it awaited was cancelled.
            # That is a failure like any other.
            await self._failures.learn_effects(turn, error)
            outside.run(self._finish, scheduled, turn, error)
        except BaseException as error:
            self._ends_participant(scheduled.host, turn, error)
            raise
        else:
            outside.run(self._finish, scheduled, turn, None)
        finally:
            took = self._clock.now() - began
            scheduled.times.add(took)
            scheduled.shard_time.ns += min(took, WINDOW_NS)  # the rest belongs to windows that are over
            self._handlers.started.discard(task)
            self._handlers.running.pop(handler, None)
            handler.ended()

    def _finish(self, scheduled: ScheduledAgent, turn: Turn, failure: BaseException | None) -> None:
        """Commit or fail a turn whose handler has returned or raised `failure`."""
        if scheduled.host.turn is not turn:
            # The turn was abandoned, and its message may already be running again, here or on another host. A handler
            # that has swallowed its cancellation must not commit that message a second time.
            return
        if turn.context.attempt > 1 and failure is None:
            run_of(turn.context).omissions.fail_if_branch_changed()
        calls = turn.context.calls
        if calls is not None and calls.broken is not None:
            # An error in the second argument of ``gather`` drops the first. If it is a mistake, the retry finds it.
            has_own_error = isinstance(failure, Exception) and rejection_in(failure) is None
            if not (has_own_error and calls.broken is calls.never_awaited):
                failure = calls.broken
        if failure is not None:
            self._failures.turn_failed(scheduled, turn, failure)
        elif turn.context.run is None or not self._cancelling.end_if_cancelled(turn, None):
            try:
                result = turn.commit(self._clock.now())
            except SystemExit as error:
                self._failures.turn_failed(scheduled, turn, contained(error))
            except Exception as error:  # noqa: BLE001 - the user's code: its failure policy decides
                self._failures.turn_failed(scheduled, turn, error)
            else:
                self._queue.mailbox_bytes -= len(turn.data)
                self.turns += 1
                self._committed(scheduled, turn, result)
        self._batch.flush()
        self._queue.enqueue(scheduled)
        if scheduled.host.timers or scheduled.host.retries:
            self._wake_ups.schedule(scheduled)
        self._listener.wake()

    def commit_so_far(self, host: AgentHost, *, progress: bool) -> None:
        """Commit in the middle of a handler, and start the same message's next turn."""
        turn = host.turn
        assert turn is not None, "its handler has asked"
        run = run_of(turn.context)
        size = len(turn.data)
        mark = mark_of(host, turn.envelope)
        if turn.unclassified_error is not None or turn.dead_letter_error is not None:
            from participant.runtime.execution.scheduling import retryable

            retryable.save_with_commit(host, turn)
        inherited = before_commit.entry_of(host, turn.context.turn_id)
        # A new round may repeat the side effects of the last one, and asks for its patches again.
        effects = inherited if run.ends_round else entry_after_commit(run, inherited)
        effects = overtaken.with_written_keys(host, turn.envelope, effects)
        effects = with_trace(turn.context, effects)
        if turn.envelope.is_request:
            effects = with_changes(turn.context, effects)
        is_booking = run.cancelling.is_deferred and run.cancelling.stands()
        run.is_committing = True
        try:
            result = turn.commit(self._clock.now(), handler_continues=True)
        finally:
            run.is_committing = False
        if run.cancelled:
            # The mark is logged in the same record as the commit. If a crash could separate them, the handler would
            # restart in a new turn, whose steps have new ids, and would refund a second time.
            mark = cleaned_up_mark(turn.envelope.turn_id)
            result = replace(result, steps=(*(step for step in result.steps if step.position != CANCELLATION), mark))
        if effects is not None and effects is not inherited:
            result = replace(result, steps=(*result.steps, effects))  # in the commit's record, for the same reason
        run.after_commit(is_booking=is_booking)
        self.turns += 1
        # Record the turn before `begin_next`, which reuses the object and gives it the id of the next turn.
        self._committed(
            self._queue.agents[host.id],
            turn,
            replace(result, history_digest=host.history_digest),
            handler_continues=True,
        )
        begin_next(host, turn, progress=progress)
        turn.began = self._clock.now()
        before_commit.pass_on(host, turn.envelope.turn_id, effects)
        put_mark(host, turn.envelope.turn_id, mark)
        if run.ends_round:
            run_of(turn.context).restart()  # only the next round's function can clean up after a cancellation
        else:
            run_of(turn.context).resume()
            self._cancelling.apply_pending(turn)
        self._queue.mailbox_bytes += len(turn.data) - size
        # Flush before the handler continues, so that the log has this commit ahead of any claim of the next turn.
        self._context.copy().run(self._batch.flush)
        self._listener.wake()

    def _committed(
        self, scheduled: ScheduledAgent, turn: Turn, result: TurnResult, *, handler_continues: bool = False
    ) -> None:
        if (streams := self._calls.streams) is not None and streams.followed:
            streams.changed(scheduled.host.id, saved=True)
        if scheduled.host.history is not None:
            scheduled.host.history.turn_committed(scheduled.host, turn, result)
        if scheduled.host.agent.__cleancut_fallback__:
            self._calls.environment.workflow_committed(scheduled.host, turn.envelope)
        if self._batch.log is not None:
            self._batch.unlogged.append(Committed(turn.envelope, turn.context.attempt, result, handler_continues))
        if result.sends:
            self._batch.sends += result.sends
            if self.pace is not None:
                self.pace(turn.envelope, result.sends)
        if self._breaker.stalls and not handler_continues:
            self._admission.committed(scheduled.host, turn.envelope)
        if result.freed_bytes:
            self._queue.mailbox_bytes -= result.freed_bytes
        if result.outputs:
            self._listener.outputs_emitted(scheduled.host, result.outputs)
        if result.timer_due is not None:
            self._wake_ups.schedule(scheduled)
        for reason in result.epoch_requests:
            self._listener.epoch_wanted(reason)
        if turn.context.forgets:
            # The log must have the last turn before the deletion, or recovery would create the agent again.
            self._batch.flush()
            self._loader.forget(scheduled.host)

    def _ends_participant(self, host: AgentHost, turn: Turn, error: BaseException) -> None:
        """Handle an exception that no failure policy may catch, such as a Rust panic or Ctrl-C."""
        if host.turn is turn:
            turn.abandon()
            if self.suspects is not None and not isinstance(error, KeyboardInterrupt | SystemExit | GeneratorExit):
                self.suspects.ended_by(turn.envelope)
