"""After an undo, reuses the result of an undone step for an equal new call (`participant.agents.undo.effects`)."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from participant.agents.hosting.host import files_of
from participant.agents.steps.spec import spec_of
from participant.agents.steps.table import Reuse
from participant.effects.entries import State, plain_name
from protocol import checks
from protocol.epochs.journal import GIVEN, REUSED, WROTE, note_in

if TYPE_CHECKING:
    from participant.agents.context import Context
    from participant.agents.steps.rules import StepCall
    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from participant.runtime.execution.steps.running import RunningSteps
    from protocol.undo.records import Effect

_OTHER_FILES: Final = checks.CHANGED_FILES.describe(
    "the files that it may have read have changed since. If it is safe to repeat, declare it repeatable"
)


async def take_undone(
    context: Context,
    call: StepCall,
    token: str,
    undone: tuple[Effect, bool],
    ledger: LedgerClient,
    running: RunningSteps,
) -> Reuse:
    """Return the undone step's result and restore its files, or a reason for doubt, or an empty `Reuse` to run it."""
    old, certainly_equal = undone
    result = old.result
    files = old.files
    inputs = old.inputs
    if result is None:
        step = running.by_token.get(old.token)
        if step is not None:
            await asyncio.wait({step.task})  # the step of a cancelled turn runs to its end
        entry = await ledger.ask(lambda: ledger.backend.entry(old.token))
        if entry is None and not old.started:
            return Reuse()
        if entry is not None and entry.state not in {State.CLAIMED, State.RESULT_LOST}:
            if entry.state is not State.DONE:
                return Reuse()
            result = entry.result
            files = note_in(entry.notes, WROTE)
            inputs = note_in(entry.notes, GIVEN)

    if context.host.files is not None:
        inputs = inputs or files_of(context).unrecorded_inputs.get(old.token, "")
        if await files_of(context).manager.steps.is_stale(call, inputs):
            return Reuse() if _may_run_again(context, call) else Reuse(doubt=_OTHER_FILES)
    if result is None:
        return Reuse(doubt="its result is not recorded")
    if not certainly_equal:
        return Reuse(doubt="not all arguments and objects are known to be the same")
    notes = REUSED + old.token
    if inputs:
        notes += f"\n{GIVEN}{inputs}"
    if files and context.host.files is not None:
        if not await files_of(context).manager.steps.write_again(context, call, token, files, inputs):
            return Reuse(doubt="the files that it may have written have changed since, or cannot be restored")
        notes += f"\n{call.files}"
    return Reuse(result=result, notes=notes)


def _may_run_again(context: Context, call: StepCall) -> bool:
    """Only a declaration tells a build that saves its output from a payment that reads an invoice."""
    spec = spec_of(call.function)
    if call.harmless or spec.no_files or spec.only_files:
        return True
    mistake = f"step {plain_name(call.name)} of {context.self_id} runs again after an undo, for other files"
    return context.waives(checks.CHANGED_FILES, mistake)
