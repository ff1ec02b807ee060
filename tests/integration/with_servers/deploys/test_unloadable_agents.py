"""An agent that old code of the same state version cannot run waits alone, and resumes when its code joins."""

import asyncio
import shutil
from typing import Literal

import msgspec
import pytest

from participant import Agent, Context, handler, value, workspace
from tests.integration.with_servers.recovery.lost_hosts_rig import (
    Count,
    Order,
    StuckSink,
    open_shop,
    order,
    short_leases,
    take_epoch,
    vanish,
)
from tests.support.programs.generated_files import append
from tests.support.waiting import until

__all__ = ["short_leases"]  # Imported fixtures.

ANN = "tab/ann"
OldTag = msgspec.defstruct("Tag", [], frozen=True)
NewTag = msgspec.defstruct("Tag", [("color", str, "")], frozen=True)


class Tab(Agent, kind="tab"):
    orders = value(list[str], default=[])
    status = value(Literal["open"], default="open")
    tags = value(set[OldTag], default=set())
    secret = value(OldTag | None, default=None, redact=lambda tag: tag)

    def __init__(self, name, shop):
        super().__init__(name)

    @handler
    async def on_order(self, ctx: Context, order: Order) -> list[str]:
        self.orders.append(order.name)
        return [*self.orders, await self.feature(ctx, is_first=len(self.orders) == 1)]

    @handler(read_only=True)
    def on_count(self, ctx: Context, count: Count) -> int:
        return len(self.orders)

    async def feature(self, ctx, is_first):
        """Store something with the first order, and return it."""
        return "old"


class NewMember(Tab, kind="tab"):
    status = value(Literal["open", "new"], default="open")

    async def feature(self, ctx, is_first):
        if is_first:
            self.status = "new"
        return self.status


class InSet(Tab, kind="tab"):
    tags = value(set[NewTag], default=set())

    async def feature(self, ctx, is_first):
        if is_first:
            self.tags.add(NewTag("new"))
        return next(iter(self.tags)).color


class Redacted(Tab, kind="tab"):
    secret = value(NewTag | None, default=None, redact=lambda tag: tag)

    async def feature(self, ctx, is_first):
        if is_first:
            self.secret = NewTag("new")
        return self.secret.color


class Workspace(Tab, kind="tab"):
    files = workspace("tabs/{name}")

    async def feature(self, ctx, is_first):
        if is_first:
            await ctx.step(append, self.files / "note", "new")
        return (self.files / "note").read_text().strip()


class Captured(Tab, kind="tab"):
    note = ""

    def capture(self):
        return self.note

    def restore(self, state):
        self.note = state

    async def feature(self, ctx, is_first):
        if is_first:
            self.note = "new"
        return self.note


class Mailing(Tab, kind="tab"):
    async def feature(self, ctx, is_first):
        ctx.emit("mails", self.orders[-1])
        return "new"


@pytest.fixture
async def shop(tmp_path, log_url, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with open_shop(tmp_path, log_url) as opened:
        yield opened


def waiting(*workers):
    alerts = (alert for worker in workers for alert in worker._driver.alerts.collect().listed)
    return [alert.agent for alert in alerts if alert.kind == "missing-code"]


async def is_ready(worker):
    return not await worker._driver.admission.unready()


def has_ann(worker):
    return ANN in worker._driver.machine.router.shards


@pytest.mark.thorough(but=["Workspace", "Mailing"])
@pytest.mark.parametrize("release", [NewMember, InSet, Redacted, Workspace, Captured, Mailing])
async def test_only_that_agent_waits_through_failovers_and_it_resumes_with_its_code(shop, release):
    original = await shop.start("original", guest=Tab, sinks=[])
    await original.leave()
    canary = await shop.start("canary", guest=release, sinks=[StuckSink("mails")])
    await order(canary, ANN, "tea")
    await vanish(canary)
    shutil.rmtree("tabs", ignore_errors=True)

    first = await shop.start("first", guest=Tab, sinks=[])
    await until(lambda: has_ann(first))
    await until(lambda: is_ready(first), "readiness after the rollback")
    await first.ingest(ANN, Order("jam"))
    assert await until(lambda: waiting(first)) == [ANN]
    assert await order(first, "tab/bob", "milk") == ("milk", "old")
    await take_epoch(shop)
    await vanish(first)
    second = await shop.start("second", guest=Tab, sinks=[])
    assert await until(lambda: waiting(second)) == [ANN]

    new = await shop.start("new", guest=release)
    assert await order(new, ANN, "egg") == ("tea", "jam", "egg", "new")
    assert new.incarnation == 1
    if release is Mailing:
        await until(lambda: list(shop.mails["new"].values) == ["tea", "jam", "egg"])


async def test_shards_settle_among_old_workers_and_a_read_finds_the_new_one(shop):
    canary = await shop.start("canary", guest=NewMember)
    await order(canary, ANN, "tea")
    await canary.leave()
    olds = [await shop.start(name, guest=Tab) for name in ("first", "second")]
    await olds[0].ingest(ANN, Order("jam"))

    def at_rest():
        drivers = [old._driver for old in olds]
        return waiting(*olds) and not any(driver.release._surplus(driver.machine.router.shards) for driver in drivers)

    await until(at_rest)
    read = asyncio.ensure_future(olds[0].call(ANN, Count()))
    new = await shop.start("new", guest=NewMember)
    assert await read in {1, 2}
    assert has_ann(new)


async def test_a_forward_deploy_that_loads_none_of_a_kind_is_stopped(shop):
    good = await shop.start("good", guest=NewMember)
    tabs = [f"tab/{number}" for number in range(8)]
    for tab in tabs:
        await order(good, tab, tab)
    bad = await shop.start("bad", guest=Tab)
    await until(lambda: bad._driver.arrival._failure)
    assert "cannot load the agents of the kind tab" in (await bad._driver.admission.unready())[0]
    for tab in tabs:
        assert (await order(good, tab, f"{tab}-again"))[-1] == "new"
