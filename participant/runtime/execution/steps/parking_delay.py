"""Lets concurrent tools finish before a step in doubt parks their turn.

A step is in doubt if it is unknown whether it took effect. Its turn is then parked until an operator settles it.
Parking interrupts every step that has nested steps, such as an agent framework's tool, and a non-repeatable one is then
in doubt too. Two such tools would keep interrupting each other each time that one is settled.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from participant.agents.steps.rules import StepCall, StepUndecided
from participant.effects.entries import State, plain_name
from protocol.limits import PARKING_WAIT_SECONDS_MAX

if TYPE_CHECKING:
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.run import HandlerRun
    from participant.runtime.execution.steps.ledger_client import LedgerClient

log = logging.getLogger("cleancut.participant.steps")

_POLLS_PER_SECOND: Final = 5
_POLLS_MAX: Final = PARKING_WAIT_SECONDS_MAX * _POLLS_PER_SECOND


async def is_settled_meanwhile(
    run: HandlerRun, operation: Operation, undecided: StepUndecided, ledger: LedgerClient
) -> bool:
    """Wait while another tool is running. Return True if the step was settled meanwhile, or False to park the turn."""
    operation.parks = True
    try:
        while run.top.cancelling.event is None and undecided.looks < _POLLS_MAX:
            tool = _running_tool(run.top)
            if not tool:
                break
            undecided.looks += 1
            if undecided.looks == _POLLS_PER_SECOND:
                log.warning("the turn will be parked once `%s` has finished: %s", tool, undecided)
            await ledger.sleep(1_000_000_000 // _POLLS_PER_SECOND)
            entry = await ledger.ask(lambda: ledger.backend.entry(undecided.token))
            run.cancel_if_over()
            if entry is not None and entry.settled and entry.state is not State.CLAIMED:
                return True
        return False
    finally:
        operation.parks = False


def _running_tool(top: HandlerRun) -> str:
    for run, operation in top.open_calls():
        call = operation.call
        if isinstance(call, StepCall) and call.with_steps and not call.idempotent and _is_working(run, operation):
            return plain_name(call.name)
    return ""


def _is_working(run: HandlerRun, operation: Operation) -> bool:
    """Whether a step is doing work, as opposed to waiting for a person, an agent or a sleep, which may take days."""
    if operation.parks or not isinstance(operation.call, StepCall):
        return False
    inner = (nested for nested in run.step_runs if nested.step is operation.call)
    calls = [(nested, call) for nested in inner for owner, call in nested.open_calls() if owner is nested]
    return not calls or any(_is_working(*nested_call) for nested_call in calls)
