"""An agent and its messages, for tests that resume a recorded epoch."""

from dataclasses import dataclass

from cleancut import Agent, Context, handler, value
from cleancut.testing import Cluster
from tests.simulation import moment_shop as shop


@dataclass(frozen=True)
class Buy:
    pass


class Patient(Agent, kind="patient"):
    got = value(str, default="")

    @handler
    async def on_buy(self, ctx: Context, buy: Buy) -> None:
        await ctx.ask("Now?", answer=bool)
        self.got = await ctx.step(shop.reserve, "lamp")


async def answered(moment, **more):
    async with Cluster.at(moment, Patient, **more) as cluster:
        await cluster.answer(cluster.questions()[0].token, True)
        await cluster.idle()
        return cluster["patient/main"].got
