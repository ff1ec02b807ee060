"""A reservation expires after an hour. If a person approves later than that, the money is counted twice."""

from dataclasses import dataclass

from cleancut import Agent, Context, QuestionExpired, handler, value


@dataclass
class Pay:
    timeout: float | None = None


@dataclass
class Expire:
    pass


@dataclass
class Paid:
    pass


@dataclass
class Archive:
    pass


class Budget(Agent, kind="budget", sleeps_while_waiting=True):
    seen = value(list[str], default=[])

    @handler
    def on_pay(self, ctx: Context, pay: Pay) -> None:
        ctx.after("1h", Expire())
        ctx.send("reviewer/main", pay)

    @handler
    def on_expire(self, ctx: Context, expire: Expire) -> None:
        self.seen.append("expired")

    @handler
    def on_paid(self, ctx: Context, paid: Paid) -> None:
        self.seen.append("paid")
        ctx.after("30d", Archive())

    @handler
    async def on_archive(self, ctx: Context, archive: Archive) -> None:
        await ctx.sleep("2h")
        self.seen.append(await ctx.step(file_away))


class Reviewer(Agent, kind="reviewer", sleeps_while_waiting=True):
    gave_up = value(bool, default=False)

    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> None:
        try:
            await ctx.ask("May <this> be paid?", answer=bool, timeout=pay.timeout)
        except QuestionExpired:
            self.gave_up = True
        else:
            ctx.send("budget/main", Paid())


async def file_away() -> str:
    raise AssertionError("a simulation has called the world")


def paid_in_time(cut):
    return cut.state("budget/main")["seen"][:2] != ["expired", "paid"]


def never_filed(cut):
    return "filed" not in cut.state("budget/main")["seen"]


def never_given_up(cut):
    return not cut.state("reviewer/main")["gave_up"]


def answer(asked):
    return True


agents = [Budget, Reviewer]
stand_ins = {"file_away": "filed"}
