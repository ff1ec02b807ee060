"""A shop that books deposits from a stream, pays a fee for each, and emits receipts."""

import json
from dataclasses import dataclass

from cleancut import Agent, Context, handler, value
from cleancut.streams import Batch


@dataclass
class Deposit:
    number: int


@dataclass
class Booked:
    pass


PAID: list[int] = []


async def pay(number: int) -> None:
    PAID.append(number)


class Account(Agent, kind="account"):
    numbers = value(list[int], default=[])

    @handler
    async def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
        await ctx.step(pay, deposit.number, idempotent=True)
        self.numbers.append(deposit.number)
        ctx.emit("receipts", deposit.number)

    @handler
    async def on_batch(self, ctx: Context, batch: Batch[Deposit]) -> None:
        for deposit in batch:
            await self.on_deposit(ctx, deposit)

    @handler(read_only=True)
    def on_booked(self, ctx: Context, _: Booked) -> list[int]:
        return self.numbers


def route(record):
    return f"account/{(record.key or b'ann').decode()}", Deposit(json.loads(record.value))


def splits_of(*participants):
    return [split for participant in participants for split in participant._running().sources.status()]
