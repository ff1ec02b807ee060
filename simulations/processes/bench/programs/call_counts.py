"""Prints, as JSON, the modules that a start loads and the function calls that each operation takes."""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import contextmanager
from dataclasses import is_dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Final

import msgspec

from participant import Agent, Context, Participant, handler, keyed

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import FrameType

_PACKAGES: Final = ("participant.", "protocol.", "coordinator.")
_REPEATS: Final = 50


class Parcel(msgspec.Struct, frozen=True):
    """Asks a shelf to store a number."""

    number: int


class Work(msgspec.Struct, frozen=True):
    """Asks a clerk to take steps, and to call the shelf."""

    steps: int = 0
    calls: int = 0


class Shelf(Agent, kind="shelf", history=False):
    """Handles plain messages."""

    parcels = keyed(int, int)

    @handler
    async def on_parcel(self, ctx: Context, parcel: Parcel) -> None:
        """Change one key."""
        self.parcels[parcel.number] = parcel.number


class Clerk(Agent, kind="clerk"):
    """Has a handler that awaits."""

    @handler
    async def on_work(self, ctx: Context, work: Work) -> None:
        """Take the steps, and then make the calls."""
        for number in range(work.steps):
            await ctx.step(echo, number)
        for number in range(work.calls):
            await ctx.call("shelf/one", Parcel(number))


async def echo(number: int) -> int:
    """A step without a cost of its own."""
    return number


@contextmanager
def traced_calls() -> Iterator[list[str]]:
    """Collect the names of the functions of Cleancut and of this program that this thread calls."""
    names: list[str] = []

    def trace(frame: FrameType, event: str, _argument: object) -> None:
        if event == "call" and frame.f_globals.get("__name__", "").startswith((*_PACKAGES, __name__)):
            names.append(frame.f_code.co_qualname)

    sys.setprofile(trace)
    try:
        yield names
    finally:
        sys.setprofile(None)


def shortest_round(names: list[str], function: str) -> list[str]:
    """Return the fewest calls between two calls of a function. Longer rounds include other work, such as heartbeats."""
    starts = [index for index, name in enumerate(names) if name == function]
    return min((names[start:end] for start, end in pairwise(starts)), key=len)


def _loaded() -> dict[str, int]:
    modules = [module for name, module in sys.modules.items() if name.startswith(_PACKAGES)]
    classes = {member for module in modules for member in vars(module).values() if isinstance(member, type)}
    return {"modules": len(modules), "dataclasses": sum(map(is_dataclass, classes))}


async def main() -> None:
    """Count in two folders under the working directory."""
    calls = {}
    async with Participant(Shelf("one"), Clerk("one"), folder="logged") as team:
        await team.wait_idle()
        loaded = _loaded()
        for case, messages, function in (
            ("a call from outside", [Work()] * _REPEATS, "Clerk.on_work"),
            ("a call from outside with one step", [Work(steps=1)] * _REPEATS, "echo"),
            ("a further step", [Work(steps=_REPEATS)], "echo"),
            ("a call between agents", [Work(calls=_REPEATS)], "Shelf.on_parcel"),
        ):
            with traced_calls() as names:
                for message in messages:
                    await team.call("clerk/one", message)
            calls[case] = len(shortest_round(names, function))
    async with Participant(Shelf("one"), folder="unlogged", durability="epoch") as team:
        await team.wait_idle()
        with traced_calls() as names:
            for number in range(_REPEATS):
                team.ingest_nowait("shelf/one", Parcel(number))
            await team.wait_idle()
        calls["accepting a plain message"] = len(shortest_round(names, "Participant.ingest_nowait"))
        calls["the turn of a plain message"] = len(shortest_round(names, "Shelf.on_parcel"))
    sys.stdout.write(json.dumps({"loaded": loaded, "calls": calls}) + "\n")


if __name__ == "__main__":
    asyncio.run(main())
