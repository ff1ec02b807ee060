"""Finds out which side effects stand, before a rejected or cancelled turn is dropped.

A handler may end while a step is running or a callee has not answered. Taking those for side effects would stop the
agent needlessly, and ignoring them would lose a payment (`participant.agents.endings.dropped_turns`). So:
    1. The handler's other tasks are cancelled, and start nothing more.
    2. Running attempts end. The effect ledger then tells about each step whose outcome the handler has not got.
    3. Unless something stands anyway, the open calls are cancelled, and their answers are awaited.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from participant.agents.calls.errors import CallFailed
from participant.agents.replay.ends import Cause, End
from participant.agents.replay.history import calls_in
from participant.agents.steps.rules import finished_of
from participant.agents.steps.side_effects import Effect, has_acted, is_side_effect, side_effects
from participant.agents.steps.write_offs import standing_effects
from participant.effects.entries import Entry, Kind, plain_name
from participant.runtime.execution.steps.given_up import CANCEL_ITERATIONS
from participant.runtime.execution.steps.running import RunningStep
from protocol.calls import CALL, decode_note

if TYPE_CHECKING:
    from participant.runtime.execution.calls.calls import CallRunner
    from participant.runtime.execution.replay.run import HandlerRun
    from participant.runtime.execution.steps.runner import StepRunner
    from protocol.epochs.journal import Position


async def learn_last_outcomes(run: HandlerRun, steps: StepRunner | None, calls: CallRunner) -> None:
    """Make `side_effects` exact. Raises `asyncio.CancelledError` if the turn is abandoned meanwhile."""
    await _end_other_tasks(run)
    context = run.context
    if steps is not None:
        await steps.wait_for_given_up(context.self_id)
        await _ask_ledger(run, steps)
    while not context.closed and (unanswered := _unanswered_calls(run)):
        calls.cancel_requests(context, unanswered)
        entry = run.records.journal[unanswered[0]]
        with suppress(CallFailed):  # in a cycle, the call stays unanswered and stops the agent
            await calls.wait_for_answer(context, entry, calls.time_of_day(), None)
            continue
        return


async def _end_other_tasks(run: HandlerRun) -> None:
    run.note_end(End(Cause.DROPPED))
    tasks = [operation.task for _, operation in run.open_calls() if operation.task is not None]
    run.failed_calls(over=True)
    run.sequencer.close()
    for task in tasks:
        task.cancel()
    for _ in range(CANCEL_ITERATIONS if tasks else 0):
        await asyncio.sleep(0)


async def _ask_ledger(run: HandlerRun, steps: StepRunner) -> None:
    context = run.context
    journal = run.records.journal
    outcomes = run.calls.last_outcomes
    # A failed attempt may have left a step running, of which only its replay history tells.
    traits = {call.position: call.traits for call in (*calls_in(journal.values()), *run.calls_made())}
    recorded = (position for position, declared in traits.items() if is_side_effect(declared))
    for position in dict.fromkeys((*side_effects(context.host, context.turn_id), *recorded)):
        kind, name, _, key = position
        if kind != Kind.STEP or position in outcomes or (position in journal and not key):
            continue
        found = await steps.dispatcher.last_outcome(context, position)
        if context.closed:
            return
        if isinstance(found, RunningStep):
            outcomes[position] = Effect(plain_name(name), is_finished=False) if found.doubt.attempts else None
        elif found is not None:
            # An unfinished step that is only made of steps has no effect but theirs.
            is_wrapper = position in traits and traits[position].harmless and found.token in run.nested.parent_ids
            is_of_other_turn = bool(key) and found.assignments[-1].message_id != context.turn_id
            if is_of_other_turn or (is_wrapper and not found.ended) or not has_acted(found):
                outcomes[position] = None
            elif position not in journal:
                _note_late_outcome(run, position, found)


def _note_late_outcome(run: HandlerRun, position: Position, entry: Entry) -> None:
    """Note a side effect whose outcome the handler has not got. A result goes into the journal, for the next run."""
    context = run.context
    run.calls.last_outcomes[position] = Effect(plain_name(entry.name), entry.ended)
    if entry.ended and entry.message_id == context.turn_id and (outcome := finished_of(entry)).position == position:
        context.host.journals.setdefault(context.turn_id, {})[position] = outcome
        run.has_late_results = True


def _unanswered_calls(run: HandlerRun) -> list[Position]:
    """Return the calls whose answers decide whether the turn may be dropped."""
    effects = standing_effects(run.context)
    journal = run.records.journal
    calls = [position for position in effects if position[0] == CALL and position in journal]
    unanswered = [position for position in calls if decode_note(journal[position].result).answer is None]
    return unanswered if len(unanswered) == len(effects) else []
