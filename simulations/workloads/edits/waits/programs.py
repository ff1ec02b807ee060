"""The workflow of the `waits` workload, which runs either release of a plan."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from participant import Agent, WorkflowContext, workflow
from simulations.workloads.edits.waits.plans import CHILD

if TYPE_CHECKING:
    from simulations.workloads.edits.waits.oracle import Case
    from simulations.workloads.edits.waits.plans import Stage


class OpenCase(msgspec.Struct, frozen=True):
    """Starts the workflow."""


class Objection(msgspec.Struct, frozen=True):
    """Never comes, so a ``silence`` times out."""


class Appeal(msgspec.Struct, frozen=True):
    """Never comes, so a ``timeout`` expires."""


class Consent(msgspec.Struct, frozen=True):
    """Ends the ``receive`` that both of its fields name."""

    stage: str
    note: str = ""


_RENAMED: Final[dict[str, Any]] = {
    "Consent": msgspec.defstruct("Consent", [("stage", str), ("remark", str, "")], module=__name__)
}
"""As a member of this module, the class would be registered in place of the first."""


@workflow
async def inquiry(ctx: WorkflowContext) -> None:
    """Outlast each wait of the parent."""
    await ctx.receive(Appeal)


@workflow
async def quotation(ctx: WorkflowContext) -> float:
    """Return a fraction that differs in each run."""
    return ctx.wall() % 1_000_003 / 1_000_003


@workflow
async def procedure(ctx: WorkflowContext, _open_case: OpenCase) -> None:
    """Pass the stages of the agent's release, and tell the oracle what happens."""
    case, release = cast("Any", ctx.host.agent).assignment()
    case.run_begins(release)
    case.requests.run_begins(ctx)
    consent_type = _RENAMED["Consent"] if release and case.plan.edit == "rename" else Consent
    stages = case.plan.releases[release]
    child = await ctx.start(inquiry, ctx.name) if stages[-1].kind == CHILD else None
    for stage in stages:
        if child is not None and stage.kind == CHILD:
            case.wait_begins(stage)
            with suppress(TimeoutError):
                await child.result(stage.seconds)
            case.wait_ends(stage, "")
        elif stage.kind and not (stage.is_patched_out and ctx.patched("removal")):
            case.wait_begins(stage)
            wait = _wait(ctx, stage, consent_type)
            case.wait_ends(stage, await (asyncio.create_task(wait) if stage.in_task else wait))
        if stage.acts:
            case.requests.ask(f"step {stage.name}")
            await ctx.step(case.act, stage.name, name=stage.name, idempotent=True)
    if child is not None:
        child.cancel()
    case.requests.ask("the last step")
    await ctx.step(case.act, "all", idempotent=True)
    case.run_ends()


async def _wait(ctx: WorkflowContext, stage: Stage, consent_type: type[Consent]) -> str:
    """Return the name that the answer or the message has."""
    match stage.kind:
        case "sleep":
            await ctx.sleep(stage.seconds)
        case "quote":
            await ctx.sleep(stage.seconds * (1 + await ctx.call_workflow(quotation, ctx.name)))
            return stage.name
        case "step":
            return await ctx.step(_work_slowly, stage.name, stage.seconds, idempotent=True)
        case "silence":
            await ctx.receive(Objection, timeout=stage.seconds)
        case "timeout":
            with suppress(TimeoutError):
                async with asyncio.timeout(stage.seconds):
                    await ctx.receive(Appeal)
        case "question" if stage.shares_intent:
            return await ctx.ask(f"{stage.name} ok?", answer=str, intent="the amount")
        case "question":
            return await ctx.ask(f"{stage.name} {'fine' if stage.is_reworded else 'ok'}?", answer=str)
        case _:
            consent = await ctx.receive(consent_type, where=lambda consent: consent.stage == stage.name)
            return str(msgspec.structs.astuple(consent)[1])
    return ""


async def _work_slowly(name: str, seconds: float, *, token: str) -> str:
    del token
    await asyncio.sleep(seconds)
    return name


def make_agent(case: Case) -> Agent:
    """Create the workflow of a case, with its present release."""
    release = case.release
    agent: Any = cast("Any", procedure)(case.agent)
    agent.__cleancut_program__ = lambda: (release,)
    # As an attribute, the case would be state that changes without being saved, which is refused.
    agent.assignment = lambda: (case, release)
    return cast("Agent", agent)


def make_child(name: str) -> Agent:
    """Create the child of the workflow with this name."""
    return cast("Agent", cast("Any", inquiry)(f"inquiry/{name}"))


def make_quotation(name: str) -> Agent:
    """Create the quotation of the workflow with this name."""
    return cast("Agent", cast("Any", quotation)(f"quotation/{name}"))
