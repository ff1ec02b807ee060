"""The program whose data is kept here: its agents, and the process that hosts some of them.

    python shop.py FOLDER p1|p2 epoch|turn

FOLDER is that of `cleancut keys init`; what participants keep on their own disks is in FOLDER/local, outputs in
FOLDER/receipts.jsonl and FOLDER/receipts.db, and the bank's own book, which knows nothing of the cluster, in FOLDER/bank.jsonl.
A release has stored its data with this program. Change it only as its owner would have to when upgrading.
"""

import asyncio
import collections
import enum
import json
import logging
import os
import signal
import sqlite3
import sys
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import msgspec

from cleancut import Agent, Context, DidNotHappen, Participant, Restoration, Stop, handler, keyed, message, value
from cleancut.sinks import FileSink, SqlSink

FOLDER = Path()


# --- state of many types ----------------------------------------------------------------------------------------------


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Size(enum.IntEnum):
    SMALL = 1
    LARGE = 2


@dataclass
class Crate:
    label: str
    weight: float
    parts: list[int] = field(default_factory=list)
    colour: Colour = Colour.RED


class Route(msgspec.Struct, frozen=True):
    stops: tuple[str, ...]
    length: int = 0


class Dog(msgspec.Struct, tag="dog"):
    name: str


class Cat(msgspec.Struct, tag="cat"):
    lives: int


FIELDS: dict[str, Any] = {
    "whole": -(2**63),
    "large": 2**64 - 1,
    "real": 0.1,
    "infinite": float("inf"),
    "text": "Grüße, 世界 \N{SNOWMAN} \x00 end",
    "flag": True,
    "raw": bytes(range(256)),
    "nothing": None,
    "numbers": [1, 2, 3],
    "nested": {"a": [1, {"b": None}], "c": {"d": [True, 1.5, "x"]}},
    "pair": (7, "seven"),
    "names": {"x", "y"},
    "frozen": frozenset({3, 1, 2}),
    "moment": datetime(2024, 2, 29, 12, 30, 15, 123456, tzinfo=UTC),
    "day": date(1999, 12, 31),
    "clock": time(23, 59, 58),
    "span": timedelta(days=2, seconds=3, microseconds=4),
    "uid": UUID("12345678-1234-5678-1234-567812345678"),
    "price": Decimal("12345.678900"),
    "colour": Colour.BLUE,
    "size": Size.LARGE,
    "crate": Crate("heavy", 12.5, [1, 2], Colour.BLUE),
    "route": Route(("a", "b"), 9),
    "pet": Cat(9),
}


@dataclass(frozen=True)
class Fill:
    number: int


@dataclass(frozen=True)
class Look:
    pass


@dataclass(frozen=True)
class Seen:
    agent: str
    good: bool


class Zoo(Agent, kind="zoo"):
    """One field of each type that can be declared."""

    whole = value(int, default=0)
    large = value(int, default=0)
    real = value(float, default=0.0)
    infinite = value(float, default=0.0)
    text = value(str, default="")
    flag = value(bool, default=False)
    raw = value(bytes, default=b"")
    nothing = value(int | None, default=0)
    numbers = value(list[int], default=[])
    nested = value(dict[str, Any], default={})
    pair = value(tuple[int, str], default=(0, ""))
    names = value(set[str], default=set())
    frozen = value(frozenset[int], default=frozenset())
    moment = value(datetime | None, default=None)
    day = value(date | None, default=None)
    clock = value(time | None, default=None)
    span = value(timedelta | None, default=None)
    uid = value(UUID | None, default=None)
    price = value(Decimal, default=Decimal(0))
    colour = value(Colour, default=Colour.RED)
    size = value(Size, default=Size.SMALL)
    crate = value(Crate | None, default=None)
    route = value(Route | None, default=None)
    pet = value(Dog | Cat | None, default=None)

    by_text = keyed(str, Crate)
    by_number = keyed(int, str)
    by_bytes = keyed(bytes, list[int])
    fills = value(list[int], default=[])
    differences = value(list[str], default=["never looked"])
    seen = keyed(str, bool)

    @handler
    def on_fill(self, ctx: Context, fill: Fill) -> None:
        for name, one in FIELDS.items():
            setattr(self, name, one)
        for number in range(20 * fill.number, 20 * fill.number + 20):
            self.by_text[f"k{number}"] = Crate(f"crate {number}", number / 4, [number])
            self.by_number[-number] = f"n{number}"
        self.by_number.pop(-20 * fill.number)
        self.by_bytes[bytes([0, 255, fill.number])] = [fill.number] * 3
        self.fills = [*self.fills, fill.number]

    @handler
    def on_look(self, ctx: Context, look: Look) -> None:
        """Whether everything is as it was set, with its type."""
        found = [
            name
            for name, one in FIELDS.items()
            if getattr(self, name) != one or type(getattr(self, name)) is not type(one)
        ]
        last = max(self.fills)
        if self.by_text[f"k{20 * last}"] != Crate(f"crate {20 * last}", 5.0 * last, [20 * last]):
            found.append("by_text")
        if len(self.by_number) != 19 * len(self.fills) or -20 * last in self.by_number:
            found.append("by_number")
        if self.by_bytes[bytes([0, 255, last])] != [last] * 3:
            found.append("by_bytes")
        self.differences = found

    @handler
    def on_seen(self, ctx: Context, seen: Seen) -> None:
        self.seen[seen.agent] = seen.good


class Pickled(Agent, kind="pickled", serializer="cloudpickle"):
    """State that only Python can describe."""

    point = value(complex)
    queue = value(collections.deque)
    ranges = keyed(str, range)

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.point = 0j
        self.queue = collections.deque()

    @handler
    def on_fill(self, ctx: Context, fill: Fill) -> None:
        self.point = 1 + 2j
        self.queue = collections.deque([1, "two"], maxlen=5)
        self.ranges["r"] = range(1, 10, 3)

    @handler
    def on_look(self, ctx: Context, look: Look) -> None:
        found = (self.point, list(self.queue), self.queue.maxlen, self.ranges["r"])
        ctx.send("zoo/main", Seen("pickled", found == (1 + 2j, [1, "two"], 5, range(1, 10, 3))))


class Own(Agent, kind="own"):
    """Has its own kind of state."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.lines: list[str] = []

    def capture(self) -> Any:
        return {"lines": self.lines}

    def restore(self, state: Any) -> None:
        self.lines = list(state["lines"])

    @handler
    def on_fill(self, ctx: Context, fill: Fill) -> None:
        self.lines.append(f"fill {fill.number}")
        ctx.send("own/absent", fill)  # waits for an agent that nobody hosts


# --- messages on their way --------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Throw:
    """From outside: so many balls."""

    balls: int


@message("ball", version=2)
class Ball(msgspec.Struct, frozen=True):
    """None may be lost, and none come twice."""

    number: int
    hops: int


@dataclass(frozen=True)
class Halt:
    halt: bool


class Relay(Agent, kind="relay"):
    """Throws balls to the other one, until it is told to keep them."""

    caught = keyed(int, int)
    halted = value(bool, default=False)
    passed = value(int, default=0)

    @handler
    def on_throw(self, ctx: Context, throw: Throw) -> None:
        for number in range(throw.balls):
            ctx.send(self._other, Ball(number, 1))

    @handler
    async def on_ball(self, ctx: Context, ball: Ball) -> None:
        if self.halted:
            self.caught[ball.number] = self.caught.get(ball.number, 0) + 1
            return
        await asyncio.sleep(0.003)
        self.passed += 1
        ctx.send(self._other, Ball(ball.number, ball.hops + 1))

    @handler
    def on_halt(self, ctx: Context, halt: Halt) -> None:
        self.halted = halt.halt

    @property
    def _other(self) -> str:
        return "relay/right" if self.id == "relay/left" else "relay/left"


# --- time -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class SetAlarm:
    name: str
    seconds: float


@dataclass(frozen=True)
class Ring:
    name: str


class Clock(Agent, kind="clock"):
    """Durable timers, and what a restore tells."""

    rings = keyed(str, int)
    started = value(int, default=0)
    restored = value(list[int], default=[])
    """Epoch of each restore; of one that went on from the log of turns: 1000 and the epoch."""

    async def on_start(self, ctx: Context) -> None:
        self.started += 1
        ctx.after(50 * 365 * 86400, Ring("in fifty years"))

    async def on_restored(self, ctx: Context, what: Restoration) -> None:
        self.restored = [*self.restored, what.epoch + (1000 if what.session else 0)]

    @handler
    def on_set(self, ctx: Context, alarm: SetAlarm) -> None:
        ctx.after(alarm.seconds, Ring(alarm.name))

    @handler
    def on_ring(self, ctx: Context, ring: Ring) -> None:
        self.rings[ring.name] = self.rings.get(ring.name, 0) + 1


# --- the world outside ------------------------------------------------------------------------------------------------


def book(what: str, token: str) -> int:
    """The bank writes down whatever it is asked for, also twice; returns the entry's number."""
    path = FOLDER / "bank.jsonl"
    with path.open("a") as file:
        file.write(json.dumps({"what": what, "token": token}) + "\n")
    return len(path.read_text().splitlines())


async def charge(order: str, cents: int, *, token: str) -> dict[str, Any]:
    return {"entry": book(order, token), "cents": cents}


async def find(token: str) -> dict[str, Any] | DidNotHappen:
    """Whether the bank was told."""
    path = FOLDER / "bank.jsonl"
    for number, line in enumerate(path.read_text().splitlines() if path.exists() else (), 1):
        if json.loads(line)["token"] == token:
            return {"entry": number, "cents": 0}
    return DidNotHappen()


async def wire(what: str, *, token: str) -> str:
    """Money that goes out; while the file `hang` is there, the bank does not answer."""
    book(what, token)
    while (FOLDER / "hang").exists():
        await asyncio.sleep(0.05)
    return "sent"


@dataclass(frozen=True)
class Order:
    id: str
    cents: int


@dataclass(frozen=True)
class Transfer:
    id: str


@dataclass(frozen=True)
class Wish:
    id: str


class Buyer(Agent, kind="buyer"):
    """Charges orders, each once, and tells two sinks."""

    receipts = keyed(str, dict[str, Any])
    times = keyed(str, int)

    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:
        self.receipts[order.id] = await ctx.step(charge, order.id, order.cents, resolve=find)
        self.times[order.id] = self.times.get(order.id, 0) + 1
        ctx.emit("receipts", {"order": order.id, "cents": order.cents})
        ctx.emit("table", {"order": order.id, "cents": order.cents})


class Treasurer(Agent, kind="treasurer"):
    """Its step has neither `resolve` nor `idempotent`: if it is cut off, a person has to say what became of it."""

    sent = keyed(str, str)

    @handler
    async def on_transfer(self, ctx: Context, transfer: Transfer) -> None:
        self.sent[transfer.id] = await ctx.step(wire, transfer.id)


def look_up(what: str) -> int:
    """A plain function; only reads."""
    return len(what)


class Boss(Agent, kind="boss"):
    """Asks a person, after a step that is done."""

    decided = keyed(str, bool)

    @handler
    async def on_wish(self, ctx: Context, wish: Wish) -> None:
        days = await ctx.step(look_up, wish.id, idempotent=True)
        self.decided[wish.id] = await ctx.ask({"may": wish.id, "days": days}, answer=bool)


@dataclass(frozen=True)
class Poison:
    pass


class Fragile(Agent, kind="fragile"):
    """Stops for good when a handler fails."""

    eaten = value(int, default=0)
    failure = Stop()

    @handler
    def on_poison(self, ctx: Context, poison: Poison) -> None:
        self.eaten += 1
        raise RuntimeError("it was poison")


AGENTS = {
    "p1": lambda: [Relay("left"), Zoo("main"), Buyer("main"), Clock("main")],
    "p2": lambda: [Relay("right"), Treasurer("main"), Boss("main"), Pickled("main"), Own("main"), Fragile("main")],
}


async def main(folder: Path, name: str, durability: str) -> None:
    """Host one participant's agents until SIGTERM."""
    global FOLDER
    FOLDER = folder
    cluster = json.loads((folder / "cleancut.json").read_text())
    receipts = FileSink("receipts", folder / "receipts.jsonl")
    table = SqlSink(
        "table",
        lambda: sqlite3.connect(folder / "receipts.db"),
        "INSERT INTO receipts (name, cents) VALUES (?, ?)",
        row=lambda output: (output["order"], output["cents"]),
        setup=["CREATE TABLE IF NOT EXISTS receipts (name TEXT, cents INTEGER)"],
    )
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    participant = Participant(
        *AGENTS[name](),
        id=name,
        cluster=cluster["cluster"],
        coordinators=cluster["coordinators"],
        store=os.path.join(folder, cluster["store"]),
        secret_file=str(folder / cluster["secret_file"]),
        local=str(folder / "local"),
        durability=durability,
        sinks=[receipts, table],
        messages=[Seen],
        allow_cloudpickle=True,
        strict=3,
    )
    async with participant:
        await participant.wait_member()
        print("member", flush=True)
        ends = [asyncio.ensure_future(stopped.wait()), asyncio.ensure_future(listen(participant))]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        for end in ends:
            end.cancel()


async def listen(participant: Participant) -> None:
    async for event in participant.events():
        logging.info("%s", event)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(relativeCreated)d %(name)s %(message)s")
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2], sys.argv[3]))
