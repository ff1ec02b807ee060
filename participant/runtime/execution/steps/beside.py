"""Lets the tools beside a step in doubt come to their ends, before that step parks the turn.

Parking cuts off each step that takes steps. One that must not be repeated is then in doubt itself. So of two such tools,
each would cut the other off as soon as a person has settled that.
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


async def is_settled_meanwhile(run: Run, begun: Begun, why: StepUndecided, ledger: LedgerClient) -> bool:
    """Wait while a tool works. `begun` is the step in doubt, or one around it. False: the turn is to be parked."""
    begun.parks = True
    try:
        while run.top.cancellation is None and why.looks < _LOOKS_MAX and (tool := _tool_at_work(run.top)):
            why.looks += 1
            if why.looks == _LOOKS_PER_SECOND:
                log.warning("the turn is parked when `%s` has ended: %s", tool, why)
            await ledger.sleep(1_000_000_000 // _LOOKS_PER_SECOND)
            entry = await ledger.ask(lambda: ledger.backend.entry(why.token))
            run.cancel_if_over()
            if entry is not None and entry.settled and entry.state is not State.CLAIMED:
                return True
        return False
    finally:
        begun.parks = False


def _tool_at_work(top: Run) -> str:
    for run, begun in top.at_work():
        if isinstance(call := begun.call, StepCall) and call.with_steps and not call.idempotent and _works(run, begun):
            return plain_name(call.name)
    return ""


def _works(run: Run, begun: Begun) -> bool:
    """False if it only waits for a person, another agent or time, which may take days."""
    if begun.parks or not isinstance(begun.call, StepCall):
        return False
    inner = (each for each in map(run_of, run.inner) if each.step is begun.call)
    calls = [(each, call) for each in inner for owner, call in each.at_work() if owner is each]
    return not calls or any(_works(*each) for each in calls)
