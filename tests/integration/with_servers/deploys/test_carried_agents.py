"""Everything that an agent has survives hosts that cannot decode it."""

import asyncio
import shutil

import pytest

from participant import Agent, Context, Stop, handler, keyed, migration, value, workspace
from participant.runtime.execution.sleep import waker
from tests.integration.with_servers.recovery.lost_hosts_rig import (
    Count,
    Guest,
    Order,
    StuckSink,
    open_shop,
    order,
    short_leases,
    take_epoch,
    vanish,
)
from tests.support.folders import read
from tests.support.programs.generated_files import append
from tests.support.waiting import until

__all__ = ["short_leases"]  # Imported fixtures.


class Diary(Agent, kind="diary"):
    failure = Stop()
    lines = keyed(str, int)

    def __init__(self, name, shop):
        super().__init__(name)

    @handler
    def on_order(self, ctx: Context, order: Order) -> list[str]:
        return ["old"]

    @handler(read_only=True)
    def on_count(self, ctx: Context, count: Count) -> int:
        return len(self.lines)


class NewDiary(Diary, kind="diary", state_version=2, undo=5):
    files = workspace("diaries/{name}")

    @staticmethod
    @migration(1)
    def _unchanged(state):
        return state

    @handler
    async def on_order(self, ctx: Context, order: Order) -> list[str]:
        if order.name == "poison":
            raise ValueError(order.name)
        await ctx.step(append, self.files / "orders", order.name)
        if order.asks:
            await ctx.ask(order.name, answer=str)
        self.lines[order.name] = 1
        return (self.files / "orders").read_text().split()


class RetypedGuest(Agent, kind="guest"):
    """Has the state version of `Guest`, but cannot decode its state."""

    sold = value(str, default="")

    def __init__(self, name, shop):
        super().__init__(name)


@pytest.fixture
def slow_waking(monkeypatch):
    """Reading a sleeping agent takes longer than a stand-in needs to leave."""
    in_thread = waker.in_thread

    async def delayed(*arguments):
        await asyncio.sleep(0.3)
        return await in_thread(*arguments)

    monkeypatch.setattr(waker, "in_thread", delayed)


@pytest.mark.thorough(but=["turn-Guest", "epoch-Diary"])
@pytest.mark.usefixtures("slow_waking")
@pytest.mark.parametrize("old_class", [Guest, Diary])
@pytest.mark.parametrize("durability", ["turn", "epoch"])
async def test_files_questions_and_undo_survive_two_failovers(tmp_path, log_url, monkeypatch, durability, old_class):
    monkeypatch.chdir(tmp_path)
    async with open_shop(tmp_path, log_url, durability) as shop:
        canary = await shop.start("canary", guest=NewDiary)
        await order(canary, "diary/ann", "tea")
        await take_epoch(shop)
        await order(canary, "diary/ann", "jam")
        await canary.ingest("diary/ann", Order("milk", asks=True), token="milk")
        await canary.ingest("diary/stopped", Order("poison"))
        await until(lambda: canary.questions() and canary.stopped)
        await vanish(canary)
        shutil.rmtree("diaries")

        first = await shop.start("first", guest=old_class)
        await shop.has_left("canary")
        await take_epoch(shop)
        await vanish(first)
        await shop.start("second", guest=old_class)
        await shop.has_left("first")
        await take_epoch(shop)

        new = await shop.start("new", guest=NewDiary)
        (question,) = await until(new.questions)
        await new.answer(question.token, "yes")
        assert await order(new, "diary/ann", "egg") == ("tea", "jam", "milk", "egg")
        await new.undo("diary/ann", before="jam")
        assert await new.call("diary/ann", Count()) == 1
        assert read(tmp_path / "diaries" / "ann") == {"orders": b"tea "}
        if durability == "turn":
            assert await until(lambda: list(new.stopped)) == ["diary/stopped"]
            assert new.incarnation == 1


async def test_a_sleeping_agent_moves_to_newer_code_when_it_is_read(tmp_path, log_url, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with open_shop(tmp_path, log_url) as shop:
        canary = await shop.start("canary", guest=NewDiary)
        diaries = [f"diary/{number}" for number in range(4)]
        for diary in diaries:
            await order(canary, diary, diary)
        await canary.leave()
        old = await shop.start("old", guest=Diary)
        assert await order(old, "diary/other", "other") == ("old",)
        assert await old._driver.admission.unready() == []

        new = await shop.start("new", guest=NewDiary)
        await until(lambda: new._driver.machine.router.shards)
        left_behind = [diary for diary in diaries if diary in old._driver.machine.router.shards]
        assert left_behind
        for diary in left_behind:
            assert await old.call(diary, Count()) == 1


@pytest.mark.parametrize("successor", ["other", "canary"], ids=["another-id", "same-id"])
async def test_a_declared_agent_and_its_outputs_need_neither_class_nor_sink(tmp_path, log_url, successor):
    async with open_shop(tmp_path, log_url) as shop:
        canary = await shop.start("canary", "main", sinks=[StuckSink("mails")])
        reply = await order(canary, "desk/main", "first")
        await order(canary, "guest/ann", "second")
        await vanish(canary)
        old = await shop.start(successor, takes=False, guest=Diary, sinks=[], new_kinds=["diary"])
        assert await order(old, "diary/ann", "meanwhile") == ("old",)
        await take_epoch(shop)

        new = await shop.start("new", "main")
        await until(lambda: sorted(shop.mails["new"].values) == ["first", "second"])
        assert await order(new, "desk/main", "first") == reply
        assert (await order(new, "desk/main", "third"))[0] == 98
        assert shop.book == ["first", "second", "third"]
        assert new.incarnation == 1


async def test_host_whose_class_rejects_the_log_moves_it_as_opaque_bytes(tmp_path, log_url):
    async with open_shop(tmp_path, log_url) as shop:
        lost = await shop.start("lost")
        assert (await order(lost, "guest/ann", "first"))[0] == -1
        await vanish(lost)
        retyped = await shop.start("retyped", guest=RetypedGuest, member=False)
        await shop.has_left("lost")
        await retyped.leave()
        fixed = await shop.start("fixed")
        assert (await order(fixed, "guest/ann", "second"))[0] == -2
        assert fixed.incarnation == 1
