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
    3. The run may stop early. For example, it is *parked* if an operator must decide about a step, and *postponed* if
       synchronous code needs the records before they are loaded. `end` then says why, and later calls raise.
    4. If the handler raises, `failed` edits the history so that the retry does not replay the failure.
    5. `close` ends the run with its turn. After ``ctx.commit()`` the handler continues in a new run (`after_commit`).

A step that makes calls itself has a run of its own. The runs of a turn thus form a tree, with the handler's at the top.

`HandlerRun` owns the life cycle. Its collaborators each own one other part of the state:
    * `HistoryStore` loads and saves the replay history.
    * `RunRecords` has what earlier runs recorded, and `NestedRecords` what they recorded inside steps.
    * `CallMatching` gives each call its position, and `Renames` orders the steps that seem to have new names.
    * `Unreached` finds the records that bind the run, and `Omissions` acts on those that it does not reach.
    * `FailureRecords` notes the calls without a result, for operators.
    * `CallExecutor` takes each call from there to its outcome.
    * `Sequencer` drives the machine that decides when the handler sees that outcome.
    * `RunCancelling` delivers a cancellation, and blocks the calls that it makes unwanted.
    * `Attempt` decides what the retry of a failed run must repeat.
"""

from __future__ import annotations

import asyncio
from functools import cached_property
from typing import TYPE_CHECKING, Any, cast
from zlib import crc32

from participant.agents.mailbox.cancelling import CANCELLATION
from participant.agents.replay import acceptance
from participant.agents.replay.attempt import Attempt
from participant.agents.replay.before_commit import entry_of
from participant.agents.replay.binding import Moment
from participant.agents.replay.ends import is_postponed
from participant.agents.replay.history import RecordedCall, ReplayHistory, decode_traits
from participant.agents.replay.unreached import Situation, Unreached
from participant.agents.steps.nested import top_of
from participant.agents.steps.rules import (
    StepCall,
)
from participant.effects.entries import in_step
from participant.runtime.base.asyncio_internals import awaited_future
from participant.runtime.execution.replay import patches
from participant.runtime.execution.replay.call_executor import CallExecutor
from participant.runtime.execution.replay.call_matching import CallMatching
from participant.runtime.execution.replay.cancellation import RunCancelling
from participant.runtime.execution.replay.children import waits_for_io
from participant.runtime.execution.replay.exact import ExactReplay
from participant.runtime.execution.replay.failure_records import FailureRecords
from participant.runtime.execution.replay.history_store import HistoryStore
from participant.runtime.execution.replay.omissions import Omissions
from participant.runtime.execution.replay.records import RunRecords
from participant.runtime.execution.replay.renames import Renames
from participant.runtime.execution.replay.repetitions import RestartedHandler
from participant.runtime.execution.replay.sequencer import Sequencer
from participant.runtime.execution.replay.state import RunState
from participant.runtime.execution.replay.unfinished_tasks import check_tasks_ended

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.agents.context import Context
    from participant.agents.steps.nested import InnerContext
    from participant.agents.steps.rules import Call
    from participant.effects.entries import Entry
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.workflows.workflow_run import WorkflowRun
    from protocol.epochs.journal import FinishedStep, Position
    from protocol.history.records import Step


class HandlerRun(RunState):
    """One execution of a handler or of a step's function. Created at its first task, timer or call."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        if context.is_workflow and context.run is None:
            # A pending cancellation loads the records before the handler starts, so the handler cannot do this.
            cast("Any", context.host.agent).adopt_continuation(context)
        outer = self.outer if context.within else None
        self.attempt = Attempt()
        self.records: RunRecords = RunRecords(context, self.attempt, outer.records if outer else None)
        self.nested = self.records.nested
        self.store = HistoryStore(self, self.records, self._start_replay)
        # A step's function may first need its run in a thread, which has no event loop or another one.
        self.sequencer = Sequencer(self.store.on_race, outer.sequencer.loop if outer else None)
        self.renames = Renames(self, self.records)
        self.unreached = Unreached(self.records, self._situation)
        self.cancelling: RunCancelling = RunCancelling(
            self,
            self.unreached,
            self.records,
            self.store,
            self.renames,
            outer.cancelling if outer else None,
            self._inner_cancelling,
        )
        self.matching = CallMatching(self, self.records, self.store, self.renames, self.cancelling)
        self.failures: FailureRecords = FailureRecords(
            self, self.records, self.store, outer.failures if outer else None
        )
        self.executor = CallExecutor(
            self, self.records, self.store, self.matching, self.cancelling, self.attempt, self.failures
        )

        self.exact: ExactReplay | None = None
        """Compares the handler's requests with its script."""
        if context.has_script:
            self.exact = ExactReplay(self)

        self.restarted: RestartedHandler | None = None
        """Set if the handler has restarted after a commit."""
        # A handler that continues from its commit still has the previous run in its context.
        is_restart = context.commit_count and context.run is None and not (context.within or context.is_workflow)
        if is_restart and (inherited := entry_of(self._host, context.turn_id)) is not None:
            self.restarted = RestartedHandler(inherited)
        self.is_committing = False
        """Whether the turn is ending with `Context.commit`."""
        self.ended_uncommitted = False
        """Whether the run has failed or was abandoned."""

        self.workflow: WorkflowRun | None = None
        """In a workflow's run: its errors, timeouts and children."""
        self.last_request_id = b""
        """The id of the latest request to another agent, including requests sent inside steps."""
        self.calls_without_reply = 0
        """Counts the requests that are open or have ended without a reply, and the steps that have such a request."""

    @property
    def top(self) -> HandlerRun:
        """The top-level run, which belongs to the handler."""
        return run_of(top_of(self.context)) if self.context.within else self

    @property
    def outer(self) -> HandlerRun:
        """In a step's run, the run that started the step."""
        return run_of(cast("InnerContext", self.context).outer)

    @property
    def cancelled(self) -> bool:
        """Whether the handler has received a cancellation."""
        return self.cancelling.is_delivered

    @property
    def errors_seen(self) -> int:
        """How many calls have raised in the handler."""
        return len(self.attempt.raised)

    @property
    def is_in_ledger(self) -> bool:
        """Whether the effect ledger has a page of the replay history."""
        return self.store.in_ledger

    @cached_property
    def omissions(self) -> Omissions:
        """The checks for omitted side effects. A first run rarely needs them."""
        return Omissions(self, self.records, self.store, self.unreached)

    def _situation(self) -> Situation:
        return Situation(self.cancelling.is_requested, self.is_automatic_retry)

    def _inner_cancelling(self) -> list[RunCancelling]:
        return [inner.cancelling for inner in self.step_runs]

    # --- the life cycle, in order -------------------------------------------------------------------------------------

    def _start_replay(self, journal: dict[Position, FinishedStep], entries: list[Entry]) -> None:
        """Take the turn's records, now that they are loaded, and let the waiting calls proceed."""
        records = self.records
        sequencer = self.sequencer
        history = records.load(journal, entries)
        history.turn_id = self.context.turn_id
        history.name = in_step("", self.context.within)
        history.is_code_accepted = bool(journal) and acceptance.is_accepted(journal, records.code_version)
        if records.adoption is not None:
            self.matching.after_adoption = self.save_adoption
        script = None if self.exact is None else self.exact.load()
        if script is None and history.script_origin is not None:
            history.drop_script()
        sequencer.load(self.unreached, script, has_same_past=records.exist and records.has_same_past())
        if self.exact is not None:
            self.exact.report_early_requests()
            if self.end is not None and is_postponed(self):
                return
        if CANCELLATION in history.ahead:
            self.cancelling.request()  # the cancellation request may not have arrived again yet
            if self.cancelling.event is not None:
                self.cancelling.event.was_seen = True
        self.matching.match_waiting()
        sequencer.changed()

    def save_adoption(self) -> None:
        """Write an adopted turn's script and new identities soon. Its next side effect may follow the next deploy."""
        if self.sequencer.closed or self.has_threads:
            return
        if self.exact is not None and self.exact.script is not None:
            self.exact.script.keep_pending()  # a run is not idle while a step runs, which may take days
        if self.history.due:
            self.store.persist_soon(durable=True)

    def history_or_postpone(self) -> ReplayHistory:
        """Return the replay history to a caller that cannot await it."""
        history = self.store.load()
        if history is None:
            # The caller is synchronous and cannot wait for the ledger, so abort the run and start it again later.
            self.postpone()
            raise asyncio.CancelledError
        return history

    def is_patched(self, name: str) -> bool:
        """Answer `Context.patched`, and record the answer."""
        if (committed := patches.committed_answer(self.context, name)) is not None:
            return committed
        self.history_or_postpone()
        top = self.top
        is_new = patches.record_answer(self.context, self.records, name, self.has_passed_here)
        if top.history.due:
            top.store.persist_soon(durable=True)
        return is_new

    def has_passed_here(self) -> bool:
        """Whether an earlier run has gone beyond the place of the running task. The history must be loaded."""
        script = None if self.exact is None else self.exact.script
        if script is not None and script.next_line(self.context.current_lane().name) is not None:
            return True
        top = self.top
        is_restart = top.context.commit_count > 0 and not (top.follows_commit or top.context.is_workflow)
        has_just_restarted = is_restart and not top.sequencer.calls_started
        return patches.records_show_passing(self.context, self.records, has_just_restarted=has_just_restarted)

    def time(self, position: Position, first: int) -> int:
        """Return the time recorded at this position, recording `first` if there is none."""
        history = self.history_or_postpone()
        recorded = history.time(position, first)
        if history.due:
            self.store.persist_soon(durable=True)
        return recorded

    def record_reply(self, position: Position, reply: bytes) -> None:
        """Note a reply or a message, on which the rest of the run may depend."""
        self.records.record_reply(reply)
        self.report_reply(position, reply)

    def report_reply(self, position: Position, reply: bytes) -> None:
        """Tell the script of something that a rollback can change, so that it binds only while that is the same."""
        if self.exact is not None and not self.sequencer.closed:
            self.exact.loaded_script.reply(position, crc32(reply))

    def write_to_journal(self) -> None:
        """Write the replay histories of this run and its nested runs to the journal."""
        for inner in self.step_runs:
            inner.write_to_journal()
        self.store.write_to_journal()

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
        if self.exact is not None:
            self.exact.loaded_script.attempt_failed()
        forget = self.attempt.drop_filter(error, self.unreached, self.sequencer.calls_started, is_permanent=permanent)
        if self.workflow is None:
            history.failed(forget)
        else:
            self.workflow.drop_events(forget, permanent=permanent)

    def interrupted(self) -> None:
        """Drop the errors that a step's function was about to pass on, as `failed` would have done."""
        history = self.sequencer.history
        if history is not None and (errors := self.attempt.unanswered_errors(history, self.sequencer.calls_started)):
            history.failed(lambda event: event.of in errors)

    def close(self) -> None:
        """End the run, and interrupt its unfinished calls and nested runs."""
        # Record the interruptions first, because a closed run records nothing (`keeps_history`).
        if self.ended_uncommitted and self.step_runs and not self.context.within:
            for run, operation in self.open_calls():
                if isinstance(operation.call, StepCall) and operation.call.has_steps:
                    run.failures.record_interrupted(operation.call)
        self.is_closed = True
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
        detector = self.sequencer.detection.detector
        if detector is None:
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

    def after_commit(self, *, is_booking: bool) -> None:
        """Create the run that follows `Context.commit`."""
        self._host.history_digest = self.records.digest_after_commit()
        successor = self.context.run = HandlerRun(self.context)
        successor.follows_commit = True
        successor.follows_booking = is_booking
        successor.follows_cleanup = self.cancelled
        successor.restarted = self.restarted
        successor.has_threads = self.has_threads
        # The handler's tasks and timers outlive the commit, so their sequencer moves to the successor.
        successor.sequencer, self.sequencer = self.sequencer, successor.sequencer
        successor.sequencer.continue_after_commit(self.sequencer)
        if self.cancelled:
            successor.cancelling.request(seen=True)

    def resume(self) -> None:
        """Resume after a commit. If timers from before it may race, load the history that orders them."""
        if len(self.sequencer.timers) > 1:
            self.store.load()

    # --- queries about the calls --------------------------------------------------------------------------------------

    def waits_for(self, call: Call) -> bool:
        """Whether a step is awaited. Thread-safe."""
        waits = cast("list[Operation]", [*self.sequencer.calls.values()])
        return any(wait.call is not None and wait.call.position_id == call.position_id for wait in waits)

    def count_abandoned(self) -> int:
        """Count the steps and questions that are still in progress but no longer wanted."""
        return self.executor.count_abandoned()

    def check_tasks_ended(self) -> None:
        """Fail the turn if its handler has left a task that works on the agent. A cancellation ends all tasks."""
        if self.sequencer.has_child_tasks and not self.cancelled:
            check_tasks_ended(self.context, self.sequencer.children.lanes)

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
        if over and (self.sequencer.calls or self.step_runs):
            for run, operation in self.open_calls():
                run.failures.record_abandoned(operation)
        records = self.failures.recorded()
        if not over:
            for run, operation in self.open_calls():
                run.failures.add_open(operation, records)
        return records

    def has_recovered(self) -> bool:
        """Whether a workflow is past its last failure, or the turn waits only for times and messages."""
        if self.workflow is not None and self.workflow.has_progressed():
            return True
        return {kind for kind, *_ in self.sequencer.calls} == {"sleep"}

    def steps_before(self, call: Call) -> Iterator[RecordedCall]:
        """Yield the recorded steps that the run must reach before this new one."""
        for record in self.unreached.steps(Moment.STEP, call):
            if not self.renames.is_paired_with_another(record.position, call):
                yield record

    def is_overtaken_by(self, call: Call) -> bool:
        """Whether this call has no recorded outcome, and would overtake steps that bind the run."""
        if not self.records.matcher.unmatched or call.position in self.records.earlier.ranks:
            return False
        return any(self.steps_before(call))

    def overtaking(self, call: Call) -> tuple[HandlerRun, Call] | None:
        """Return the run whose unmatched steps this call would overtake, and the call of that run that does so.

        An idempotent step may overtake them, but a side effect inside it may not: an edit can wrap an old payment in
        a new step.
        """
        if call.may_overtake or call.position in self.records.earlier.ranks:
            return None
        if self.cancelling.catches_up(call):
            return None  # its nested records show that it has begun, even if its own claim has been released since
        run = self
        while not run.is_overtaken_by(call):
            if run.step is None or run.step.repeatable or not run.step.harmless:
                return None
            call = run.step
            run = run.outer
        return run, call

    def runs_at_risk(self) -> Iterator[HandlerRun]:
        """Yield the runs whose records a new side effect of this run may repeat. See `overtaking`."""
        run = self
        yield run
        while (step := run.step) is not None and step.harmless and not step.repeatable:
            run = run.outer
            if step.position in run.records.earlier.ranks:
                return
            yield run


def run_of(context: Context) -> HandlerRun:
    """Return the context's run, creating it on first use."""
    if context.run is None:
        context.run = HandlerRun(context)
    return context.run  # type: ignore[return-value]  # see `existing_run`


def existing_run(context: Context) -> HandlerRun | None:
    """Return the context's run, if it has one, with the members that only the runtime may use."""
    # Only this module sets `Context.run`. A `cast` would add a function call to each use.
    return context.run  # type: ignore[return-value]


def is_busy(context: Context) -> bool:
    """Whether a turn will make progress without an external event, although all its calls are waiting."""
    run = existing_run(context)
    return run is not None and (run.sequencer.busy or (run.sender is not None and run.sender.is_busy))
