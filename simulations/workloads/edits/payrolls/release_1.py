"""Release 1 of the program, in which each message has one more field."""

from __future__ import annotations

import msgspec

from participant import Agent, Context, WorkflowContext, handler, workflow
from simulations.workloads.edits.payrolls.interpreter import RETRY, run_plan


class Payday(msgspec.Struct, frozen=True):
    """Starts a payroll."""

    note: str = ""


class Clearance(msgspec.Struct, frozen=True):
    """Ends one wait of a workflow."""

    wait: int
    note: str = ""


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
