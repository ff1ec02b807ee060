"""A shop whose code is changed by the words in CODE. As a script it leaves work open:
``HOW FOLDER [SETTING=VALUE]...``.
"""

import asyncio
import os
import signal
import socket
import sys
from dataclasses import dataclass
from pathlib import Path

from cleancut import Agent, Context, Participant, handler, migration, value
from cleancut.sinks import MemorySink
from participant.events import EpochCommitted

CODE = set(os.environ.get("CODE", "").split(","))
WORLD = Path(os.environ["WORLD"])
print("the shop is imported")
if "lacks-a-module" in CODE:
    __import__("no_such_library")


@dataclass
class Pay:
    euros: int


@dataclass
class Order:
    name: str


@dataclass
class Remind:
    if "message-field" in CODE:
        words: str = ""
    elif "message-type" in CODE:
        text: int
    else:
        text: str


def did(what: str) -> None:
    with WORLD.open("a") as file:
        file.write(f"{what}\n")


def charge(order: Order, cents: int) -> None:
    did(f"charge {order.name}")


def bill(order: Order, cents: int) -> None:
    did(f"bill {order.name}")


async def ship(name: str) -> None:
    did(f"ship {name}")
    await asyncio.Event().wait()


def _from_euros(state):
    if "connects" in CODE:
        socket.create_connection(("127.0.0.1", int(os.environ["PORT"])))
    assert "odd" not in CODE or state["euros"] != 77
    return {"cents": 100 * state["euro" if "raises" in CODE else "euros"]}


async def _with_a_step(state, ctx):
    await ctx.step(bill, Order("migration"), 0)
    return _from_euros(state)


class Account(
    Agent,
    kind="wallet" if "kind" in CODE else "account",
    state_version=2 if "v2" in CODE else 1,
    renamed_from=("account",) if "renamed-from" in CODE else (),
):
    if CODE & {"v2", "field"}:
        cents = value(int, default=0)
    else:
        euros = value(int, default=0)
    if "v2" in CODE and "no-migration" not in CODE:
        _migrate = staticmethod(migration(1)(_with_a_step if "awaits" in CODE else _from_euros))

    @handler
    def on_pay(self, ctx: Context, pay: Pay) -> None:
        self.euros += pay.euros
        ctx.emit("receipts", pay)


class Desk(Agent, kind="desk"):
    if "hourly" in CODE:

        def on_start(self, ctx: Context) -> None:
            ctx.every("1h", Remind("again"), key="reminder")

    elif "daily" in CODE:

        def on_start(self, ctx: Context) -> None:
            ctx.every("24h", Remind("again"), key="reminder")

    async def on_restored(self, ctx: Context, what) -> None:
        assert "restoring-fails" not in CODE

    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:
        if order.name == "later":
            ctx.after("1h", Remind("soon"))
            return
        if order.name == "for c":
            ctx.send("desk/c", Order("gift"))
            return
        assert "turn-fails" not in CODE
        if "patched" in CODE and ctx.patched("billing"):
            await ctx.step(bill, order, 1)
        elif "no-step" not in CODE:
            await ctx.step(bill if "step" in CODE else charge, order, 5 if "arguments" in CODE else 1)
        if "returns" in CODE:
            await ctx.sleep(0.01)
            return
        if order.name == "gift":
            return
        if order.name == "book":
            await ctx.ask("is that right?", answer=bool)
        await ctx.step(ship, "by air" if "last-step" in CODE else order.name, idempotent=True, diverged="refuse")

    if "no-handler" not in CODE:

        @handler
        def on_remind(self, ctx: Context, remind: Remind) -> None:
            did("remind")


agents = [Desk] if "no-accounts" in CODE else [Desk, Account]


async def main(how: str, folder: str, **settings: str) -> None:
    desks = map(Desk, "abc" if how == "undone" else "ab")
    sinks = [MemorySink("receipts")]
    async with Participant(*desks, hosts=[Account], folder=folder, sinks=sinks, **settings) as shop:
        if how == "undone":
            # The next epoch is far off, so the kill undoes all turns.
            async for event in shop.events():
                if isinstance(event, EpochCommitted):
                    break
            await shop.ingest("desk/a", Order("gift"))
            await shop.ingest("desk/a", Order("for c"))
            while not (WORLD.exists() and WORLD.read_text().count("gift") == 2):  # noqa: ASYNC110, ASYNC240
                await asyncio.sleep(0.01)
        else:
            for name, euros in (("a", 7), ("b", 7), ("c", 7), ("a", 70)):
                await shop.call(f"account/{name}", Pay(euros))
            await shop.call("desk/a", Order("later"))
        for desk, message in (("a", Order("book")), ("a", Remind("now")), ("b", Order("lamp"))):
            await shop.ingest(f"desk/{desk}", message)
        while sum(effect.kind == "question" or effect.name == "ship" for effect in await shop.effects()) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        print("open", flush=True)
        if how in {"killed", "undone"}:
            os.kill(os.getpid(), signal.SIGKILL)
        while how == "runs":
            await shop.call("account/b", Pay(1))
            await asyncio.sleep(0.05)
        await shop.leave(timeout=3, drain=False)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:3], **dict(argument.split("=", 1) for argument in sys.argv[3:])))
