"""A chat whose tool pays and then books that. Its user stops it while the bank's answer is on its way."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

import cleancut
from cleancut import Agent, CallCancelled, Context, Participant, current, handler, once, value
from tests.frameworks.programs.nested_programs import made
from tests.frameworks.rig import act
from tests.stores import crashes

ANN = "desk/ann"
PAID = asyncio.Event()
STOPPED = asyncio.Event()
BOOKS_ARE_OPEN = asyncio.Event()


@dataclass
class Add:
    refunds: int


async def book() -> None:
    await BOOKS_ARE_OPEN.wait()
    await act("book")


class Books(Agent, kind="books"):
    refunds = value(int, default=0)

    @handler
    async def on_add(self, ctx: Context, add: Add) -> int:
        if add.refunds:
            await ctx.step(book, repeatable=True)
        self.refunds += add.refunds
        return self.refunds


@once
async def pay() -> None:
    await act("pay")
    PAID.set()
    await STOPPED.wait()


async def refund() -> str:
    """Pay, and book that."""
    await pay()
    await current().call("books/main", Add(1))
    return "refunded"


def host_of(folder, framework, cut_off, durability):
    desk = getattr(cleancut, framework).kind("desk", made(framework, [refund]), cut_off=cut_off)
    return Participant(hosts=[desk, Books], folder=folder, durability=durability)


async def stop_refund(folder, framework, cut_off, durability, last_epoch):
    """`last_epoch` says how far a rollback goes back: to "paying", or to "stopped"."""
    BOOKS_ARE_OPEN.set()
    async with host_of(folder, framework, cut_off, durability) as host:
        await crashes.cleancut(folder, "policy", "set", "--kind", "manual", "--pause", "0")
        call = asyncio.create_task(host.call(ANN, "DO refund()", timeout=None))
        await PAID.wait()
        if last_epoch == "paying":
            await crashes.publish(folder)
        await host.cancel(ANN)
        if last_epoch == "stopped":
            await crashes.publish(folder)
        STOPPED.set()
        with suppress(CallCancelled):
            await call
        await act("end")


async def continue_chat(folder, framework, cut_off, durability, are_books_slow):
    """Ask again if a step is in doubt. Return the booked refunds, and whether one is."""
    STOPPED.set()
    if not are_books_slow:
        BOOKS_ARE_OPEN.set()
    async with host_of(folder, framework, cut_off, durability) as host:
        await host.call(ANN, "thanks")
        BOOKS_ARE_OPEN.set()
        is_in_doubt = bool((await crashes.cleancut(folder, "steps", "list", "--in-doubt"))["effects"])
        if is_in_doubt:
            await host.call(ANN, "DO refund()")
        return await host.call("books/main", Add(0)), is_in_doubt
