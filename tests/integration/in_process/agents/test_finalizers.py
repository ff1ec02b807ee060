"""What the garbage collector starts in the middle of a turn is no part of that turn (P11)."""

import asyncio
import gc

import pytest

from cleancut import Agent, Backoff, Context, Participant, Retry, Say, handler
from cleancut.adapters import model_step


async def client(closed):
    class Client:
        def __del__(self):
            asyncio.get_running_loop().create_task(closed.put(None))

    return Client()


async def generator(closed):
    async def lines():
        try:
            yield
        finally:
            await closed.put(None)

    await anext(begun := lines())
    return begun


@pytest.mark.parametrize("garbage", [client, generator])
@pytest.mark.parametrize("collected_in", [1, 2])
async def test_requests_in_parallel_keep_their_answers_if_a_finalizer_starts_a_task_in_one_run(
    tmp_path, garbage, collected_in
):
    closed = asyncio.Queue()
    asked = []
    cycles = [[]]
    cycles[0] += [cycles[0], await garbage(closed)]

    async def ask(topic):
        async def request():
            asked.append(topic)
            return f"about {topic}"

        return await model_step(request)

    class Desk(Agent, kind="desk"):
        failure = Retry(attempts=2, backoff=Backoff(first=0.001))

        @handler
        async def on_say(self, ctx: Context, say: Say) -> list[str]:
            if ctx.attempt == collected_in:
                cycles.clear()
                gc.collect()
                await closed.get()
            answers = await asyncio.gather(ask("tea"), ask("milk"))
            if ctx.attempt == 1:
                raise ConnectionError
            return answers

    async with Participant(hosts=[Desk], folder=tmp_path) as host:
        assert await host.call("desk/ann", Say("go")) == ["about tea", "about milk"]
    assert asked == ["tea", "milk"]
