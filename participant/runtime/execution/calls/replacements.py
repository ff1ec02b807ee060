"""Holds back calls, messages and outputs that may replace a side effect of an earlier run."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.replay.binding import Moment
from participant.agents.steps.rules import Parking
from participant.runtime.execution.replay.run import HandlerRun, run_of
from protocol.calls import ANSWER_TYPE

if TYPE_CHECKING:
    from participant.agents.context import Context
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.steps.dispatch import Dispatcher


def has_sends(context: Context) -> bool:
    """Whether a commit would release outputs or messages, apart from the reply to the turn's caller."""
    return bool(context.outputs) or any(message.type != ANSWER_TYPE for message, _ in context.sends)


class ReplacementGuard:
    """Waits until a turn has reached its earlier side effects. `steps` is None without an effect ledger.

    The methods raise `Parking` if the turn does not reach a step, and `StrictError` if it does not reach a call.
    """

    def __init__(self, steps: Dispatcher | None) -> None:
        self._steps = steps

    async def before_call(self, run: HandlerRun, operation: Operation | None, wanted: str) -> None:
        """Check the new call that `wanted` describes."""
        for behind in run.runs_at_risk():
            if self._steps is not None:
                await self._steps.check_request(behind, operation, wanted)
            await behind.omissions.require_earlier_calls(Moment.CALL, operation, wanted)

    async def before_sends(self, context: Context) -> None:
        """Check that a turn may release messages and outputs."""
        host = context.host
        if context.closed or not (context.run or host.journals.get(context.turn_id) or host.undone_effects):
            return
        run = run_of(context)
        if run.sequencer.closed:
            return
        await run.store.wait_until_loaded()
        if not run.omissions.unreached_after_edit():
            return
        try:
            await self.before_call(run, None, "to send a message or an output")
        except Parking as parking:
            run.park(parking)
            raise
