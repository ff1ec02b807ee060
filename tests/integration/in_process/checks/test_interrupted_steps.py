"""A step keeps running when its turn is undone. The next run must not silently lack its change."""

import asyncio
import contextlib

import pytest

from cleancut import Agent, Backoff, Retry, Say, handler, value
from cleancut.testing import Cluster
from tests.support.waiting import until

ROWS = 600
MIDDLE = 200


INTERRUPTIONS = ["rollback", "failure"]


class Bank:
    def __init__(self):
        self.payments = 0
        self.is_called = asyncio.Event()
        self.may_answer = asyncio.Event()

    async def pay(self):
        self.payments += 1
        self.is_called.set()
        await self.may_answer.wait()


class Desk(Agent, kind="desk"):
    failure = Retry(attempts=2, backoff=Backoff(first=0))
    rows = value(list[list[str]], default=[])

    def __init__(self, script=None):
        super().__init__("main")
        self.script = script
        self.bank = Bank()
        self._runs = 0
        self.must_fail = asyncio.Event()

    def on_start(self, ctx):
        self.rows = [[f"{number:060}"] for number in range(ROWS)]

    async def check_stock(self):
        await self.must_fail.wait()
        if self._runs == 1:
            raise ConnectionError

    @handler
    async def on_say(self, ctx, say: Say) -> None:
        self._runs += 1
        await asyncio.gather(self.script(self, ctx), ctx.step(self.check_stock, repeatable=True))


@contextlib.asynccontextmanager
async def interrupted(desk, interruption, folder):
    """Undo the turn while its payment is at the bank, and let the bank answer during the next run."""
    async with Cluster(desk, local=str(folder)) as cluster:
        await cluster.idle()
        await cluster.epoch()
        await cluster.send(desk.id, Say("go"))
        await desk.bank.is_called.wait()
        if interruption == "rollback":
            await cluster.restore()
        else:
            desk.must_fail.set()
        await until(lambda: desk._runs == 2 or cluster.dead_letters)
        desk.must_fail.set()
        desk.bank.may_answer.set()
        await cluster.advance(20)
        assert desk.bank.payments == 1
        yield cluster


async def change_and_pay(desk):
    desk.rows[MIDDLE].append("paid")
    await desk.bank.pay()


async def pay_and_change(desk):
    await desk.bank.pay()
    desk.rows[MIDDLE].append("paid")


async def read_pay_and_change(desk):
    row = desk.rows[MIDDLE]
    await desk.bank.pay()
    row.append("paid")


async def read_and_pay(desk):
    row = desk.rows[MIDDLE]
    await desk.bank.pay()
    return row[0] + desk.rows[0][0]


@pytest.mark.parametrize("interruption", INTERRUPTIONS)
@pytest.mark.parametrize("function", [change_and_pay, pay_and_change, read_pay_and_change])
async def test_a_change_by_the_step_fails_the_next_run(function, interruption, tmp_path):
    async def script(desk, ctx):
        await ctx.step(lambda: function(desk), name="pay")

    async with interrupted(Desk(script), interruption, tmp_path) as cluster:
        (letter,) = cluster.dead_letters
        assert "has changed self.rows" in letter.reason


@pytest.mark.parametrize("interruption", INTERRUPTIONS)
async def test_changes_by_the_handler_are_not_blamed_on_the_step(interruption, tmp_path):
    async def script(desk, ctx):
        row = desk.rows[MIDDLE]
        row.append("begun")
        try:
            await ctx.step(lambda: read_and_pay(desk), name="pay")
        finally:
            row.append("ended")

    async with interrupted(Desk(script), interruption, tmp_path) as cluster:
        assert cluster["desk/main"].rows[MIDDLE][1:] == ["begun", "ended"]


async def test_changes_by_a_blocking_handler_are_not_blamed_on_the_step(tmp_path):
    loop = asyncio.get_running_loop()

    class BlockingDesk(Desk, kind="desk"):
        @handler(blocking=True)
        def on_say(self, ctx, say: Say) -> None:
            self._runs += 1
            row = self.rows[MIDDLE]
            try:
                ctx.step(self.bank.pay)
            finally:
                asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result()  # the handler's task ends first
                row.append("ended")

    async with interrupted(BlockingDesk(), "rollback", tmp_path) as cluster:
        assert cluster["desk/main"].rows[MIDDLE][1:] == ["ended"]
