"""Lets concurrent tools finish before a step in doubt parks their turn.

A step is in doubt if it is unknown whether it took effect. Its turn is then parked until an operator settles it.
Parking interrupts every step that has nested steps, such as an agent framework's tool, and a non-repeatable one is then
in doubt too. Two such tools would keep interrupting each other each time that one is settled.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from participant.agents.steps.rules import StepCall
from participant.effects.entries import State, plain_name
from participant.runtime.execution.replay.run import run_of
from protocol.limits import PARKING_WAIT_SECONDS_MAX

if TYPE_CHECKING:
    from participant.agents.steps.rules import StepUndecided
    from participant.runtime.execution.replay.begun import Begun
    from participant.runtime.execution.replay.run import Run
    from participant.runtime.execution.steps.ledger_client import LedgerClient

log = logging.getLogger("cleancut.participant.steps")

_LOOKS_PER_SECOND: Final = 5
_LOOKS_MAX: Final = PARKING_WAIT_SECONDS_MAX * _LOOKS_PER_SECOND


async def is_settled_meanwhile(run: Run, operation: Begun, undecided: StepUndecided, ledger: LedgerClient) -> bool:
    """Wait while another tool is running. Return True if the step was settled meanwhile, or False to park the turn."""
    operation.parks = True
    try:
        while run.top.cancellation is None and undecided.looks < _LOOKS_MAX:
            tool = _tool_at_work(run.top)
            if not tool:
                break
            undecided.looks += 1
            if undecided.looks == _LOOKS_PER_SECOND:
                log.warning("the turn will be parked once `%s` has finished: %s", tool, undecided)
            await ledger.sleep(1_000_000_000 // _LOOKS_PER_SECOND)
            entry = await ledger.ask(lambda: ledger.backend.entry(undecided.token))
            run.cancel_if_over()
            if entry is not None and entry.settled and entry.state is not State.CLAIMED:
                return True
        return False
    finally:
        operation.parks = False


def _tool_at_work(top: Run) -> str:
    for run, operation in top.at_work():
        call = operation.call
        if isinstance(call, StepCall) and call.with_steps and not call.idempotent and _works(run, operation):
            return plain_name(call.name)
    return ""


def _works(run: Run, operation: Begun) -> bool:
    """Whether a step is doing work, as opposed to waiting for a person, an agent or a sleep, which may take days."""
    if operation.parks or not isinstance(operation.call, StepCall):
        return False
    inner = (nested for nested in map(run_of, run.inner) if nested.step is operation.call)
    calls = [(nested, call) for nested in inner for owner, call in nested.at_work() if owner is nested]
    return not calls or any(_works(*nested_call) for nested_call in calls)
