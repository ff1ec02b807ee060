"""A subscription lives for years, so it is an agent: its state is in fields, and its future is in timers."""

from dataclasses import dataclass
from datetime import datetime, timedelta

from providers import charge, mail

from cleancut import Agent, Context, Rejected, handler, value

PRICES = {"basic": 900, "pro": 2900}  # cents, for new customers and changes of plan
PERIOD = timedelta(days=30)
ATTEMPTS = 3


@dataclass
class Subscribe:
    plan: str


@dataclass
class ChangePlan:
    plan: str


@dataclass
class RaisePrice:
    plan: str
    cents: int


@dataclass
class Renew:
    due: datetime


@dataclass
class Collect: ...


@dataclass
class Cancel: ...


def price_of(plan: str) -> int:
    if plan not in PRICES:
        raise Rejected(f"there is no plan {plan}")
    return PRICES[plan]


class Subscription(Agent, kind="subscription"):
    standing = value(str, default="ended")  # or "active", or "past due"
    plan = value(str, default="")
    price = value(int, default=0)
    owed = value(int, default=0)
    declines = value(int, default=0)
    renews_at = value(datetime)

    @handler
    async def on_subscribe(self, ctx: Context, subscribe: Subscribe) -> None:
        if self.standing != "ended":
            raise Rejected("you have a subscription already")
        # A step records the price, so a deploy cannot change it while the charge is being retried.
        self.price = await ctx.step(price_of, subscribe.plan, repeatable=True)
        self.plan = subscribe.plan
        self.standing = "active"
        self.declines = 0
        self.renews_at = ctx.now()
        await self.on_renew(ctx, Renew(self.renews_at))

    @handler
    async def on_renew(self, ctx: Context, renew: Renew) -> None:
        if self.standing == "ended" or renew.due != self.renews_at:
            return  # a dead letter can be retried after its subscription has ended
        self.owed += self.price
        self.renews_at += PERIOD  # from the planned time, so an outage does not shift the billing day
        ctx.at(self.renews_at, Renew(self.renews_at), key="renewal", task=True, labels=ctx.labels)
        await self.on_collect(ctx, Collect())

    @handler
    async def on_collect(self, ctx: Context, _: Collect) -> None:
        if self.standing == "ended" or not self.owed:
            return
        if await ctx.step(charge, self.id, self.owed, intent=(self.id, self.owed), idempotent=True):
            self.standing = "active"
            self.owed = self.declines = 0
            ctx.cancel_timer("dunning")
            return
        self.declines += 1
        if self.declines < ATTEMPTS:
            self.standing = "past due"
            ctx.after("3d", Collect(), key="dunning")
            await ctx.step(mail, self.id, "please update your card", intent=self.id, idempotent=True)
        else:
            await self.on_cancel(ctx, Cancel())

    @handler
    async def on_change_plan(self, ctx: Context, change: ChangePlan) -> int:
        if self.standing != "active":
            raise Rejected(f"your subscription is {self.standing}")
        self.price = price_of(change.plan)
        self.plan = change.plan
        return self.price

    @handler
    async def on_raise_price(self, ctx: Context, rise: RaisePrice) -> None:
        if self.standing != "ended" and self.plan == rise.plan and self.price < rise.cents:
            self.price = rise.cents
            await ctx.step(mail, self.id, f"your next renewal costs {rise.cents}", intent=self.id, idempotent=True)

    @handler
    async def on_cancel(self, ctx: Context, _: Cancel) -> None:
        self.standing = "ended"
        ctx.cancel_timer("renewal")
        ctx.cancel_timer("dunning")


app: list[type[Agent]] = [Subscription]
