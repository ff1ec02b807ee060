"""The rule that no later call overtakes a running side effect, as a release would overtake its booking.

A step is *given up* when the wait for it is cancelled. Its running attempt continues, since nothing can call it back.

Rules:
    * The agent's later steps, questions and calls wait for that attempt. So do a workflow's sends, a commit, and the
      end of the turn. Inside a step, they wait only for that step's own inner steps.
    * The same step in the turn's next attempt overtakes nothing. Its declaration says whether it is called again.
    * A step that is made of steps is stopped once it waits for a person or for time, since that may take days.
    * A chat may commit and ask its model meanwhile, so that it stays responsive. Only its next side effect waits.
    * A workflow can declare with ``on_cancel="abandon"`` that nothing need wait.

The cancellation of the wait is not delayed, so none of this shows in the replay history. Nothing is stored: a replay
gives the step up again, and finds the attempt if it has outlived a rollback.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, cast

from participant.agents.steps.nested import top_of
from participant.agents.steps.rules import StepCall

if TYPE_CHECKING:
    from participant.agents.context import Context
    from participant.runtime.execution.replay.call_executor import Work
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.records import RunRecords
    from participant.runtime.execution.replay.state import RunState

CANCEL_ITERATIONS: Final = 8
"""Loop iterations in which ``task.cancel()`` reaches a call, also through ``wait_for`` and ``gather``."""


def must_wait(run: RunState, records: RunRecords, operation: Operation) -> bool:
    """Whether a call could overtake a step that is given up. One that an earlier run has made cannot."""
    call = operation.call
    is_sleep = call is None and operation.request is None
    if is_sleep or operation.sent or operation.position in run.history.ahead or not _may_have_given_up(run):
        return False
    if call is not None and records.exist and records.was_started(call.position):
        return False
    is_harmless = call is not None and (call.repeatable or not isinstance(call, StepCall))
    return not (is_harmless and top_of(run.context).is_conversation)


def _may_have_given_up(run: RunState) -> bool:
    host = run.context.host
    if host.steps is None or cast("RunState", top_of(run.context).run).may_overtake:
        return False
    # After `task.cancel()`, the handler may continue before that task has noticed.
    return host.id in host.steps.given_up or any(cast("Operation", wait).step for wait in run.sequencer.calls.values())


async def before_call(run: RunState, operation: Operation, work: Work) -> object:
    """Do the work of a call once no attempt is left to overtake."""
    counted = int(operation.call is not None)  # a turn that ends meanwhile has not awaited this step
    run.calls.running += counted
    try:
        await wait(run, operation.call if isinstance(operation.call, StepCall) else None)
    finally:
        run.calls.running -= counted
    return await work()


async def wait(run: RunState, call: StepCall | None = None) -> None:
    """Wait until none of the steps that the agent has given up is in an attempt, except that which `call` repeats."""
    if not _may_have_given_up(run):
        return
    for _ in range(CANCEL_ITERATIONS):
        await asyncio.sleep(0)
    host = run.context.host
    assert host.steps is not None, "a step has run"
    retry = None if call is None else (run.context.turn_id, call)
    await host.steps.wait_for_given_up(host.id, run.context.within, retry)
    run.cancel_if_over()


async def before_commit(context: Context) -> None:
    """Like `wait`, before an agent's changes and messages take effect."""
    run = cast("RunState | None", context.run)
    if run is not None and not (context.closed or context.is_conversation or run.sequencer.closed):
        await wait(run)


def is_long_wait(operation: Operation) -> bool:
    """Whether a call is a question or a sleep."""
    return operation.request is None and not isinstance(operation.call, StepCall)


def enclosing_step_waits(run: RunState) -> None:
    """Report that a step's function has started a call for which `is_long_wait` holds."""
    host = run.context.host
    if host.steps is not None:
        host.steps.began_long_wait(host.id)
