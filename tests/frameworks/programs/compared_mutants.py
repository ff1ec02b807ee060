"""Programs for `compare` without a framework, whose adapter has one fault each."""

import asyncio
import json
import os
import urllib.request
from pathlib import Path

from cleancut import Agent, Context, Rejected, Say, handler
from tests.frameworks.compare import Scenario, warm
from tests.frameworks.rig import act


async def ask(text: str) -> str:
    body = json.dumps({"model": "m", "messages": [{"role": "user", "content": text}]}).encode()
    with await asyncio.to_thread(
        urllib.request.urlopen, f"{os.environ['OPENAI_BASE_URL']}/chat/completions", body
    ) as answer:
        return json.load(answer)["choices"][0]["message"]["content"]


async def buy(what: str) -> str:
    return await act(f"buy {what}")


class FaultyScenario(Scenario):
    """Its `agent` is the name of the fault."""

    def alone(self):
        async def say(text):
            if text == "fail":
                raise KeyError(text)
            bought = await buy("tea")
            said = await ask(text)
            await asyncio.to_thread(Path("note").write_text, "tea")
            return said, bought, self.ask("Sure?")

        return say

    def kind(self):
        fault = self.agent

        class Kind(Agent, kind="talk"):
            @handler
            async def on_say(self, ctx: Context, say: Say) -> list:
                if say.text == "fail":
                    raise Rejected("ValueError" if fault == "all" else "KeyError")
                text, what = (say.text + "!", "gin") if fault == "all" else (say.text, "tea")
                bought = await (buy(what) if fault == "no step" else ctx.step(buy, what, repeatable=fault == "repeats"))
                said = await ctx.step(ask, text, repeatable=True)
                await asyncio.to_thread(Path("note").write_text, what)
                return [said, bought, await ctx.ask("Really?" if fault == "all" else "Sure?", answer=bool)]

        return Kind


def warm_up():
    warm(none)


def none():
    return FaultyScenario("", "hello", "fail", fails="KeyError")


def all_without_a_kill():
    return FaultyScenario("all", "hello", "fail", fails="KeyError")


def tool_that_is_no_step():
    return FaultyScenario("no step", "hello")


def tool_that_is_repeated_in_silence():
    return FaultyScenario("repeats", "hello")


def needless_doubt():
    return FaultyScenario("", "hello", repeated=["buy"])
