"""Members who renew by a timer, and start workflows for their refunds. Argument: FOLDER."""

import asyncio
import sys
from dataclasses import dataclass

from cleancut import Agent, Context, Participant, WorkflowContext, handler, workflow


@dataclass
class Approval:
    by: str


@dataclass
class Remark:
    pass


@dataclass
class Renew:
    pass


@dataclass
class AskRefunds:
    names: list[str]
    is_confirmed: bool = False


@dataclass
class Receipt:
    by: str
    cents: int


@workflow
async def refund(ctx: WorkflowContext) -> Receipt:
    approval = await ctx.receive(Approval)
    return Receipt(approval.by, 1990)


@workflow
async def recall(ctx: WorkflowContext) -> None:
    """Starts one refund, and stays open."""
    await ctx.start(refund, f"recall-{ctx.name}")
    await ctx.receive(Approval)
    await ctx.receive(Remark)


class Member(Agent, kind="member"):
    @handler
    def on_renew(self, ctx: Context, renew: Renew) -> None:
        ctx.after("30d", Renew(), key="renewal", task=True)

    @handler
    async def on_ask_refunds(self, ctx: Context, ask: AskRefunds) -> None:
        if ask.is_confirmed:
            await ctx.ask("Refund it?", answer=bool)
        for name in ask.names:
            await ctx.start(refund, name)


async def main(folder):
    async with Participant(hosts=[Member, refund, recall], folder=folder) as participant:
        await participant.call("member/gus", AskRefunds(["gus-1"]), token="gus-one")
        await participant.call("member/gus", AskRefunds(["gus-2", "gus-3"]), token="gus-two")
        await participant.call("member/gus", Renew(), token="gus-renews")
        await participant.ingest("member/gus", AskRefunds(["gus-4"], is_confirmed=True), token="gus-asks")
        await participant.client.start(recall, "named")
        await participant.ingest("recall/named", Remark(), token="remark")
        await participant.ingest(*recall.__cleancut_start__("other"), token="own-token")
        print("ready", flush=True)
        await participant.run()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
