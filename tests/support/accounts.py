"""An account that decides by its balance, and the outside world in which it pays and mails."""

from dataclasses import dataclass, field

from cleancut import Agent, Context, Rejected, handler, value


@dataclass
class World:
    payments: dict[str, int] = field(default_factory=dict)
    errors: dict[str, Exception] = field(default_factory=dict)
    """What the first withdrawal raises, by place: `start`, `connect`, `bank`, `mail` or `end`."""

    @property
    def paid(self):
        return sum(self.payments.values())

    def reset(self):
        self.payments.clear()
        self.errors.clear()

    def reach(self, place, payee):
        if payee == "first" and place in self.errors:
            raise self.errors[place]


WORLD = World()


@dataclass
class Withdraw:
    payee: str
    cents: int = 100


@dataclass
class Later:
    order: Withdraw
    seconds: float = 0


@dataclass
class CancelTimer:
    pass


@dataclass
class Balance:
    pass


async def pay(payee: str, cents: int, *, token: str) -> None:
    WORLD.reach("connect", payee)
    WORLD.payments[token] = cents
    WORLD.reach("bank", payee)


async def mail(payee: str) -> None:
    WORLD.reach("mail", payee)


class Account(Agent, kind="account"):
    balance = value(int, default=100)

    async def pay(self, ctx: Context, order: Withdraw) -> None:
        await ctx.step(pay, order.payee, order.cents, idempotent=True)

    @handler
    async def on_withdraw(self, ctx: Context, order: Withdraw) -> None:
        WORLD.reach("start", order.payee)
        if order.cents > self.balance:
            raise Rejected("not enough money")
        self.balance -= order.cents
        await self.pay(ctx, order)
        await ctx.step(mail, order.payee, idempotent=True)
        WORLD.reach("end", order.payee)

    @handler
    def on_later(self, ctx: Context, later: Later) -> None:
        ctx.after(later.seconds, later.order, key="renewal")

    @handler
    def on_cancel_timer(self, ctx: Context, _: CancelTimer) -> None:
        ctx.cancel_timer("renewal")

    @handler(read_only=True)
    def on_balance(self, ctx: Context, _: Balance) -> int:
        return self.balance


class PlainAccount(Account, kind="account"):
    async def pay(self, ctx: Context, order: Withdraw) -> None:
        await ctx.step(pay, order.payee, order.cents)


class Gateway(Agent, kind="gateway"):
    @handler
    async def on_withdraw(self, ctx: Context, order: Withdraw) -> None:
        await ctx.step(pay, order.payee, order.cents, idempotent=True)


class CallingAccount(Account, kind="account"):
    async def pay(self, ctx: Context, order: Withdraw) -> None:
        await ctx.call("gateway/main", order)


class NestingAccount(Account, kind="account"):
    async def pay(self, ctx: Context, order: Withdraw) -> None:
        async def check_out(payee: str, cents: int) -> None:
            await ctx.step(pay, payee, cents)

        await ctx.step(check_out, order.payee, order.cents, idempotent=True)


class Shop(Agent, kind="shop"):
    """Forwards withdrawals, so that each shop is a sender of its own."""

    @handler
    def on_withdraw(self, ctx: Context, order: Withdraw) -> None:
        ctx.send("account/ann", order)

    @handler
    def on_later(self, ctx: Context, later: Later) -> None:
        ctx.after(later.seconds, later.order)


def alerts_of(cluster, kind):
    """The details of a test cluster's alerts of one kind."""
    found = (member._running().alerts.collect().listed for member in cluster.participants.values())
    return [alert.detail for listed in found for alert in listed if alert.kind == kind]
