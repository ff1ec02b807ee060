"""Release 0 of the program. Each release has a module, because that is where a workflow's messages are looked up."""

from __future__ import annotations

import msgspec

from participant import Agent, Context, WorkflowContext, handler, workflow
from simulations.workloads.edits.payrolls.interpreter import RETRY, run_plan


class Payday(msgspec.Struct, frozen=True):
    """Starts a payroll."""


class Clearance(msgspec.Struct, frozen=True):
    """Ends one wait of a workflow."""

    wait: int


class Clerk(Agent, kind="clerk"):
    """Runs a payroll in a handler."""

    failure = RETRY

    @handler
    async def on_payday(self, ctx: Context, _payday: Payday) -> None:
        await run_plan(ctx, Clearance)


@workflow(failure=RETRY)
async def payroll(ctx: WorkflowContext, _payday: Payday) -> None:
    """Run a payroll as a workflow."""
    await run_plan(ctx, Clearance)
