"""A small framework of its own on `cleancut.adapters`, as a user would write a further adapter."""

import asyncio
import json
from functools import partial

from openai import AsyncOpenAI

from cleancut import Agent, Context, Participant, Say, as_tool, handler
from cleancut.adapters import ToolRules, approved, model_step, tool_step
from tests.frameworks.rig import act, auto_answering


def warm_up():
    _ = AsyncOpenAI().chat.completions


async def buy(what):
    return await act(f"buy {what}")


def kind(name, tools, cut_off):
    rules = ToolRules(cut_off)

    async def use(call):
        name = call.function.name
        arguments = json.loads(call.function.arguments)
        assert name != "buy" or await approved(name, call.id, arguments)
        run = partial(tools[name], *arguments.values())
        result = await tool_step(name, call.id, arguments, run, cut_off=rules.of(name, tools[name]))
        return {"role": "tool", "tool_call_id": call.id, "content": result}

    class Chat(Agent, kind=name):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> str:
            messages = [{"role": "user", "content": say.text}]
            async with AsyncOpenAI(max_retries=0) as client:
                while True:
                    answer = await model_step(partial(client.chat.completions.create, model="m", messages=messages))
                    said = answer.choices[0].message
                    if not said.tool_calls:
                        return said.content
                    messages += [said, *await asyncio.gather(*map(use, said.tool_calls))]

    return Chat


async def chat(folder, text, cut_off):
    tools = {"buy": buy, "ask_research": as_tool("research/{name}")}
    hosts = [kind("desk", tools, cut_off), kind("research", {}, cut_off)]
    async with Participant(hosts=hosts, folder=folder) as host, auto_answering(host):
        return await host.call("desk/ann", text, token="1", timeout=None)
