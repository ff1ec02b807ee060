"""Implements ``@workflow(on_cancel="wait")``: a compensation must not overtake the request that it undoes.

A step is *given up* when the wait for it is cancelled. Its running attempt continues, since nothing can call it back.
The workflow's steps, questions, calls and sends then wait for that attempt, and so does its end.

The cancellation itself is not delayed, so the replay history is the same with and without the option. Nothing is
stored: a replay gives the step up again, and finds the attempt if it has outlived a rollback.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from participant.runtime.execution.workflows.child_calls import CANCEL_ITERATIONS

if TYPE_CHECKING:
    from participant.runtime.execution.replay.call_executor import Work
    from participant.runtime.execution.replay.state import RunState


class GivenUpSteps:
    """The steps that one run has stopped waiting for."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        self.exist = False

    async def wait(self) -> None:
        """Wait until none of them is in an attempt."""
        # After `task.cancel()`, the function may continue before that task has noticed.
        for _ in range(CANCEL_ITERATIONS):
            await asyncio.sleep(0)
        host = self._run.context.host
        if self.exist and host.steps is not None:
            await host.steps.wait_for_given_up(host.id)
        self._run.cancel_if_over()

    async def before(self, work: Work) -> object:
        """Do the work of a call after that wait."""
        await self.wait()
        return await work()
