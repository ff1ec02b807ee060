"""A rejection drops a turn's messages, but not its side effects. A lost compensation stops the agent."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

import pytest

from cleancut import Agent, Context, Rejected, StepFailed, WorkflowContext, handler, value, workflow
from cleancut.sinks import MemorySink
from cleancut.testing import Cluster
from tests.support.accounts import alerts_of

HALL = "hall/main"
ANN = "guest/ann"
CHECK = "[check: dropped-compensation]"


@dataclass
class Book:
    pass


@dataclass
class Release:
    pass


class Hall(Agent, kind="hall"):
    free = value(int, default=1)

    @handler
    def on_book(self, ctx: Context, _: Book) -> None:
        self.free -= 1

    @handler
    def on_release(self, ctx: Context, _: Release) -> None:
        self.free += 1


@workflow
async def give_back(ctx: WorkflowContext) -> None:
    await ctx.call(HALL, Release())


async def decline() -> None:
    raise StepFailed("the card is declined")


def cluster_for(book, folder):
    """A cluster whose guest runs `book`, and then rejects its message."""

    class Guest(Agent, kind="guest"):
        seats = value(int, default=0)

        @handler
        async def on_book(self, ctx: Context, _: Book) -> None:
            self.seats += 1
            await book(ctx)
            raise Rejected("no seat")

        @handler
        def on_release(self, ctx: Context, release: Release) -> None:
            ctx.send(HALL, release)

    hosts = [Guest, Hall, give_back]
    return Cluster(hosts=hosts, local=folder, durability="turn", sinks=[MemorySink("releases")])


@pytest.mark.parametrize(
    "release",
    [
        pytest.param(lambda ctx: ctx.send(HALL, Release()), id="send"),
        pytest.param(lambda ctx: ctx.after(0, Release()), id="timer"),
        pytest.param(lambda ctx: ctx.emit("releases", Release()), id="output"),
        pytest.param(lambda ctx: ctx.start(give_back, "ann"), id="workflow"),
    ],
)
async def test_the_agent_stops_and_corrected_code_gives_the_seat_back(release, tmp_path):
    """The turn must stay open with its reservation, so that the remedy in the error completes the books."""
    is_corrected = False

    async def book(ctx):
        await ctx.call(HALL, Book())
        try:
            await ctx.step(decline)
        except StepFailed:
            if is_corrected:
                await ctx.call(HALL, Release())
            else:
                release(ctx)

    async with cluster_for(book, tmp_path) as cluster:
        await cluster.send(ANN, Book())
        await cluster.advance("1s")
        (alert,) = alerts_of(cluster, "stopped")
        assert CHECK in alert

        is_corrected = True
        await cluster.crash("p1")
        await cluster.resume()
        await cluster.resume_agent(ANN)
        await cluster.advance("1s")
        assert cluster[HALL].free == 1
        assert cluster[ANN].seats == 0


async def send_without_a_side_effect(ctx):
    await ctx.step(asyncio.sleep, 0, repeatable=True)
    ctx.send(HALL, Release())


async def send_before_the_last_call(ctx):
    await ctx.call(HALL, Book())
    ctx.send(HALL, Release())
    await ctx.call(HALL, Release())


async def send_while_a_step_runs(ctx):
    await ctx.call(HALL, Book())
    await ctx.call(HALL, Release())
    payment = asyncio.create_task(ctx.step(decline))
    ctx.send(HALL, Release())
    await asyncio.gather(payment, return_exceptions=True)


async def cancel_a_timer(ctx):
    await ctx.call(HALL, Book())
    await ctx.call(HALL, Release())
    ctx.cancel_timer("reminder")


async def commit_the_send(ctx):
    if not ctx.committed:
        await ctx.call(HALL, Book())
        ctx.send(HALL, Release())
        await ctx.commit()


@pytest.mark.parametrize(
    "book",
    [send_without_a_side_effect, cancel_a_timer, commit_the_send],
)
async def test_a_correct_rejection_passes(book, tmp_path):
    async with cluster_for(book, tmp_path) as cluster:
        await cluster.call(HALL, Release())
        with pytest.raises(Rejected, match="no seat"):
            await cluster.call(ANN, Book())
        await cluster.advance("1s")
        assert cluster[HALL].free == 2


async def send_and_then_mail(ctx):
    await ctx.call(HALL, Book())
    ctx.send(HALL, Release())
    await ctx.step(asyncio.sleep, 0, idempotent=True)


async def emit_after_a_nested_call(ctx):
    async def reserve() -> None:
        await ctx.call(HALL, Book())

    await ctx.step(reserve, repeatable=True)
    ctx.emit("releases", Release())
    await ctx.sleep(0.1)


async def set_a_timer_in_the_cleanup(ctx):
    await ctx.call(HALL, Book())
    try:
        await ctx.sleep(10)
    finally:
        ctx.after(0, Release())


async def send_before_the_first_side_effect(ctx):
    await ctx.step(asyncio.sleep, 0, repeatable=True)
    with suppress(StepFailed):
        await ctx.step(decline)
    ctx.send(HALL, Release())
    await ctx.call(HALL, Book())


async def commit_in_the_cleanup(ctx):
    await ctx.call(HALL, Book())
    try:
        await ctx.sleep(10)
    finally:
        ctx.send(HALL, Release())
        await ctx.commit()


@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize(
    ("book", "stops"),
    [
        (send_and_then_mail, True),
        (send_before_the_last_call, True),
        (send_while_a_step_runs, True),
        (emit_after_a_nested_call, True),
        (set_a_timer_in_the_cleanup, True),
        (send_before_the_first_side_effect, False),
        (send_without_a_side_effect, False),
        (cancel_a_timer, False),
        (commit_in_the_cleanup, False),
    ],
)
async def test_the_check_covers_every_message_since_the_first_side_effect(book, stops, is_cancelled, tmp_path):
    async def book_and_wait(ctx):
        await book(ctx)
        await ctx.sleep(10)

    async with cluster_for(book_and_wait, tmp_path) as cluster:
        await cluster.send(ANN, Book())
        await cluster.advance(1)
        if is_cancelled:
            await cluster.cancel(ANN)
        await cluster.advance(30)
        assert [CHECK in alert for alert in alerts_of(cluster, "stopped")] == [True] * stops
        assert not cluster.dead_letters
