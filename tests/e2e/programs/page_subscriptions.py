"""A subscription service in one folder, for the tests of what support staff do in the web UI."""

import asyncio
import sys
from dataclasses import dataclass
from typing import Literal

from pydantic import BaseModel

from cleancut import Agent, Context, Participant, Rejected, handler, value


class Address(BaseModel):
    city: str = "Oslo"
    country: str = "NO"


@dataclass
class Subscribe:
    city: str = "Oslo"
    owed: int = 0


@dataclass
class Renew:
    pass


@dataclass
class ChangePlan:
    plan: Literal["basic", "pro"]
    seats: int = 1


@dataclass
class Dispute:
    pass


@dataclass
class AskForReview:
    pass


@dataclass
class GetOwed:
    pass


class Subscription(Agent, kind="subscription"):
    plan = value(str, default="basic")
    standing = value(str, default="good")
    owed = value(int, default=0)
    address = value(Address | None, default=None)

    @handler
    def on_subscribe(self, ctx: Context, subscribe: Subscribe) -> None:
        self.address = Address(city=subscribe.city)
        self.owed = subscribe.owed
        self.standing = "past due" if subscribe.owed else "good"
        ctx.after("30d", Renew(), key="renewal")

    @handler
    def on_renew(self, ctx: Context, renew: Renew) -> None:
        self.owed += 900

    @handler
    def on_change_plan(self, ctx: Context, change: ChangePlan) -> dict[str, int]:
        if change.plan == self.plan:
            raise Rejected(f"the plan is already {self.plan}")
        self.plan = change.plan
        return {"monthly_cents": 1900 * change.seats}

    @handler
    async def on_dispute(self, ctx: Context, dispute: Dispute) -> str:
        ctx.after("7d", Renew(), key="follow-up")
        await ctx.commit()
        return "refunded" if await ctx.ask("Refund it?", answer=bool) else "kept"

    @handler
    def on_ask_for_review(self, ctx: Context, ask: AskForReview) -> None:
        ctx.after("30d", ask, key="review", task=True, labels=ctx.labels)
        ctx.send(self.id, Dispute())

    @handler(read_only=True)
    def on_get_owed(self, ctx: Context, get: GetOwed) -> int:
        return self.owed


async def main(folder):
    async with Participant(hosts=[Subscription], folder=folder, idle_after=1) as participant:
        for number in range(60):
            await participant.call(f"subscription/c{number:02}", Subscribe("Rome", owed=700 * (number % 20 == 0)))
        print("ready", flush=True)
        await participant.run()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
