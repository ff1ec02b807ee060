"""A compensation in an ``except`` block ends with its turn. Its loss makes a dead letter, or stops its agent."""

import asyncio
import contextlib
from dataclasses import dataclass

import pytest

from cleancut import Agent, Backoff, Context, Rejected, Retry, StepFailed, WorkflowContext, handler, workflow
from cleancut.testing import Cluster

PATIENT = Retry(attempts=160, backoff=Backoff(first=1, maximum=600))


class Rental:
    body = None
    done: list[str]
    is_down = True


async def release(what: str, token: str) -> None:
    if Rental.is_down:
        raise ConnectionError("unreachable")
    Rental.done.append(what)


async def book_car(token: str) -> None:
    pass


async def book_flight(token: str) -> None:
    raise StepFailed("no seats")


def undo(ctx, what="car"):
    return ctx.step(release, what, idempotent=True, retry=PATIENT)


@dataclass
class Book:
    pass


@workflow
async def trip(ctx: WorkflowContext) -> None:
    await ctx.step(book_car, idempotent=True)
    await Rental.body(ctx)


class Agency(Agent, kind="agency"):
    @handler
    async def on_book(self, ctx: Context, book: Book) -> None:
        await ctx.step(book_car, idempotent=True)
        await Rental.body(ctx)


async def outcome(body, host, *, cancels):
    """Run a body through an outage of ten minutes. Return what was released, and why an operator is needed."""
    Rental.body, Rental.done, Rental.is_down = body, [], True
    async with Cluster(hosts=[trip, Agency], durability="turn") as cluster:
        if host == "workflow":
            await cluster.client.start(trip, "7")
        else:
            await cluster.send("agency/7", Book())
        await cluster.advance("2m")
        if cancels:
            await cluster.cancel("trip/7" if host == "workflow" else "agency/7")
        await cluster.advance("8m")
        Rental.is_down = False
        await cluster.advance("1h")
        return Rental.done, [*(letter.reason for letter in cluster.dead_letters), *cluster.stopped.values()]


async def undo_in_a_task(ctx):
    await undo(ctx)


def saga(compensate):
    async def body(ctx):
        try:
            await ctx.step(book_flight, idempotent=True)
        except StepFailed:
            await compensate(ctx)
            raise Rejected("no flight") from None

    return body


async def with_finally(ctx):
    try:
        await ctx.step(book_flight, idempotent=True)
    finally:
        await undo(ctx)


async def with_exit_stack(ctx):
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(undo, ctx)
        await ctx.step(book_flight, idempotent=True)


SAGAS = {
    "plain": saga(undo),
    "shielded": saga(lambda ctx: asyncio.shield(undo(ctx))),
    "shielded task": saga(lambda ctx: asyncio.shield(undo_in_a_task(ctx))),
    "gathered": saga(lambda ctx: asyncio.gather(undo(ctx))),
    "finally": with_finally,
    "exit stack": with_exit_stack,
}
both_hosts = pytest.mark.parametrize("host", ["workflow", "agent"])


async def reject_soon(ctx):
    await ctx.sleep("1m")
    raise Rejected("no hotel")


async def rejected_in_gather(ctx):
    await asyncio.gather(SAGAS["plain"](ctx), reject_soon(ctx))


async def rejected_in_task_group(ctx):
    async with asyncio.TaskGroup() as group:
        group.create_task(SAGAS["plain"](ctx))
        group.create_task(reject_soon(ctx))


REJECTED = [rejected_in_gather, rejected_in_task_group]


@both_hosts
@pytest.mark.parametrize("body", [*SAGAS.values(), *REJECTED])
async def test_its_loss_needs_an_operator(body, host):
    released, (reason,) = await outcome(body, host, cancels=body not in REJECTED)
    assert released == []
    assert all(word in reason for word in ("finished book_car", "release", "ctx.saga()"))


async def with_another_cleanup(ctx):
    try:
        await SAGAS["plain"](ctx)
    except asyncio.CancelledError:
        await undo(ctx, "room")
        raise


async def repeated_in_cleanup(ctx):
    try:
        await SAGAS["plain"](ctx)
    except asyncio.CancelledError:
        await undo(ctx)
        ctx.write_off()
        raise


@both_hosts
async def test_a_cleanup_that_repeats_it_takes_its_place(host):
    assert await outcome(repeated_in_cleanup, host, cancels=True) == (["car"], [])


@both_hosts
async def test_a_cleanup_with_other_arguments_does_not(host):
    released, (reason,) = await outcome(with_another_cleanup, host, cancels=True)
    assert released == ["room"]
    assert "finished book_car" in reason


async def behind_a_caught_error(ctx):
    with contextlib.suppress(StepFailed):
        await ctx.step(book_flight, idempotent=True)
    await undo(ctx)


@pytest.mark.parametrize("body", [undo_in_a_task, behind_a_caught_error])
async def test_any_other_step_ends_with_its_workflow(body):
    assert await outcome(body, "workflow", cancels=True) == ([], [])


async def test_a_timeout_still_gives_it_up():
    async def undo_for_a_minute(ctx):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(undo(ctx), 60)

    assert await outcome(saga(undo_for_a_minute), "workflow", cancels=False) == ([], [])


async def test_one_that_finishes_lets_its_workflow_end():
    assert await outcome(SAGAS["plain"], "workflow", cancels=False) == (["car"], [])


async def test_the_dead_letter_outlasts_a_crash_and_its_retry_compensates():
    Rental.body, Rental.done, Rental.is_down = SAGAS["plain"], [], True
    async with Cluster(hosts=[trip], durability="turn") as cluster:
        handle = await cluster.client.start(trip, "7")
        await cluster.advance("2m")
        await handle.cancel()
        await cluster.idle()
        await cluster.crash("p1")
        await cluster.resume()
        await cluster.advance("1h")
        assert await cluster.retry_dead_letters() == 1
        await cluster.advance("5m")
        Rental.is_down = False
        await cluster.advance("1h")
        assert (Rental.done, cluster.dead_letters) == (["car"], ())
