"""The shop's workflows, in both releases. Some of them are waiting at each deploy and each rollback.

The new release rewords a mail and a question, adds a ``key=``, and adds a payment under `ctx.patched`. It removes a
field from the start message, which is also an argument of a payment, and from a child's result. It adds one to an
answer and to a received message.

So that no run is held, ``intent=`` declares the rewordings, and nobody sets a field that one release lacks.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from participant import Agent, WorkflowContext, workflow

if TYPE_CHECKING:
    from pathlib import Path


class Release(NamedTuple):
    """The workflows of one release, and the classes that its clients send."""

    kinds: tuple[type[Agent], ...]
    claim: Any
    parcel: Any


def release_of(bank: Path, *, is_new: bool) -> Release:
    """Define a release. Each side effect is a line in the file `bank`."""

    @dataclass
    class Claim:
        name: str
        insured: bool
        if not is_new:
            campaign: str = ""

    @dataclass
    class Approval:
        cents: int
        if is_new:
            reason: str = ""

    @dataclass
    class Grade:
        cents: int
        if not is_new:
            inspector: str = ""

    @dataclass
    class Parcel:
        cents: int
        if is_new:
            carrier: str = ""

    def book(name: str, cents: int) -> None:
        with bank.open("a", encoding="utf-8") as ledger:
            ledger.write(f"{name} {cents}\n")

    async def mail(to: str, _text: str) -> None:
        book(f"{to}/mail", 0)

    async def pay_postage(claim: Any) -> None:  # noqa: ANN401 - a local class
        book(f"{claim.name}/postage", 1)

    async def pay(name: str, cents: int) -> None:
        book(name, cents)

    @workflow
    async def inspection(ctx: WorkflowContext) -> Grade:
        await ctx.sleep(1)
        return Grade(10)

    @workflow(kind="claim")
    async def settle_claim(ctx: WorkflowContext, claim: Claim) -> bool:
        await ctx.step(
            mail, claim.name, "Your label is attached." if is_new else "Here is your label.", intent=claim.name
        )
        await ctx.step(pay_postage, claim)
        if is_new:
            await ctx.step(pay, f"{claim.name}/handling", 1, key=claim.name)
        else:
            await ctx.step(pay, f"{claim.name}/handling", 1)
        approval = await ctx.ask("What may we refund?" if is_new else "How much?", answer=Approval, intent=claim.name)
        grade = await ctx.call_workflow(inspection, claim.name)
        pays_premium = is_new and claim.insured and ctx.patched("premium")
        if pays_premium:
            await ctx.step(pay, f"{claim.name}/premium", 1, name="premium", intent=claim.name)
        parcel = await ctx.receive(Parcel)
        cents = approval.cents + grade.cents + parcel.cents
        await ctx.step(pay, f"{claim.name}/refund", cents, name="refund", intent=(claim.name, cents))
        return pays_premium

    return Release((settle_claim, inspection), Claim, Parcel)
