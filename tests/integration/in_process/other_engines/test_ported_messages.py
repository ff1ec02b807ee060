"""Signals, queries, promises and shared state."""

import asyncio
import contextlib

import pytest

from cleancut import (
    Agent,
    Context,
    QuestionExpired,
    Rejected,
    handler,
    value,
    workflow,
)
from tests.integration.in_process.other_engines.rig import Finish, Item, act, effects


async def test_messages_arrive_in_order_once_and_also_before_the_start(rig):
    """features: signal/basic, signal/activities, signal/signal_with_start. DBOS: send_idempotency_key."""

    @workflow
    async def job(ctx):
        while isinstance(message := await ctx.receive(Item | Finish), Item):
            await ctx.step(act, message.text)

    await rig.host(job)
    await rig.send(Item("early"), to="job/1")
    await rig.wait()
    rig.run = await rig.team.start(job, "1")
    await rig.send(Item("a"), Item("a"), token="once")
    await rig.send(Item("a"), Finish())
    await rig.result()
    assert effects == ["early", "a", "a"]


async def test_topics_are_independent(rig):
    """DBOS: send_recv."""

    @workflow
    async def job(ctx):
        urgent = await ctx.receive(Item, where=lambda item: item.text == "urgent")
        return [urgent.text, (await ctx.receive(Item)).text]

    await rig.start(job)
    await rig.send(Item("other"), Item("urgent"))
    assert await rig.result() == ["urgent", "other"]


async def test_a_timeout_stays_one_although_the_message_comes_later(rig):
    """DBOS: recv_timeout."""

    @workflow
    async def job(ctx):
        return [bool(await ctx.receive(Item, timeout="1h")) for _ in range(2)]

    await rig.start(job)
    await rig.advance("40m", "40m")
    await rig.send(Item())
    assert await rig.result() == [False, True]


async def test_pending_messages_are_drained_and_a_late_one_is_no_failure(rig):
    """features: signal/prevent_close."""

    @workflow
    async def job(ctx):
        await ctx.receive(Finish)
        while item := await ctx.receive(Item, timeout=0):
            await ctx.step(act, item.text)

    await rig.start(job)
    await rig.send(Item("a"), Item("b"), Finish(), Item("late"))
    await rig.result()
    assert effects == ["a", "b"]
    assert (await rig.run.wait()).state == "done"


async def test_a_background_task_handles_messages_while_the_function_waits_for_a_condition(rig):
    """samples: hello_signal."""

    @workflow
    async def job(ctx):
        texts = []
        enough = asyncio.Event()

        async def listen():
            while True:
                texts.append(await ctx.step(act, (await ctx.receive(Item)).text))
                if len(texts) == 2:
                    enough.set()

        listener = asyncio.create_task(listen())
        await enough.wait()
        listener.cancel()
        return texts

    await rig.start(job)
    await rig.send(Item("a"), Item("b"))
    assert await rig.result() == ["A", "B"]
    assert effects == ["a", "b"]


async def test_status_and_labels_are_readable_during_and_after_the_run(rig):
    """features: query/successful_query, search_attributes/set and upsert. DBOS: multi_set_event."""

    @workflow
    async def job(ctx):
        for _ in range(3):
            ctx.set_status((await ctx.receive(Item)).text)

    await rig.start(job, labels={"tenant": "north"})
    for text in "aba":
        await rig.send(Item(text))
        await rig.wait()
        assert (await rig.run.status()).status == text
        assert [run.name async for run in rig.team.workflows(job, status=text, labels={"tenant": "north"})] == ["1"]


async def test_a_promise_is_resolved_from_outside_or_expires(rig):
    """Restate: setAndResolve, awakeableOrTimeout. samples: hello_async_activity_completion."""

    @workflow
    async def job(ctx):
        answers = []
        for _ in range(2):
            with contextlib.suppress(QuestionExpired):
                answers.append(await ctx.ask("How many?", answer=int, timeout="1h"))
        return answers

    await rig.start(job)
    await rig.advance("40m", "40m")
    await rig.answer(7)
    assert await rig.result() == [7]


class Basket(Agent, kind="basket"):
    items = value(list[str], default=[])

    @handler
    def on_item(self, ctx: Context, item: Item) -> list[str]:
        if not item.text:
            raise Rejected("an item needs a text")
        self.items.append(item.text)
        return list(self.items)


async def test_sends_and_calls_change_shared_state_once_and_in_order(rig):
    """Restate: ordering, proxyOneWayAdd, internalCallFailurePropagation. features: update/basic."""

    @workflow
    async def job(ctx):
        ctx.send("basket/1", Item("a"))
        await ctx.call("basket/1", Item("b"))
        ctx.send("basket/1", Item("a"))
        with pytest.raises(Rejected, match="needs a text"):
            await ctx.call("basket/1", Item())
        await ctx.sleep("1h")
        return await ctx.call("basket/1", Item("c"))

    await rig.start(job, others=[Basket])
    await rig.advance("2h")
    assert await rig.result() == ["a", "b", "a", "c"]
