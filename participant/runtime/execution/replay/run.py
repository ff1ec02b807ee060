"""One execution ("run") of a handler: loads the records of earlier runs, and drives each call to its outcome.

A turn runs again after a crash, rollback or failure. Each call (step, question, agent call or sleep) is then matched to
its record, and `Sequencer` delivers the outcomes in their original order. A step with nested steps has a run of its
own.

`HandlerRun` executes calls and ends the run. Its collaborators each own one part of the state:
    * `HistoryStore` loads and saves the replay history.
    * `RunRecords` has what earlier runs recorded, and `NestedRecords` what they recorded inside steps.
    * `CallMatching` gives each call its position.
    * `RunCancelling` times a cancellation, and blocks the calls that it makes unwanted.
    * `Attempt` decides what the retry of a failed run must repeat.

Terms:
    * The *journal* holds a turn's finished calls, and rolls back with the agent. The *effect ledger* records steps
      durably, and never rolls back. The *replay history* is the order of events, written to both in *pages*.
    * A *position* identifies a call within its turn. `MARK` is the position of the turn's cancellation.
    * A *lane* is the handler or one of its tasks, named the same in every run.
    * A step is *unmatched* if an earlier run executed it and this run has not reached it.
    * A *parked* turn waits for an operator's decision about a step.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from participant.agents.calls.errors import CallFailed
from participant.agents.hosting.cancelling import MARK
from participant.agents.replay.before_commit import entry_of
from participant.agents.replay.history import RecordedCall, ReplayHistory, decode_traits
from participant.agents.replay.lanes import LANE, NO_LANE
from participant.agents.steps.errors import encode_error
from participant.agents.steps.nested import release_threads, top_of, without_permits
from participant.agents.steps.rules import (
    Parking,
    QuestionExpired,
    StepCall,
    StepFailed,
    TurnSteps,
)
from participant.effects.entries import in_step
from participant.runtime.execution.replay import failure_records
from participant.runtime.execution.replay.attempt import Attempt
from participant.runtime.execution.replay.call_matching import CallMatching
from participant.runtime.execution.replay.cancellation import RunCancelling
from participant.runtime.execution.replay.history_store import HistoryStore
from participant.runtime.execution.replay.nested_records import NestedRecords
from participant.runtime.execution.replay.records import RunRecords
from participant.runtime.execution.replay.repetitions import RestartedHandler
from participant.runtime.execution.replay.sequencer import Sequencer
from participant.runtime.execution.replay.supervision import end_parked, watch_child
from participant.runtime.shared.user_code.hooks import WAITS
from participant.state.warn_once import warn_once
from protocol.errors import LocalProtocolError, SnapshotError
from protocol.system.uptime import read_clocks

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterator

    from participant.agents.context import Context
    from participant.agents.steps.nested import InnerContext
    from participant.agents.steps.rules import Call
    from participant.effects.entries import Entry
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.turns.receiving import Receiver
    from participant.runtime.execution.turns.sending import Sender
    from protocol.epochs.journal import FinishedStep, Position
    from protocol.history.records import Step

_SWALLOWED_MAX: Final = 100
"""A handler that catches `Parking` this often is cancelled, since its retry loop might never end."""


class HandlerRun:
    """One execution of a handler or of a step's function. Created at its first task, timer or call."""

    def __init__(self, context: Context) -> None:
        self.context = context
        self._host = context.host
        self.store = HistoryStore(self, context)
        self.records = RunRecords(self, context)
        self.matching = CallMatching(self, context)
        self.cancelling = RunCancelling(self, context)
        if context.within:
            top = self.top
            self.nested: NestedRecords = top.nested
            # A step's function may first need its run in a thread, which has no event loop or another one.
            self.sequencer: Sequencer = Sequencer(self.store.on_race, top.sequencer.loop)
        else:
            self.nested = NestedRecords(context)
            self.sequencer = Sequencer(self.store.on_race)
        self.handler: asyncio.Task[Any] | None = None
        self.step: StepCall | None = None
        """In a step's run, the step. `handler` is then the task that calls its function."""
        self.inner: dict[HandlerRun, Callable[[], None]] = {}
        """The runs of running steps with nested steps -> a function that interrupts the step."""
        self.follows_commit = False
        """Whether this run continues from a commit, rather than from the start of the handler."""
        self.restarted: RestartedHandler | None = None
        """Set if the handler has restarted after a commit."""
        is_restart = context.commit_count and context.run is None and not context.within
        if is_restart and (inherited := entry_of(self._host, context.turn_id)) is not None:
            self.restarted = RestartedHandler(inherited)
        self.is_committing = False
        """Whether the turn is ending with `Context.commit`."""
        self.ended_uncommitted = False
        """Whether the run has failed or was abandoned."""
        self.postponed = False
        """Whether `postpone` has aborted the run."""
        self.has_threads = False
        self.last_call = b""
        """The id of the latest request to another agent, including requests sent inside steps."""
        self.sender: Sender | None = None
        self.receiver: Receiver | None = None
        """Both are set in a workflow's run."""
        self.attempt = Attempt()
        self._abandoned_tasks: set[asyncio.Task[Any]] = set()
        """Tasks of abandoned steps and questions that have not finished yet."""
        self._parkings_caught = 0
        self._closed = False

    def start_replay(self, journal: dict[Position, FinishedStep], entries: list[Entry]) -> None:
        """Take the turn's records, now that they are loaded, and let the waiting calls proceed."""
        records = self.records
        sequencer = self.sequencer
        history = sequencer.history = records.load(journal, entries)
        history.turn_id = self.context.turn_id
        history.name = in_step("", self.context.within)
        if records.exist:
            sequencer.waits_indefinitely = any(
                record.traits.history_digest == records.history_digest
                and record.traits.failed_attempts == history.failures
                for record in history.calls
            )
            sequencer.unreached = records.matcher.unmatched
            sequencer.has_steps_left = lambda: any(True for _ in self.matching.unmatched_steps())
        if MARK in history.ahead:
            self.cancelling.request()  # the cancellation request may not have arrived again yet
            if self.cancelling.event is not None:
                self.cancelling.event.was_seen = True
        self.matching.match_waiting()
        sequencer.changed()

    def after_commit(self) -> None:
        """Create the run that follows `Context.commit`. It inherits the sequencer, with its tasks and timers."""
        self._host.history_digest = self.records.digest_after_commit()
        run = self.context.run = HandlerRun(self.context)
        run.follows_commit = True
        run.restarted = self.restarted
        run.has_threads = self.has_threads
        run.sequencer, self.sequencer = self.sequencer, run.sequencer
        self.sequencer.history = run.sequencer.history
        self.sequencer.closed = True
        run.sequencer.reset(run.store.on_race)
        if self.cancelled:
            run.cancelling.request(seen=True)

    def resume(self) -> None:
        """Resume after a commit. If timers from before it may race, load the history that orders them."""
        if len(self.sequencer.timers) > 1:
            self.store.load()

    @property
    def history(self) -> ReplayHistory:
        """The replay history, which must already be loaded."""
        assert self.sequencer.history is not None, "a call waits until it is read"
        return self.sequencer.history

    @property
    def cancelled(self) -> bool:
        """Whether the handler has received a cancellation."""
        return self.cancelling.event is not None and self.cancelling.event.seen

    @property
    def errors_seen(self) -> int:
        """How many calls have raised in the handler."""
        return len(self.attempt.raised)

    def waits_for(self, call: Call) -> bool:
        """Whether a step is awaited. Thread-safe."""
        waits = cast("list[Operation]", [*self.sequencer.calls.values()])
        return any(wait.call is not None and wait.call.position_id == call.position_id for wait in waits)

    async def execute(self, operation: Operation, work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:  # noqa: ANN401 - the call's own
        """Execute a call, then return its result or raise its error when the sequencer delivers it."""
        sequencer = self.sequencer
        task = asyncio.current_task(sequencer.loop)
        if sequencer.closed:
            if self.context.run is not self:
                raise LocalProtocolError(
                    f"agent {self._host.id}: a step, question or call was made before ctx.commit() and awaited after "
                    "it. It belongs to the turn that has ended; make it after the commit, or await it before"
                )
            self._refuse_if_parked()
        if self.follows_commit and operation.number == 1 and self.cancelled:
            warn_once(
                f"an agent of kind {self._host.id.partition('/')[0]} continues its cleanup after ctx.commit(). That "
                "commit marks the cancelled turn as cleaned up, so a crash just after it skips the rest. Commit last"
            )
        sequencer.tasks.pop(task, None)  # type: ignore[arg-type]  # None is never there
        # Tasks and timers that the runtime creates for the call must not enter the handler's replay history.
        lane = LANE.set(NO_LANE)
        value = None
        error = None
        try:
            if sequencer.history is None or operation.placed is not None:
                await self._wait_for_position(operation)
                if self.matching.disputes is not None:
                    work = await self.matching.disputes.place(operation, work)
            sequencer.open(operation)
            if self.sender is not None and self.sender.is_busy:
                work = partial(_after_sends, self.sender, work)
            if self.step is not None and not isinstance(operation.call, StepCall):
                release_threads(self.context)
                if operation.call is not None or operation.request is not None:  # not a sleep
                    work = without_permits(self.context, work)
            operation.task = task
            if self._host.history is not None:
                self.records.start_times.setdefault(
                    operation.position if operation.call is None else operation.call.position, read_clocks().wall
                )
            if self._host.files is not None and not isinstance(operation.call, StepCall):
                work = partial(self._host.files.manager.steps.wait, self.context, operation.position, work)
            if (hooks := WAITS.get()) is not None:
                work = partial(hooks.wait, self._host.id, operation, work, again=self.records.reached_before(operation))
            try:
                needs_task = (
                    (sequencer.tasks or sequencer.timers) and self.store.ledger is not None and self.store.ledger.remote
                )
                value = await (self._in_own_task(operation, work) if needs_task else work())
            except Exception as raised:  # noqa: BLE001 - it is raised again below
                error = raised
                if _is_replayable(raised) or operation.error:
                    failure_records.record_error(
                        self, operation.call or operation.request, raised, again=bool(operation.error)
                    )
                    operation.error = operation.error or encode_error(raised)
            if error is None and operation.call is not None:
                self.attempt.pin(operation.number)
            else:
                self._note_effect(operation, error)
            operation.task = None
            operation.parks = isinstance(error, Parking)
            if operation.parks or not sequencer.try_fast_path(operation):
                await self._wait_for_delivery(operation, error)
        except GeneratorExit:
            task = None  # the garbage collector runs this, in any context
            raise
        except BaseException:
            if operation.task is not None:
                self._note_effect(operation, None)
            if operation.task is not None or operation.parks:
                failure_records.record_abandoned(self, operation)
            self.matching.give_back(operation)
            sequencer.drop(operation)
            sequencer.changed()
            raise
        finally:
            if task is not None:
                LANE.reset(lane)
                sequencer.add_task(task)
        if error is None:
            return value
        self.attempt.raised.append((error, operation.position))
        if task is not None and task is not self._handler_task():
            task.remove_done_callback(self._child_ended)
            task.add_done_callback(self._child_ended)
        raise error

    def _note_effect(self, operation: Operation, error: Exception | None) -> None:
        """Record whether the next attempt may omit a call that produced no step or question result."""
        if isinstance(call := operation.call, StepCall):
            call.has_steps = call.has_steps or call.position_id in self.nested.parent_ids
            self.attempt.record_no_result(call, operation.position, operation.number, error)
        elif call is not None or operation.request is not None:  # not a sleep
            self.attempt.pin(operation.number)

    def _handler_task(self) -> asyncio.Task[Any] | None:
        turn = self._host.turn
        return turn.task if turn is not None and turn.context is self.context else self.handler

    def _child_ended(self, task: asyncio.Task[Any]) -> None:
        watch_child(self.context, self._handler_task(), task)

    async def _in_own_task(self, operation: Operation, work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:  # noqa: ANN401 - the call's own
        """Run a call in its own task.

        A network client may swallow a cancellation, which would keep a lost race alive.
        """
        task = self.sequencer.loop.create_task(work())
        try:
            return await asyncio.shield(task)
        finally:
            if task.cancel() and operation.call is not None:
                self._abandoned_tasks.add(task)
                task.add_done_callback(self._abandoned_tasks.discard)

    async def _wait_for_position(self, operation: Operation) -> None:
        await self.store.wait_until_loaded()
        if operation.placed is not None:
            self.calls.futures.append(operation.placed)
            await operation.placed
            self.cancel_if_over()

    async def _wait_for_delivery(self, operation: Operation, error: Exception | None) -> None:
        future: asyncio.Future[None] = self.sequencer.loop.create_future()
        # The closure must not capture the operation: the reference cycle would keep the call's arguments alive.
        call = operation.call

        def deliver() -> None:
            if isinstance(error, Parking) and not self.context.closed:
                failure_records.record_parked(self, call)
                self.park(error)
            if not future.done():
                future.set_result(None)

        if self.sequencer.closed:
            deliver()
        else:
            operation.deliver = deliver
            self.sequencer.ready(operation)
        await future
        if self.sequencer.closed and error is not self.calls.parking:
            self._refuse_if_parked()
        if self.context.closed:
            raise asyncio.CancelledError

    def park(self, parking: Parking) -> None:
        """Park the turn. No more events are delivered, so the history is intact for the run after the decision."""
        calls = self.calls
        if calls.parking is None:
            calls.parking = parking
            self.history.parked()
            self.sequencer.close()
            end_parked(self.context, self._handler_task())

    def _refuse_if_parked(self) -> None:
        """Raise if the turn is parked or postponed. Both close the sequencer, so callers check that first."""
        if (parking := self.calls.parking) is not None:
            self._parkings_caught += 1
            raise asyncio.CancelledError if self._parkings_caught > _SWALLOWED_MAX else parking
        if self.postponed:
            raise asyncio.CancelledError

    def cancel_if_over(self) -> None:
        """Raise if the turn is parked or over."""
        if self.sequencer.closed:
            if self.context.run is not self:
                raise asyncio.CancelledError
            self._refuse_if_parked()
        if self.context.closed:
            raise asyncio.CancelledError

    async def stall(self, operation: Operation, until: Callable[[], bool]) -> None:
        """Block a call until a condition holds, or the turn has nothing else to do."""
        future: asyncio.Future[None] = self.sequencer.loop.create_future()
        self.calls.futures.append(future)
        self.sequencer.stalled[future] = until
        operation.parks = True
        self.sequencer.changed()
        try:
            await future
        finally:
            self.sequencer.stalled.pop(future, None)
            operation.parks = False

    def postpone(self) -> None:
        """Abort the run without a failure. The handler starts again once the effect ledger is loaded."""
        self.postponed = True
        self.sequencer.close()
        for task in list(self.sequencer.tasks):
            task.cancel()

    def history_or_postpone(self) -> ReplayHistory:
        """Return the replay history to a caller that cannot await it."""
        history = self.store.load()
        if history is None:
            # The caller is synchronous and cannot wait for the ledger, so abort the run and start it again later.
            self.postpone()
            raise asyncio.CancelledError
        return history

    def time(self, position: Position, first: int) -> int:
        """Return the time recorded at this position, recording `first` if there is none."""
        history = self.history_or_postpone()
        recorded = history.time(position, first)
        if history.due:
            self.store.persist_soon(durable=True)
        return recorded

    @property
    def top(self) -> HandlerRun:
        """The top-level run, which belongs to the handler."""
        return run_of(top_of(self.context)) if self.context.within else self

    @property
    def outer(self) -> HandlerRun:
        """In a step's run, the run that started the step."""
        return run_of(cast("InnerContext", self.context).outer)

    @property
    def calls(self) -> TurnSteps:
        """The turn's steps."""
        assert self.context.calls is not None, "a call was made"
        return self.context.calls

    @property
    def keeps_history(self) -> bool:
        """Whether failed and abandoned calls are still being recorded."""
        return (self._host.history or self._host.undo) is not None and not self._closed

    def calls_made(self) -> list[RecordedCall]:
        """Return the calls of all runs of the turn that the journal may still lack, including nested ones."""
        records = [
            RecordedCall(
                (entry.kind.value, entry.name, entry.ordinal, entry.key), entry.intent, decode_traits(entry.traits)
            )
            for entry in self.nested.entries
            if entry.traits
        ]
        if self.sequencer.history is not None:
            records += self.sequencer.history.calls
        for inner in self.inner:
            records += inner.calls_made()
        return records

    def failed_calls(self, *, over: bool) -> dict[Position, Step]:
        """Return the recorded failures, plus pending calls: as cancelled if the turn is `over`, else as open."""
        return failure_records.collect_records(self, over=over)

    def open_calls(self) -> Iterator[tuple[HandlerRun, Operation]]:
        """Yield the calls in progress with their runs, including calls nested in steps."""
        for operation in self.sequencer.calls.values():
            if operation.task:
                yield self, cast("Operation", operation)
        for inner in self.inner:
            yield from inner.open_calls()

    def abandoned_calls(self) -> int:
        """Count the steps and questions that are still in progress but no longer wanted."""
        waits = (cast("Operation", wait) for wait in self.sequencer.calls.values())
        tasks = (wait.task for wait in waits if wait.call is not None and wait.task is not None)
        unwanted = (
            task.cancelling() > 0 or (self.cancelled and self.sequencer.children.is_unaware(task)) for task in tasks
        )
        return sum(unwanted) + len(self._abandoned_tasks)

    def failed(self, error: BaseException, *, permanent: bool) -> None:
        """Drop the replay events that would make the retry fail too. `permanent` means there is no automatic retry."""
        self.ended_uncommitted = True
        history = self.sequencer.history
        if history is None:
            return
        if permanent:
            self.failed_calls(over=True)
        for run, operation in self.open_calls():
            if run is self:
                self._note_effect(operation, None)
        again = permanent or history.at <= self.records.earlier.event_count
        unmatched = self.matching.unmatched_steps(after_failures=True)
        behind = any(
            self.records.matcher.may_reach(record, history.calls, self.records.is_current) for record in unmatched
        )
        history.failed(
            self.attempt.drop_filter(error, history, self.sequencer.calls_started, again=again, behind=behind)
        )

    def close(self) -> None:
        """End the run, and interrupt its unfinished calls and nested runs."""
        if self.ended_uncommitted and self.inner and not self.context.within:
            for run, operation in self.open_calls():
                if isinstance(operation.call, StepCall) and operation.call.has_steps:
                    failure_records.record_interrupted(run, operation.call)
        self._closed = True
        for interrupt in list(self.inner.values()):
            interrupt()
        if not self.is_committing:
            self.sequencer.close()
            unfinished = self.ended_uncommitted or self.cancelled
            if unfinished or self.sequencer.calls:
                in_calls = [operation.task for _, operation in self.open_calls() if operation.task is not None]
                self.sequencer.children.end(in_calls, cut_off=unfinished)
            else:
                # A run and its context are a cycle, which would keep arguments and results until a full collection.
                self.step = self.handler = None
                self.sequencer.forget_ended_tasks()


async def _after_sends(sender: Sender, work: Callable[[], Coroutine[Any, Any, Any]]) -> object:
    """Keep a workflow's calls and steps from overtaking its sends."""
    await sender.flush()
    return await work()


def run_of(context: Context) -> HandlerRun:
    """Return the context's run, creating it on first use."""
    if context.run is None:
        context.run = HandlerRun(context)
    return context.run


def is_busy(context: Context) -> bool:
    """Whether a turn will make progress without an external event, although all its calls are waiting."""
    run = context.run
    return run is not None and (run.sequencer.busy or (run.sender is not None and run.sender.is_busy))


def _is_replayable(error: Exception) -> bool:
    """Whether an error belongs in the replay history. Failed steps have their own records; runtime errors get none."""
    if isinstance(error, StepFailed | QuestionExpired):
        return False
    return isinstance(error, CallFailed) or not isinstance(error, SnapshotError)
