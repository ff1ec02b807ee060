"""One execution ("run") of a handler, from the loading of its turn's records to its end.

A turn runs again after a crash, rollback or failure. Its handler then starts from the top and makes its *calls* (steps,
questions, agent calls and sleeps) again. Each call is matched to its record, and the outcomes are delivered in their
original order. So a handler that raced two suppliers sees the same winner, and does not order from both.

Records. The *journal* holds a turn's finished calls, and rolls back with the agent. The *effect ledger* records steps
durably, and never rolls back. The *replay history* is the order of events, and is written to both in *pages*. In all
three, a call is identified by its *position* within the turn. A recorded step is *unmatched* until this run reaches it.

Life cycle:
    1. `run_of` creates the run at the handler's first task, timer or call. Other handlers need none.
    2. Calls wait until the records are loaded, which may take a request to the ledger. `start_replay` releases them.
    3. The run may stop early. It is *parked* if an operator must decide about a step. It is *postponed* if synchronous
       code needs the records before they are loaded. Both close the sequencer, so later calls raise.
    4. If the handler raises, `failed` edits the history so that the retry does not replay the failure.
    5. `close` ends the run with its turn. After ``ctx.commit()`` the handler continues in a new run (`after_commit`).

A step that makes calls itself has a run of its own. The runs of a turn thus form a tree, with the handler's at the top.

`HandlerRun` owns the life cycle. Its collaborators each own one other part of the state:
    * `HistoryStore` loads and saves the replay history.
    * `RunRecords` has what earlier runs recorded, and `NestedRecords` what they recorded inside steps.
    * `CallMatching` gives each call its position.
    * `CallExecutor` takes each call from there to its outcome.
    * `Sequencer` decides when the handler sees that outcome.
    * `RunCancelling` times a cancellation, and blocks the calls that it makes unwanted.
    * `Attempt` decides what the retry of a failed run must repeat.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, cast

from participant.agents.hosting.cancelling import CANCELLATION
from participant.agents.replay.before_commit import entry_of
from participant.agents.replay.history import RecordedCall, ReplayHistory, decode_traits
from participant.agents.steps.nested import top_of
from participant.agents.steps.rules import (
    Parking,
    StepCall,
    TurnSteps,
)
from participant.effects.entries import in_step
from participant.runtime.base.asyncio_internals import awaited_future
from participant.runtime.execution.replay import failure_records
from participant.runtime.execution.replay.attempt import Attempt
from participant.runtime.execution.replay.call_executor import CallExecutor
from participant.runtime.execution.replay.call_matching import CallMatching
from participant.runtime.execution.replay.cancellation import RunCancelling
from participant.runtime.execution.replay.children import waits_for_io
from participant.runtime.execution.replay.history_store import HistoryStore
from participant.runtime.execution.replay.nested_records import NestedRecords
from participant.runtime.execution.replay.records import RunRecords
from participant.runtime.execution.replay.repetitions import RestartedHandler
from participant.runtime.execution.replay.sequencer import Sequencer
from participant.runtime.execution.replay.supervision import end_parked

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from participant.agents.context import Context
    from participant.agents.steps.nested import InnerContext
    from participant.agents.steps.rules import Call
    from participant.effects.entries import Entry
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.turns.receiving import Receiver
    from participant.runtime.execution.turns.sending import Sender
    from protocol.epochs.journal import FinishedStep, Position
    from protocol.history.records import Step

_PARKINGS_CAUGHT_MAX: Final = 100
"""A handler that catches `Parking` this often is cancelled, since its retry loop might never end."""


class HandlerRun:
    """One execution of a handler or of a step's function. Created at its first task, timer or call."""

    def __init__(self, context: Context) -> None:
        self.context = context
        self._host = context.host
        self.store = HistoryStore(self, context)
        self.records = RunRecords(self, context)
        self.matching = CallMatching(self, context)
        self.executor = CallExecutor(self)
        self.cancelling = RunCancelling(self, context)
        self.attempt = Attempt()
        if context.within:
            top = self.top
            self.nested: NestedRecords = top.nested
            # A step's function may first need its run in a thread, which has no event loop or another one.
            self.sequencer: Sequencer = Sequencer(self.store.on_race, top.sequencer.loop)
        else:
            self.nested = NestedRecords(context)
            self.sequencer = Sequencer(self.store.on_race)

        self.step: StepCall | None = None
        """In a step's run, the step."""
        self.handler: asyncio.Task[Any] | None = None
        """In a step's run, the task that calls the step's function."""
        self.step_runs: dict[HandlerRun, Callable[[], None]] = {}
        """The runs of this run's unfinished steps, each with a function that interrupts the step."""

        self.follows_commit = False
        """Whether this run continues from a commit, rather than from the start of the handler."""
        self.restarted: RestartedHandler | None = None
        """Set if the handler has restarted after a commit."""
        # A handler that continues from its commit still has the previous run in its context.
        is_restart = context.commit_count and context.run is None and not context.within
        if is_restart and (inherited := entry_of(self._host, context.turn_id)) is not None:
            self.restarted = RestartedHandler(inherited)
        self.is_committing = False
        """Whether the turn is ending with `Context.commit`."""
        self.ended_uncommitted = False
        """Whether the run has failed or was abandoned."""
        self.postponed = False
        """Whether `postpone` has aborted the run."""
        self._parkings_caught = 0
        self._closed = False

        self.is_blocking = False
        """Under ``strict``: whether the handler itself runs in a thread."""
        self.has_threads = False
        """Whether calls also come from threads, whose order differs between runs."""
        self.last_request_id = b""
        """The id of the latest request to another agent, including requests sent inside steps."""
        self.sender: Sender | None = None
        """In a workflow's run, sends its messages."""
        self.receiver: Receiver | None = None
        """In a workflow's run, receives its messages."""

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

    @property
    def keeps_history(self) -> bool:
        """Whether failed and abandoned calls are still being recorded."""
        return (self._host.history or self._host.undo) is not None and not self._closed

    def handler_task(self) -> asyncio.Task[Any] | None:
        """Return the task that runs the handler or, in a step's run, the step's function."""
        turn = self._host.turn
        if turn is not None and turn.context is self.context:
            task: asyncio.Task[Any] | None = turn.task
            return task
        return self.handler

    # --- the life cycle, in order -------------------------------------------------------------------------------------

    def start_replay(self, journal: dict[Position, FinishedStep], entries: list[Entry]) -> None:
        """Take the turn's records, now that they are loaded, and let the waiting calls proceed."""
        records = self.records
        sequencer = self.sequencer
        history = sequencer.history = records.load(journal, entries)
        history.turn_id = self.context.turn_id
        history.name = in_step("", self.context.within)
        if records.exist:
            # After the same messages and the same failures, the handler should take the same path. A recorded outcome
            # that is slow to come is then no reason to give up the recorded order.
            sequencer.waits_indefinitely = any(
                record.traits.history_digest == records.history_digest
                and record.traits.failed_attempts == history.failures
                for record in history.calls
            )
            sequencer.unreached = records.matcher.unmatched
            sequencer.has_steps_left = lambda: any(True for _ in self.matching.unmatched_steps())
        if CANCELLATION in history.ahead:
            self.cancelling.request()  # the cancellation request may not have arrived again yet
            if self.cancelling.event is not None:
                self.cancelling.event.was_seen = True
        self.matching.match_waiting()
        sequencer.changed()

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

    def postpone(self) -> None:
        """Abort the run without a failure. The handler starts again once the effect ledger is loaded."""
        self.postponed = True
        self.sequencer.close()
        for task in list(self.sequencer.tasks):
            task.cancel()

    def park(self, parking: Parking) -> None:
        """Park the turn. No more events are delivered, so the history is intact for the run after the decision."""
        calls = self.calls
        if calls.parking is None:
            calls.parking = parking
            self.history.parked()
            self.sequencer.close()
            end_parked(self.context, self.handler_task())

    def raise_if_stopped(self) -> None:
        """Raise if the turn is parked or postponed. Both close the sequencer, so callers check that first."""
        if (parking := self.calls.parking) is not None:
            self._parkings_caught += 1
            if self._parkings_caught > _PARKINGS_CAUGHT_MAX:
                raise asyncio.CancelledError
            raise parking
        if self.postponed:
            raise asyncio.CancelledError

    def cancel_if_over(self) -> None:
        """Raise if the turn is parked or over."""
        if self.sequencer.closed:
            if self.context.run is not self:  # a commit has ended this run
                raise asyncio.CancelledError
            self.raise_if_stopped()
        if self.context.closed:
            raise asyncio.CancelledError

    def failed(self, error: BaseException, *, permanent: bool) -> None:
        """Drop the replay events that would make the retry fail too. `permanent` means there is no automatic retry."""
        self.ended_uncommitted = True
        history = self.sequencer.history
        if history is None:
            return
        if permanent:
            self.failed_calls(over=True)  # records the pending calls as abandoned
        for run, operation in self.open_calls():
            if run is self:
                self.executor.note_possible_effect(operation, None)
        made_no_progress = history.at <= self.records.earlier.event_count
        has_steps_left = any(
            self.records.matcher.may_reach(record, history.calls, self.records.is_current)
            for record in self.matching.unmatched_steps(after_failures=True)
        )
        should_drop = self.attempt.drop_filter(
            error,
            history,
            self.sequencer.calls_started,
            is_stuck=permanent or made_no_progress,
            has_steps_left=has_steps_left,
        )
        history.failed(should_drop)

    def close(self) -> None:
        """End the run, and interrupt its unfinished calls and nested runs."""
        # Record the interruptions first, because a closed run records nothing (`keeps_history`).
        if self.ended_uncommitted and self.step_runs and not self.context.within:
            for run, operation in self.open_calls():
                if isinstance(operation.call, StepCall) and operation.call.has_steps:
                    failure_records.record_interrupted(run, operation.call)
        self._closed = True
        for interrupt in list(self.step_runs.values()):
            interrupt()
        if self.is_committing:
            return  # the next run takes over the sequencer, with the handler's tasks and timers
        if self.ended_uncommitted:
            self._keep_watching_steps()
        self.sequencer.close()
        is_interrupted = self.ended_uncommitted or self.cancelled
        if is_interrupted or self.sequencer.calls:
            tasks_in_calls = [operation.task for _, operation in self.open_calls() if operation.task is not None]
            self.sequencer.children.end(tasks_in_calls, cut_off=is_interrupted)
        else:
            # A run and its context are a cycle, which would keep arguments and results until a full collection.
            self.step = self.handler = None
            self.sequencer.forget_ended_tasks()

    def _keep_watching_steps(self) -> None:
        detector = self.sequencer.detector
        if detector is None or not self.context.strict:
            return
        waiting = filter(awaited_future, self.sequencer.tasks)
        # A handler's thread cannot be cancelled, and its changes would look like those of a step.
        if self.has_threads or self.is_blocking or any(map(waits_for_io, waiting)):
            return
        detector.outlive_turn()
        # The handler's `finally` blocks may change the state too, so the baseline is renewed as its tasks end.
        for task in (self.handler_task(), *self.sequencer.children.lanes.values(), *self.sequencer.tasks):
            if task is not None and not task.done():
                self.sequencer.add_task(task)
                task.add_done_callback(lambda _: detector.after_handler())

    def after_commit(self) -> None:
        """Create the run that follows `Context.commit`."""
        self._host.history_digest = self.records.digest_after_commit()
        successor = self.context.run = HandlerRun(self.context)
        successor.follows_commit = True
        successor.restarted = self.restarted
        successor.has_threads = self.has_threads
        # The handler's tasks and timers outlive the commit, so their sequencer moves to the successor. This run keeps
        # its history in a closed sequencer, which refuses a call that was made before the commit and is awaited later.
        successor.sequencer, self.sequencer = self.sequencer, successor.sequencer
        self.sequencer.history = successor.sequencer.history
        self.sequencer.closed = True
        successor.sequencer.reset(successor.store.on_race)
        if self.cancelled:
            successor.cancelling.request(seen=True)

    def resume(self) -> None:
        """Resume after a commit. If timers from before it may race, load the history that orders them."""
        if len(self.sequencer.timers) > 1:
            self.store.load()

    # --- queries about the calls --------------------------------------------------------------------------------------

    def open_calls(self) -> Iterator[tuple[HandlerRun, Operation]]:
        """Yield the calls in progress with their runs, including calls nested in steps."""
        for operation in self.sequencer.calls.values():
            if operation.task:
                yield self, cast("Operation", operation)
        for step_run in self.step_runs:
            yield from step_run.open_calls()

    def waits_for(self, call: Call) -> bool:
        """Whether a step is awaited. Thread-safe."""
        waits = cast("list[Operation]", [*self.sequencer.calls.values()])
        return any(wait.call is not None and wait.call.position_id == call.position_id for wait in waits)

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
        for step_run in self.step_runs:
            records += step_run.calls_made()
        return records

    def failed_calls(self, *, over: bool) -> dict[Position, Step]:
        """Return the recorded failures, plus pending calls: as cancelled if the turn is `over`, else as open."""
        return failure_records.collect_records(self, over=over)


def run_of(context: Context) -> HandlerRun:
    """Return the context's run, creating it on first use."""
    if context.run is None:
        context.run = HandlerRun(context)
    return context.run


def is_busy(context: Context) -> bool:
    """Whether a turn will make progress without an external event, although all its calls are waiting."""
    run = context.run
    return run is not None and (run.sequencer.busy or (run.sender is not None and run.sender.is_busy))
