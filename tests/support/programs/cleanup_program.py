"""A shop whose orders clean up after a cancellation in many ways. Each cleanup needs three approvals.

An order's name is ``WAIT.SHAPE.HOW``: what it waits for, how its cleanup code is structured, and whether it is
cancelled by agent or by task. Side effects are lines in the file that the variable BOOK names. A test calls `advance`
for each of `STAGES` (start, cancel, three approvals) and replaces the process in between. In the end, `booked` must
show exactly `EFFECTS` for every order.

``python -m tests.support.programs.cleanup_program kill|leave SETTINGS STAGE [QUESTION...]`` runs one stage and prints
the new question ids. It then kills itself or shuts down gracefully. Given only SETTINGS, it is a worker of
`tests.support.clusters.workers`.
"""

import asyncio
import itertools
import json
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

from cleancut import Agent, Backoff, Context, Participant, Retry, Say, current, handler
from tests.support.programs.worker_program import serve
from tests.support.waiting import until

WAITS = ("question", "call", "sleep", "nested", "tasks")
SHAPES = (
    "plain",
    "finally",
    "task",
    "group",
    "shield",
    "timeout",
    "step",
    "thread",
    "retry",
    "commit",
    "resume",
    "child",
    "callee",
)
ORDERS = [
    f"{wait}.{shape}.{how}"
    for (wait, shape), how in zip(itertools.product(WAITS, SHAPES), itertools.cycle(("agent", "task")))
]
APPROVERS = ("order", "bank", "vault")
STAGES = range(len(APPROVERS) + 2)
EFFECTS = ["charge", "restock", "refund", "mail"]


async def book(order: str, effect: str) -> None:
    with Path(os.environ["BOOK"]).open("a") as file:  # noqa: ASYNC230
        file.write(f"{order} {effect}\n")


def booked(path):
    effects = {order: [] for order in ORDERS}
    for line in path.read_text().splitlines():
        order, effect = line.split()
        effects[order].append(effect)
    return effects


class Vault(Agent, kind="vault"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.ask(f"vault {say.text}")
        await ctx.step(book, say.text, "refund")


class Bank(Agent, kind="bank"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        if say.text.startswith("ship"):
            await ctx.ask(say.text)
        else:
            await ctx.ask(f"bank {say.text}")
            await ctx.call(f"vault/{say.text}", say, timeout=None)


async def wait(order: str, kind: str) -> None:
    ctx = current()
    if kind == "question":
        await ctx.ask(f"ship {order}")
    elif kind == "call":
        await ctx.call(f"bank/{order}", Say(f"ship {order}"), timeout=None)
    elif kind == "sleep":
        await asyncio.gather(ctx.sleep(3600), wait(order, "question"))
    elif kind == "nested":
        await ctx.step(wait, order, "call", idempotent=True, timeout=None)
    else:
        async with asyncio.TaskGroup() as group:
            group.create_task(wait(order, "call"))
            group.create_task(ctx.sleep(3600))


async def refund(order: str) -> None:
    ctx = current()
    await ctx.step(book, order, "restock")
    await ctx.ask(f"order {order}")
    await ctx.sleep(0.01)
    await ctx.call(f"bank/{order}", Say(order), timeout=None)
    await ctx.step(book, order, "mail")


def refund_in_thread(ctx, order):
    ctx.step(book, order, "restock")
    ctx.ask(f"order {order}")
    ctx.call(f"bank/{order}", Say(order), timeout=None)
    ctx.step(book, order, "mail")


async def clean_up(ctx, order, shape):
    if shape == "task":
        await asyncio.create_task(refund(order))
    elif shape == "group":
        async with asyncio.TaskGroup() as group:
            group.create_task(refund(order))
            group.create_task(ctx.sleep(0.01))
    elif shape == "shield":
        await asyncio.shield(refund(order))
    elif shape == "timeout":
        await asyncio.wait_for(refund(order), 3600)
    elif shape == "step":
        await ctx.step(refund, order, idempotent=True, timeout=None)
    elif shape == "thread":
        await asyncio.to_thread(refund_in_thread, ctx.blocking, order)
    elif shape == "retry" and ctx.attempt == 1:
        await ctx.step(book, order, "restock")
        raise ConnectionError("the first attempt fails")
    elif shape in {"commit", "resume"}:
        await ctx.commit()
        await refund(order)
    else:
        await refund(order)


async def charge_and_refund(ctx, order, kind):
    try:
        await ctx.step(book, order, "charge")
        await wait(order, kind)
    finally:
        if ctx.cancelled:
            await refund(order)


class Order(Agent, kind="order"):
    failure = Retry(attempts=2, backoff=Backoff(first=0.01))

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        try:
            await self.process(ctx, say)
        finally:
            if ctx.cancelled:
                ctx.write_off()

    async def process(self, ctx: Context, say: Say) -> None:
        order = say.text
        kind, shape, _ = order.split(".")
        if shape == "callee" and not ctx.source.startswith("order/"):
            await ctx.call(f"order/for-{order}", say, timeout=None)
        elif shape == "resume" and ctx.committed:
            await refund(order)
        elif shape == "finally":
            await charge_and_refund(ctx, order, kind)
        elif shape == "child":
            await asyncio.create_task(charge_and_refund(ctx, order, kind))
        else:
            try:
                await ctx.step(book, order, "charge")
                await wait(order, kind)
            except asyncio.CancelledError:
                if ctx.cancelled:
                    await clean_up(ctx, order, shape)
                raise


async def questions_of(client, asker):
    """Wait until each order has one open question, which is this asker's. Return their ids."""
    expected = {f"{asker} {order}" for order in ORDERS}
    open_questions = {}

    async def are_open():
        open_questions.clear()
        open_questions.update((question.question, question.token) for question in await client.questions())
        return open_questions.keys() == expected

    with suppress(AssertionError):
        await until(are_open)
    assert open_questions.keys() == expected, sorted(open_questions.keys() ^ expected)
    return list(open_questions.values())


async def advance(client, stage, questions):
    """Take all orders through a stage, given the questions of the one before. Return the new questions."""
    if stage == 0:
        await asyncio.gather(*(client.ingest(f"order/{order}", Say(order), token=order) for order in ORDERS))
        return await questions_of(client, "ship")
    if stage == 1:
        await asyncio.gather(*(client.cancel(f"order/{order}", order) for order in ORDERS if order.endswith("agent")))
        await asyncio.gather(*(client.task(order).cancel() for order in ORDERS if order.endswith("task")))
    else:
        await asyncio.gather(*(client.answer(question, True) for question in questions))
    if stage <= len(APPROVERS):
        return await questions_of(client, APPROVERS[stage - 1])
    await asyncio.gather(*(client.task(order).wait(timeout=60) for order in ORDERS))
    return []


async def main(ending, settings, stage, *questions):
    async with Participant(hosts=[Order, Bank, Vault], folder="data", **json.loads(settings)) as shop:
        await shop.wait_member()
        await until(lambda: not shop.busy)  # the turns must replay while their questions are still open
        print(*await advance(shop.client, int(stage), questions), flush=True)
        if ending == "kill":
            os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    if sys.argv[1] in {"kill", "leave"}:
        asyncio.run(main(*sys.argv[1:]))
    else:
        asyncio.run(serve(Participant(hosts=[Order, Bank, Vault], **json.loads(sys.argv[1])), {}))
