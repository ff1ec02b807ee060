"""What a start says about the schedules of an ``on_start`` that has changed. It never runs that again."""

import os
from dataclasses import dataclass, field
from uuid import uuid4

import pytest

from cleancut import Agent, Context, every, handler, value
from cleancut.testing import Cluster

reached = []


@dataclass
class Ring:
    label: str = "ring"


@dataclass
class Fresh:
    id: str = field(default_factory=lambda: uuid4().hex)


class Bell(Agent, kind="bell"):
    saved = value(str, default="1h")

    @handler
    def on_ring(self, ctx: Context, ring: Ring | Fresh) -> None:
        pass


def world(text):
    reached.append(text)
    return text


def keyed(rule="0 9 * * *", zone="UTC", label="ring", key="bell", on=True, other=0):
    class New(Bell, kind="bell"):
        def on_start(self, ctx: Context) -> None:
            world(other)
            ring = Ring(label)
            if on:
                ctx.every(rule, ring, zone=zone, key=key)

    return New


def hidden(rule):
    class New(Bell, kind="bell"):
        def on_start(self, ctx: Context) -> None:
            ctx.every(world(rule), Ring(), key="bell")

    return New


class FromVariable(Bell, kind="bell"):
    def on_start(self, ctx: Context) -> None:
        self.plan(ctx)

    def plan(self, ctx: Context) -> None:
        ctx.every(os.environ.get("BELL", "1h"), Ring(), key="bell")


class Unsteady(Bell, kind="bell"):
    def on_start(self, ctx: Context) -> None:
        ctx.every("1h", Fresh(), key="fresh")
        ctx.every(self.saved, Ring(), key="bell")
        self.saved = "2h"


class Ended(keyed(), kind="bell"):
    def on_restored(self, ctx: Context, what: object) -> None:
        ctx.cancel_timer("bell")


class Declared(Bell, kind="bell"):
    bell = every("1h", Ring())


@pytest.mark.parametrize(
    ("old", "new", "told"),
    [
        (keyed(), keyed(), ""),
        (keyed(), keyed(other=1), ""),
        (keyed(key=None), keyed(key=None, other=1), ""),
        (hidden("1h"), hidden("1h"), ""),
        (Unsteady, Unsteady, ""),
        (keyed(), Ended, ""),
        (keyed(), Declared, ""),
        (keyed(), keyed("0 10 * * *"), "as '0 9 * * * UTC'; on_start would now set '0 10 * * * UTC'"),
        (keyed(), keyed(zone="Europe/Berlin"), "would now set '0 9 * * * Europe/Berlin'"),
        (keyed(), keyed(label="new"), "would now set another message"),
        (keyed(key=None), keyed("2h", key=None), "would now set '7200s'"),
        (keyed(), keyed(on=False), "ctx.cancel_timer('bell')"),
        (keyed(), Bell, "ctx.cancel_timer('bell')"),
        (Bell, keyed(), "lacks the schedule 'bell'"),
        (hidden("1h"), hidden("2h"), "on_start has changed since"),
        (FromVariable, FromVariable, "would now set '10800s'"),
    ],
)
async def test_a_start_tells_what_on_start_would_set_otherwise(old, new, told, caplog, monkeypatch):
    async with Cluster(old("a")) as cluster:
        await cluster.idle()
        reached.clear()
        monkeypatch.setenv("BELL", "3h")
        for _ in range(2):
            epoch = await cluster.epoch()
            await cluster.crash("p1")
            cluster._crashed["p1"], cluster._kinds = (new("a"),), {"bell": new}
            await cluster.restore(epoch)
            await cluster.idle()
    said = [each.getMessage() for each in caplog.records if "schedule" in each.getMessage()]
    assert [told in each for each in said] == ([True] if told else []), said
    assert not reached
