"""A subclass of `str`, such as LangChain's ``message.text``, identifies a step by its content."""

import asyncio

import pytest

from cleancut import Agent, Context, Say, current, handler, once
from cleancut.testing import Cluster


class Text(str):
    __slots__ = ()


def as_step(function):
    return lambda text: current().step(function, text)


@pytest.mark.parametrize(
    ("protect", "before", "after", "receipts"),
    [
        (once, [Text("a"), Text("b")], [Text("b"), Text("a")], [2, 1]),
        (once, [[Text("a")], [Text("b")]], [[Text("b")], [Text("a")]], [2, 1]),
        (as_step, [Text("a"), Text("b")], [Text("b"), Text("a")], [2, 1]),
    ],
    ids=["once", "nested", "step"],
)
async def test_each_call_finds_its_own_record_after_a_crash(tmp_path, protect, before, after, receipts):
    sent = []
    texts = before

    class Mailer:
        async def send(self, text) -> int:
            sent.append(text)
            return len(sent)

    send = protect(Mailer().send)

    async def in_task(text):
        return await send(text)

    class Desk(Agent, kind="desk"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> list[int]:
            numbers = await asyncio.gather(*map(in_task, texts))  # tasks may start in any order
            await ctx.ask("Done?", answer=bool)
            return numbers

    async with Cluster(Desk("main"), local=str(tmp_path), durability="turn") as cluster:
        host = cluster.participant_of("desk/main")
        await host.ingest("desk/main", Say("go"), token="m1", call=True)
        await cluster.idle()
        await cluster.crash(host.id)
        texts = after
        await cluster.resume()
        await cluster.idle()
        await cluster.answer(cluster.questions()[0].token, True)
        assert await cluster.call("desk/main", Say("go"), token="m1") == receipts
    assert sent == before
