"""A folder-mode program with the failures that a new user typically meets."""

from dataclasses import dataclass
from decimal import Decimal

from cleancut import Agent, Context, DeadLetter, Stop, handler, rule, value


@dataclass
class Claim:
    cents: int


@dataclass
class Approval:
    amount: Decimal


async def transfer(account: str, cents: int) -> str:
    raise ConnectionError


class Payout(Agent, kind="payout"):
    @handler
    async def on_claim(self, ctx: Context, claim: Claim) -> None:
        await ctx.step(transfer, "DE1", claim.cents)


class Review(Agent, kind="review"):
    @handler
    async def on_claim(self, ctx: Context, claim: Claim) -> None:
        await ctx.ask("How much?", answer=Approval)


class Patient(Agent, kind="patient"):
    @handler
    def on_claim(self, ctx: Context, claim: Claim) -> int:
        return claim.cents // 0


class Careless(Patient, kind="careless"):
    failure = DeadLetter()


class Strict(Patient, kind="strict"):
    failure = Stop()


class Desk(Agent, kind="desk"):
    free = value(int, default=50)

    @handler
    def on_claim(self, ctx: Context, claim: Claim) -> None:
        self.free -= claim.cents
        for kind in ("payout", "review", "patient", "careless", "strict"):
            ctx.send(f"{kind}/o'neil", claim)


@rule(reads={Desk: ["free"]})
def not_overdrawn(cut):
    return cut.total("free") >= 0


KINDS = [Payout, Review, Patient, Careless, Strict]
