"""Runs a payroll's plan, in an agent or a workflow of either release."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, cast

from participant import Backoff, Context, Retry, WorkflowContext
from participant.runtime.execution.replay.records import _CodeVersions
from participant.runtime.execution.replay.run import run_of
from simulations.workloads.edits.payrolls.plans import UNRELATED_EDIT
from simulations.workloads.edits.payrolls.spellings import PAYROLL, pay

if TYPE_CHECKING:
    from simulations.workloads.edits.payrolls.oracle import Payroll

RETRY: Final = Retry(attempts=3, backoff=Backoff(first=0.2))


class _EditedModules(_CodeVersions):
    """Gives the steps' modules another digest. Both releases run in one process, which computes each digest once."""

    def __missing__(self, owner: str) -> int:
        self[owner] = super().__missing__(owner) + bool(owner)
        return self[owner]


async def run_plan(ctx: Context, clearance_type: type) -> None:
    """Pay everybody as the agent's release does, and tell the oracle what happens."""
    payroll, release = cast("Any", ctx.host.agent).assignment()
    PAYROLL.set(payroll)
    payroll.run_begins(release)
    payroll.requests.run_begins(ctx)
    plan = payroll.plan
    if release and plan.edit == UNRELATED_EDIT:
        run_of(ctx).records._versions = _EditedModules(ctx.host)  # noqa: SLF001 - see that class
    for index, payee in enumerate(plan.payees(release)):
        has_patch = release and plan.edit == "patch" and index == plan.patch_at
        if has_patch and ctx.patched("fee"):
            payroll.needs_release_1 = True
            await _pay(ctx, payroll, "fee")
        await _pay(ctx, payroll, payee)
        await _wait(ctx, payroll, index, clearance_type)
    payroll.run_ends()


async def _pay(ctx: Context, payroll: Payroll, payee: str) -> None:
    payroll.payment_begins(payee)
    payroll.payment_ends(payee, await pay(ctx, payee, payroll.release))


async def _wait(ctx: Context, payroll: Payroll, index: int, clearance_type: type) -> None:
    match payroll.plan.waits[index]:
        case "question":
            is_reworded = payroll.release and payroll.plan.edit == "reword-question"
            text = f"Is payment {index} right?" if is_reworded else f"Continue after {index}?"
            payroll.requests.ask(text)
            await ctx.ask(text, answer=bool)
        case "sleep":
            payroll.requests.ask("a sleep")
            await ctx.sleep(0.9)
        case "receive":
            payroll.requests.ask("a message")
            payroll.awaited.add(index)
            clearance: Any = await cast("WorkflowContext", ctx).receive(clearance_type)
            payroll.received(index, clearance.wait)
        case "failure" if not payroll.has_failed:
            payroll.has_failed = True
            if not payroll.plan.changes_code:
                payroll.requests.release_past()  # a retry of the same code may read other data
            raise ConnectionError("the accounts are unavailable")
