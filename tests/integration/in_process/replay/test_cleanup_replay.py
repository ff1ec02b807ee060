"""Cleanups whose replay is unlike their first run. ``e2e/turns/test_cleanup_restarts.py`` has the common ones."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from cleancut import Agent, BlockingContext, Context, DeadLetter, Say, handler, value
from cleancut.testing import Cluster
from participant.runtime.execution.calls import call_requests, calls
from protocol.calls import CallNote

BOOK = []


async def book(effect: str) -> None:
    BOOK.append(effect)


class Bank(Agent, kind="bank"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        if say.text == "refund":
            await ctx.ask("Refund it?")
        await ctx.step(book, say.text)


async def only_question(cluster):
    await cluster.idle()
    (question,) = cluster.questions()
    return question.token


@pytest.fixture(params=["log", "epoch"])
def restarted(request, tmp_path):
    """Cancels an order, and restarts it twice while the bank asks. Then it approves, and yields the cluster."""
    BOOK.clear()

    @asynccontextmanager
    async def run(order, *, answer_first=False):
        async with Cluster([order("a"), Bank("a")], local=str(tmp_path), durability="turn") as cluster:
            await cluster.send("order/a", Say("buy"))
            if answer_first:
                await cluster.answer(await only_question(cluster), True)
            await cluster.idle()
            await cluster.cancel("order/a")
            question = await only_question(cluster)
            for _ in range(2):
                epoch = await cluster.epoch() if request.param == "epoch" else None
                await cluster.crash("p1")
                await (cluster.resume() if epoch is None else cluster.restore(epoch))
                assert await only_question(cluster) == question
            await cluster.answer(question, True)
            await cluster.idle()
            yield cluster

    return run


@pytest.mark.parametrize("wait", ["question", "sleep", "event"])
@pytest.mark.parametrize("commits_before", [False, True])
async def test_effects_before_a_commit_in_the_cleanup_are_not_repeated(restarted, commits_before, wait):
    """A cancelled order restocks, commits, and is restarted during its refund.

    Whichever wait the cancellation has interrupted, the cleanup must continue behind that commit.
    """

    class Order(Agent, kind="order"):
        status = value(str, default="")

        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            await ctx.call("bank/a", Say("charge"))
            if commits_before:
                await ctx.commit()
            try:
                await {
                    "question": lambda: ctx.ask("Ship it?"),
                    "sleep": lambda: ctx.sleep(3600),
                    "event": lambda: asyncio.gather(ctx.ask("Ship it?"), asyncio.Event().wait()),
                }[wait]()
            finally:
                if ctx.cancelled:
                    await ctx.step(book, "restock")
                    self.status = "refunding"
                    await ctx.commit()
                    await ctx.call("bank/a", Say("refund"), timeout=None)
                    await ctx.step(book, "mail")

    async with restarted(Order):
        assert BOOK == ["charge", "restock", "refund", "mail"]


async def test_a_cleanup_that_a_restart_cannot_reach_is_a_dead_letter_until_it_is_fixed(restarted):
    """The cleanup commits and is restarted.

    The handler then begins at the top, and is cancelled at a question outside its `try`. The refund must not be lost:
    the dead letter names the fix, and a retry with that fix completes it.
    """
    is_fixed = False

    async def refund(ctx):
        await ctx.call("bank/a", Say("refund"), timeout=None)
        await ctx.step(book, "mail")

    class Order(Agent, kind="order"):
        failure = DeadLetter()

        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            if is_fixed and ctx.cancelled:
                await refund(ctx)
                return
            await ctx.ask("Buy it?")
            try:
                await ctx.ask("Ship it?")
            finally:
                if ctx.cancelled:
                    await ctx.commit()
                    await refund(ctx)

    async with restarted(Order, answer_first=True) as cluster:
        (letter,) = cluster.dead_letters
        assert "`if ctx.cancelled:`" in letter.reason
        is_fixed = True
        await cluster.retry_dead_letters()
        await cluster.idle()
        assert BOOK == ["refund", "mail"]


@pytest.mark.parametrize("commits", [False, True])
async def test_a_blocking_handler_continues_its_cleanup(restarted, commits):
    class Order(Agent, kind="order"):
        @handler(blocking=True)
        def on_say(self, ctx: BlockingContext, say: Say) -> None:
            ctx.step(book, "charge")
            try:
                ctx.ask("Ship it?")
            finally:
                if ctx.cancelled:
                    if commits:
                        ctx.commit()
                    ctx.call("bank/a", Say("refund"), timeout=None)
                    ctx.step(book, "mail")

    async with restarted(Order):
        assert BOOK == ["charge", "refund", "mail"]


async def test_an_earlier_task_that_the_cleanup_awaits_keeps_its_call(restarted):
    class Order(Agent, kind="order"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            is_over = asyncio.Event()

            async def return_deposit():
                await is_over.wait()
                await ctx.call("bank/a", Say("refund"), timeout=None)
                await ctx.step(book, "mail")

            task = asyncio.create_task(return_deposit())
            try:
                await ctx.ask("Ship it?")
            finally:
                is_over.set()
                await task

    async with restarted(Order):
        assert BOOK == ["refund", "mail"]


async def test_a_call_that_was_never_sent_does_not_take_the_record_of_the_refund(restarted):
    class Order(Agent, kind="order"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            charge = ctx.call("bank/a", Say("charge"))
            try:
                await ctx.ask("Ship it?")
                await charge
            finally:
                charge.close()
                if ctx.cancelled:
                    await ctx.call("bank/a", Say("refund"), timeout=None)
                    await ctx.step(book, "mail")

    async with restarted(Order):
        assert BOOK == ["refund", "mail"]


async def test_a_refund_that_an_older_release_requested_is_not_cancelled(restarted, monkeypatch):
    monkeypatch.setattr(calls, "CLEANUP_SUFFIX", "")
    monkeypatch.setattr(
        call_requests, "CallNote", lambda *fields, **named: CallNote(*fields, **named | {"after_cancel": False})
    )

    class Order(Agent, kind="order"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            try:
                await ctx.ask("Ship it?")
            finally:
                if ctx.cancelled:
                    await ctx.call("bank/a", Say("refund"), timeout=None)

    async with restarted(Order):
        assert BOOK == ["refund"]
