"""Manages the context in which a step's function runs nested steps. `participant.agents.steps.nested` has the rules."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Self

from participant.agents.replay.earlier import read_earlier
from participant.agents.replay.ends import parking_of
from participant.agents.steps.interrupted import claim_permits_resuming, is_resumable, undecided_inside
from participant.agents.steps.nested import InnerContext
from participant.agents.steps.spec import spec_of
from participant.agents.steps.table import COPYING
from participant.agents.steps.usage import notes_with_usage
from participant.effects.entries import Kind, State, step_around
from participant.runtime.execution.replay.run import is_busy, run_of
from participant.runtime.execution.replay.script_ends import is_held_at_end
from participant.runtime.execution.steps.skipped_questions import note_skipped_inside
from participant.runtime.execution.steps.undone_calls import note_on_calls

if TYPE_CHECKING:
    from collections.abc import Container

    from participant.agents.context import Context
    from participant.agents.steps.rules import StepCall
    from participant.effects.entries import Entry
    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from participant.runtime.execution.steps.step_slots import StepSlots


class InnerSteps:
    """A context manager around one invocation of a step function that may run nested steps.

    Args:
        outer: The context in which the step was started.
        call: The step.
        token: The step's id.
        running: The registry that holds this object, from the function's first nested call until it returns.
        slots: The step gives up its slot at its first nested call, which may need one itself.
    """

    __slots__ = ("_call", "_interrupted", "_running", "_slots", "_task", "_token", "context", "used")

    def __init__(
        self, outer: Context, call: StepCall, token: str, running: dict[str, InnerSteps], slots: StepSlots
    ) -> None:
        self.context = InnerContext(outer, call.name, call.nesting_id, self._begin)
        self.context.repeats = call.idempotent
        self.context.is_programs_own = spec_of(call.function).is_programs_own
        nested = run_of(self.context.top).nested
        if call.nesting_id in nested.parent_ids:
            self.context.before = nested.summary_for(call.nesting_id)
        self._call = call
        self._token = token
        self._running = running
        self._slots = slots
        self._task = asyncio.current_task()
        self._interrupted = self.used = False

    @property
    def suspended(self) -> bool:
        """Whether a drain holds back a step inside this one."""
        return self.used and run_of(self.context).sequencer.suspended > 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """End the context. Parking and interruption propagate even if the function has swallowed them."""
        context = self.context
        if (self.used or context.before is not None) and not self._interrupted:
            self._interrupted = is_held_at_end(context, error)
        calls = self.context.calls
        if error is not None and self.used and (self._call.only_runs_agents or not isinstance(error, Exception)):
            context.is_unfinished = True
        if context.before is not None and error is None and not self._interrupted:
            note_skipped_inside(context)
        if calls is None and not self._interrupted:
            self._end()
            return
        if self._task is None or asyncio.current_task(self._task.get_loop()) is not self._task:
            return  # the loop has ended, and the garbage collector runs this
        if self._interrupted and isinstance(error, Exception | None):
            raise asyncio.CancelledError
        try:
            if calls is not None and calls.broken is not None:
                run_of(context).failed(calls.broken, permanent=False)
                raise calls.broken
            if (parking := parking_of(context.run)) is not None:
                raise parking
            if calls is not None and error is None:
                calls.check_over(context.self_id, run_of(context).executor.count_abandoned())
            elif calls is not None and isinstance(error, Exception):
                run_of(context).failed(error, permanent=False)
            elif calls is not None:
                self._drop_errors_in_flight()
        finally:
            self._end()

    async def persist_call_errors(self) -> None:
        """Keep a caught timeout ahead of the step's result, so that a repetition of its calls takes the same branch."""
        run = run_of(self.context)
        if run.calls_without_reply and not self.context.closed:
            run.history.due = True
            await run.store.persist(durable=False)

    def notes(self, usage: dict[str, Any]) -> str:
        """Return the notes to store with the step's result: its last agent call and its model usage."""
        if not self.used:
            return notes_with_usage("", usage, self._call.nesting_id, ())
        run = run_of(self.context)
        turn_id = self._call.turn_id
        journal = self.context.host.journals.get(turn_id, {})
        note = note_on_calls(run)
        if not run.records.exist:
            # All its steps are of this run. A search of the journal would make a loop over such steps quadratic.
            asked = () if self.context.calls is None else self.context.calls.asked  # it may only have drawn an id
            own = [journal[position] for position in sorted(asked) if position in journal]
            return notes_with_usage(note, usage, self._call.nesting_id, sorted(own, key=lambda step: step.ended))
        # A request from before a crash was paid for, even if this run has not made it again.
        unreached = (
            entry
            for entry in run.top.nested.entries
            if entry.message_id == turn_id and (entry.kind.value, entry.name, entry.ordinal, entry.key) not in journal
        )
        return notes_with_usage(note, usage, self._call.nesting_id, [*journal.values(), *unreached])

    def interrupt(self) -> None:
        """Interrupt the function, because its turn or enclosing step has ended."""
        self._interrupted = self.context.is_unfinished = True
        self._drop_errors_in_flight()
        self._end()
        if self._task is not None:
            self._task.cancel()

    def _drop_errors_in_flight(self) -> None:
        # An error takes a while to leave a framework. Other functions may have caught theirs, and acted on it.
        is_adapter_step = spec_of(self._call.function).catches_up
        if is_adapter_step and self.used and not (self.context.closed or self.context.cancelled):
            run_of(self.context).interrupted()

    def _begin(self) -> None:
        outer = self.context.outer
        # A cancellation stops steps that have nested steps. Others must not start any during the turn's cleanup.
        unwanted = outer.cancelled and not run_of(outer).waits_for(self._call)
        if outer.closed or outer.turn_id != self._call.turn_id or unwanted:
            self._interrupted = self.context.is_unfinished = self.context.closed = True
            raise asyncio.CancelledError
        self.used = self._call.has_steps = True
        self._slots.release(self._call)
        run = run_of(self.context)
        run.handler = self._task
        run.step = self._call
        self._running[self._token] = self
        run_of(outer).step_runs[run] = self.interrupt
        if self._call.predates_cancellation:
            # The cancellation is still on its way to this function, and found no run to mark.
            run.sequencer.children.cancelled(*filter(None, [self._task]))

    def _end(self) -> None:
        context = self.context
        outer = self.context.outer
        context.end()
        if not self.used or context.run not in run_of(outer).step_runs:
            return
        if self._call.repeats_calls:
            self._call.note_on_calls = note_on_calls(run_of(context))
        run_of(context.top).nested.step_ended(context.within)
        if self._running.get(self._token) is self:
            del self._running[self._token]
        del run_of(outer).step_runs[run_of(context)]
        context.host.end_calls(context, done=False)
        if context.calls is not None and outer.calls is not None:
            outer.calls.tokens.update(context.calls.tokens)


async def first_undecided_inside(
    context: Context, call: StepCall, token: str, ledger: LedgerClient, running: Container[str]
) -> Entry | None:
    """If an operator has let an interrupted step restart, return a step inside it that needs a decision first."""
    nested = run_of(context).nested
    if call.nesting_id not in nested.parent_ids:
        return None
    own = await ledger.ask(lambda: ledger.backend.entry(token))
    if own is None or own.state is not State.RELEASED:
        return None
    entries = await ledger.ask(lambda: ledger.backend.entries((State.CLAIMED, State.RELEASED)))
    steps = [entry for entry in entries if entry.kind is Kind.STEP and entry.message_id == context.turn_id]
    resumable = set()
    for entry in steps:
        begun = nested.begun_inside(entry.token, steps)
        if claim_permits_resuming(entry, begun) or is_resumable(begun):
            resumable.add(entry.token)
    unfinished = [
        entry
        for entry in steps
        if entry.token not in running and entry.claim_id != COPYING and not _replays_error(context, entry)
    ]
    return next(undecided_inside(call.nesting_id, unfinished, resumable), None)


def _replays_error(context: Context, entry: Entry) -> bool:
    """Whether the enclosing function has caught this step's error, and gets it again without a decision."""
    run = run_of(context)
    parent = step_around(entry.name)
    journal = context.host.journals.get(context.turn_id, {})
    in_ledger = run.store.ledger and run.store.ledger.earlier(context.host, context.turn_id)
    _, history, _ = read_earlier(
        context.turn_id,
        {position: step for position, step in journal.items() if step_around(step.name) == parent},
        [other for other in in_ledger or () if step_around(other.name) == parent],
        context.attempt - 1,
        run.records.history_digest,
    )
    return (entry.kind.value, entry.name, entry.ordinal, entry.key) in history.errors


def only_waits(context: Context) -> bool:
    """Whether a turn or step, including its nested steps, waits only for replies, answers or sleeps."""
    calls = context.calls
    run = run_of(context)
    if calls is None or not run.sequencer.calls or is_busy(context):
        return False
    return all(only_waits(inner.context) for inner in run.step_runs) and calls.running <= calls.waiting + len(
        run.step_runs
    )
