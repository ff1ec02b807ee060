"""Handlers that use the plain clients of models, with `record_model_calls`."""

import asyncio
import datetime
import json
import logging
import os
import random
import time
import urllib.request
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import aiohttp
import httpx
from aiohttp import web
from anthropic import Anthropic, AsyncAnthropic, AsyncAnthropicBedrock
from openai import AsyncOpenAI, OpenAI

from cleancut import (
    Agent,
    Backoff,
    CallCancelled,
    CallFailed,
    Context,
    Participant,
    Retry,
    Say,
    handler,
    once,
    record_model_calls,
    value,
)
from cleancut.testing import Cluster
from tests.frameworks.rig import act, act_blocking
from tests.support.waiting import until

KEY = "sk-a-key-that-must-not-be-stored"


def warm_up():
    record_model_calls()
    record_model_calls(paths="/own/responses$")
    _ = AsyncOpenAI().chat.completions, AsyncOpenAI().responses, AsyncAnthropic().messages


def asking(text, noise=""):
    system = [{"role": "system", "content": noise}] if noise else []
    return {"model": "m", "messages": [*system, {"role": "user", "content": text}]}


def clock():
    return f"It is {datetime.datetime.now(datetime.UTC)}."


def noise():
    return f"{clock()} Request {uuid.uuid4()}."


async def ask(text, noise=""):
    async with httpx.AsyncClient(verify=False) as client:  # certificates take long to load
        response = await client.post(f"{os.environ['OPENAI_BASE_URL']}/chat/completions", json=asking(text, noise))
        return response.raise_for_status().json()["choices"][0]["message"]["content"]


def host_of(folder, turn, attempts=1):
    class Chat(Agent, kind="chat"):
        failure = Retry(attempts=attempts, backoff=Backoff(first=0))

        @handler
        async def on_say(self, ctx: Context, say: Say) -> object:
            return await turn(ctx)

    return Participant(hosts=[Chat], folder=folder)


async def run(folder, turn, attempts=1):
    async with host_of(folder, turn, attempts) as host:
        return await host.call("chat/ann", Say("go"), token="1", timeout=None)


async def all_clients(folder):
    os.environ.update(OPENAI_API_KEY=KEY, ANTHROPIC_API_KEY=KEY)

    def blocking():
        with OpenAI() as openai, Anthropic() as anthropic:
            yield openai.responses.create(model="m", input="responses", instructions=str(time.time())).output_text
            with anthropic.messages.stream(**asking("blocking messages"), max_tokens=9) as stream:
                yield "".join(stream.text_stream)

    async def turn(ctx):
        texts = []
        async with AsyncOpenAI() as openai, AsyncAnthropic() as anthropic, aiohttp.ClientSession() as session:
            chunks = await openai.chat.completions.create(**asking("chat", clock()), stream=True)
            texts.append("".join([chunk.choices[0].delta.content or "" async for chunk in chunks]))
            texts.append((await anthropic.messages.create(**asking("messages"), max_tokens=9)).content[0].text)
            url = f"{os.environ['OPENAI_BASE_URL']}/chat/completions?key={KEY}"
            async with session.post(url, json={**asking("aiohttp", clock()), "stream": True}) as response:
                events = [json.loads(line[5:]) async for line in response.content if line.startswith(b"data: {")]
            texts.append("".join(event["choices"][0]["delta"].get("content", "") for event in events))
        texts += await asyncio.to_thread(list, blocking())
        texts.append(await asyncio.to_thread(asyncio.run, ask("own loop", clock())))
        return texts

    return await run(folder, turn)


@once
async def buy(what, context=None):
    return await act(f"buy {what}")


@once(cut_off="repeat", ignore=("trace",))
def pay(cents, trace):
    return act_blocking(f"pay {cents}")


async def shopping(folder, prompt):
    async def turn(ctx):
        what = (await ask("what", prompt)).split()[0]
        return [await buy(what, object()), await asyncio.to_thread(pay, 5, random.random())]

    async with host_of(folder, turn) as host:
        call = asyncio.ensure_future(host.call("chat/ann", Say("go"), token="1", timeout=None))

        async def outcome():
            return call.result() if call.done() else [turn.reason for turn in await host.client.blocked_turns()]

        return await until(outcome)


ORDERS = [uuid.UUID(int=1 << 127), uuid.UUID(int=1 << 126)]
PROMPTS = {
    "stable": lambda n: (f"order {n}", ""),
    "time": lambda n: (f"order {n}", f"{datetime.datetime.now(datetime.UTC).time()} {time.time_ns()}"),
    "ids": lambda n: (f"order {n}", f"{uuid.uuid4()} {uuid.uuid4().hex} x{random.random():.12f}"),
    "ids alone differ": lambda n: (f"order {ORDERS[n]}", ""),
    "ids alone differ, and time": lambda n: (
        f"order {ORDERS[n]}",
        f"{time.time()} {datetime.datetime.now(datetime.UTC):%X.%f}",
    ),
    "ids alone differ, and noise": lambda n: (f"order {ORDERS[n]}", noise()),
    "dates alone differ, and noise": lambda n: (f"orders of 2020-03-1{n}", noise()),
    "the same with the time": lambda n: ("order", f"{time.time()}"),
}


async def twice(folder, prompt, way):
    """Two requests, a failure, and the same two. Unless the way is ``in order``, they then come in the other order."""
    seen = []

    async def turn(ctx):
        order = [0, 1] if way == "in order" or ctx.attempt == 1 else [1, 0]
        answers = {}
        first_done = asyncio.Event()

        async def one(n):
            if n != order[0]:
                await first_done.wait()
            if way == "lanes":
                with ctx.lane(str(n)):
                    answers[n] = await ask(*PROMPTS[prompt](n))
            else:
                answers[n] = await ask(*PROMPTS[prompt](n))
            first_done.set()

        if way in {"tasks", "lanes"}:
            await asyncio.gather(*map(one, order))
        else:
            for n in order:
                await one(n)
        seen.append([answers[0], answers[1]])
        if ctx.attempt == 1:
            raise RuntimeError("once more")

    await run(folder, turn, attempts=2)
    return [PROMPTS[prompt](n)[0] for n in (0, 1)], *seen


async def in_another_task(folder, last):
    """Frameworks number their tasks otherwise from run to run."""

    async def turn(ctx):
        body = asking("go on", noise())
        body["messages"].append(last)
        async with httpx.AsyncClient(verify=False) as client:
            idle = [asyncio.sleep(0) for _ in range(ctx.attempt)]
            await asyncio.gather(*idle, client.post(f"{os.environ['OPENAI_BASE_URL']}/chat/completions", json=body))
        if ctx.attempt == 1:
            raise RuntimeError("once more")

    await run(folder, turn, attempts=2)


async def rolled_back(folder):
    class Loop(Agent, kind="loop"):
        answers = value(list[str], default=[])

        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            while len(self.answers) < 3:
                self.answers.append(await ask(say.text, clock()))
                await ctx.commit()

    async with Cluster(Loop("main"), local=folder) as cluster:
        epoch = await cluster.epoch()
        await cluster.send("loop/main", "again")
        await cluster.idle()
        before = list(cluster["loop/main"].answers)
        await cluster.crash("p1")
        await cluster.restore(epoch)
        await cluster.idle()
        return before, list(cluster["loop/main"].answers)


async def outage(folder):
    async def turn(ctx):
        first = await ask("first")
        async with AsyncOpenAI(api_key=KEY, max_retries=0) as openai:
            chunks = await openai.chat.completions.create(**asking("second"), stream=True)
            return [first, "".join([chunk.choices[0].delta.content or "" async for chunk in chunks]), ctx.attempt]

    return await run(folder, turn, attempts=5)


async def stopped(folder, client):
    """The first word arrives while the model is held. Then the stop button, and a next message."""
    url = f"{os.environ['OPENAI_BASE_URL']}/chat/completions"
    body = {**asking("long"), "stream": True}
    words = []

    def blocking():
        with httpx.stream("POST", url, json=body, verify=False) as response:
            words.extend(response.iter_lines())

    async def turn(ctx):
        if words:
            return await ask("next")
        if client == "blocking":
            return await asyncio.to_thread(blocking)
        if client == "aiohttp":
            async with aiohttp.ClientSession() as session, session.post(url, json=body) as response:
                async for line in response.content:
                    words.append(line)  # noqa: PERF401 - each at once
        async with httpx.AsyncClient(verify=False) as http, http.stream("POST", url, json=body) as response:
            async for line in response.aiter_lines():
                words.append(line)  # noqa: PERF401 - each at once
        return None

    async with host_of(folder, turn) as host:
        call = asyncio.ensure_future(host.call("chat/ann", Say("go"), timeout=None))
        await until(lambda: words)
        await host.cancel("chat/ann")
        assert isinstance((await asyncio.gather(call, return_exceptions=True))[0], CallCancelled)
        await until(lambda: not host.statistics()["steps_running"])
        return await host.call("chat/ann", Say("go"))


async def left_alone(folder):
    base = os.environ["OPENAI_BASE_URL"]

    def post(path, **body):
        return httpx.post(base + path, json=body, verify=False).status_code

    async def turn(ctx):
        await ctx.step(ask, "in a step", repeatable=True)
        await asyncio.to_thread(post, "/messages", input="no model")
        await asyncio.to_thread(post, "/own/responses", input="own path")
        with ThreadPoolExecutor() as pool:
            await asyncio.wrap_future(pool.submit(post, "/responses", model="m", input="bare pool"))
        async with (
            AsyncOpenAI() as openai,
            await openai.chat.completions.create(**asking("left early"), stream=True) as chunks,
        ):
            await anext(chunks)
        if ctx.attempt == 1:
            raise RuntimeError("once more")

    await run(folder, turn, attempts=2)


async def on_the_loop(folder):
    async def turn(ctx):
        with OpenAI(max_retries=0) as openai:
            openai.chat.completions.create(**asking("blocks"))

    try:
        return await run(folder, turn)
    except CallFailed:
        return "failed"


def all_formats(folder, stream):
    said = [{"role": "user", "content": "hello"}]

    def ask(api, whole, final, **given):
        if not stream:
            return whole(model="m", **given)
        with api.stream(model="m", **given) as events:
            return getattr(events, f"get_final_{final}")()

    with OpenAI() as openai, Anthropic() as anthropic:
        chat = ask(openai.chat.completions, openai.chat.completions.create, "completion", messages=said)
        response = ask(openai.responses, openai.responses.create, "response", input=said)
        message = ask(anthropic.messages, anthropic.messages.create, "message", messages=said, max_tokens=9)
    chat = chat.choices[0].message
    assert chat.content == response.output_text == message.content[0].text == "You said hello"
    calls = [("buy", '{"what": "tea"}'), ("pay", "{}")]
    assert [(call.function.name, call.function.arguments) for call in chat.tool_calls] == calls
    assert [(item.name, item.arguments) for item in response.output[1:]] == calls
    assert [(block.name, block.input) for block in message.content[1:]] == [("buy", {"what": "tea"}), ("pay", {})]


async def with_gateway(folder, answer, turn, attempts):
    app = web.Application()
    app.router.add_post("/{path:.*}", answer)
    await (runner := web.AppRunner(app, access_log=None)).setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        return await run(folder, lambda ctx: turn(ctx, f"http://127.0.0.1:{runner.addresses[0][1]}"), attempts)
    finally:
        await runner.cleanup()


async def failures_that_quote_the_key(folder):
    """Each attempt ends with the error of another client. Returns the seconds between the first two requests."""
    key = "dummy-must-not-be-shown"
    times = []
    error = {"error": {"message": f"{key} is wrong"}}

    async def answer(request):
        times.append(time.monotonic())
        if len(times) == 4:
            events = f'data: {{"choices": []}}\n\ndata: {json.dumps({"id": "1", **error})}\n\n'
            return web.Response(text=events, content_type="text/event-stream")
        if len(times) == 5:
            return web.Response(text="data: [DONE]\n\n", content_type="text/event-stream")
        return web.json_response(error, status=429, headers={"retry-after-ms": "300" if len(times) == 1 else "1"})

    async def turn(ctx, url):
        path = f"{url}/models/m:generateContent?key={key}"
        if ctx.attempt == 1:
            async with httpx.AsyncClient(verify=False) as client:
                (await client.post(path, json={})).raise_for_status()
        if ctx.attempt == 2:
            async with aiohttp.ClientSession(raise_for_status=True) as session:
                await session.post(path, json={})
        async with AsyncOpenAI(base_url=url, api_key=key, max_retries=0) as openai:
            _ = [chunk async for chunk in await openai.chat.completions.create(**asking("go"), stream=True)]
        return [times[1] - times[0], ctx.attempt]

    logging.getLogger("cleancut").setLevel(logging.INFO)
    logging.getLogger("cleancut").addHandler(logging.StreamHandler())
    return await with_gateway(folder, answer, turn, attempts=5)


async def at_other_paths(folder):
    asked = []

    async def answer(request):
        asked.append(request.path)
        return web.json_response({"type": "message", "content": []})

    def by_urllib(url):
        urllib.request.urlopen(url, json.dumps(asking("go")).encode()).close()

    async def turn(ctx, url):
        async with AsyncAnthropicBedrock(base_url=url, api_key="none", aws_region="us-east-1") as bedrock:
            await bedrock.messages.create(**asking("go"), max_tokens=9)
        async with httpx.AsyncClient(verify=False) as client:
            await client.post(f"{url}/gateway?key={KEY}", json=asking("go"))
            await client.post(f"{url}/orders", json={"order": 7})
        await asyncio.to_thread(by_urllib, f"{url}/urllib")
        await ctx.step(by_urllib, f"{url}/step", repeatable=True)
        if ctx.attempt == 1:
            raise RuntimeError("once more")

    await with_gateway(folder, answer, turn, attempts=2)
    return Counter(asked)
