"""A node or a tool pays through a nested call that it builds itself. Each start may have an edit, or be days later."""

import dataclasses
import json
import time
from datetime import UTC, datetime

import openai
from langchain_core.tools import tool
from langchain_core.utils.function_calling import convert_to_openai_tool
from langchain_openai import ChatOpenAI

from cleancut import Agent, Context, Say, handler, once, record_model_calls
from participant.agents.steps.heuristics.fresh import Now
from participant.runtime.execution.replay import clocks
from tests.frameworks.programs.any_order_programs import desk, run_clerk, without_operator
from tests.frameworks.programs.edited_programs import converse, refund
from tests.frameworks.programs.identity_programs import build, tell
from tests.frameworks.programs.nested_programs import buy
from tests.frameworks.rig import act

DAY_SECONDS = 86_400


async def search(words: str) -> str:
    """Search the catalog."""
    return words


async def purchase(what: str) -> str:
    """Buy it."""
    return await buy(what)


TOOLS = {"added": [buy, search, refund], "hidden": [search], "renamed": [purchase, search], "other": [refund]}


def date_in(days):
    return datetime.fromtimestamp(time.time() + days * DAY_SECONDS, UTC).date()


async def paying(folder, how, edit, is_deploy=False):
    """Returns why the turn has parked, or ""."""
    days = 3 if edit == "later" else 0
    clocks.read_now = lambda: Now(time.time() + days * DAY_SECONDS, time.monotonic())
    if edit == "changed":
        buy.__doc__ = "Buy it at once."
    fields = ["due", "today", *([("coupon", str, "")] if edit == "field" else [])]
    order_class = dataclasses.make_dataclass("Order", fields)

    @once(cut_off="repeat")
    async def price(order):
        return await act("price")

    async def work() -> str:
        """Pay."""
        tools = [*TOOLS.get(edit, [buy, search])]
        order = order_class(date_in(9 if edit == "due" else 0), date_in(days))
        system = f"Today is {order.today:%A, %B %d, %Y}."
        text = f"It is {order.today}, and it was due on {order.due}. DO buy(tea)"
        if how == "request":
            await ChatOpenAI(model="m").bind_tools(tools).ainvoke([("system", system), ("user", text)])
            await price(order)
            await tool(refund).ainvoke({"what": str(order.today)})
        else:
            await run_clerk(how, build(how, tools, system), text, order)
        return await tell()

    kind = desk(how, work)
    kind.__cleancut_program__ = lambda _: (f"code version {is_deploy}",)
    return await without_operator(folder, kind)


async def own_loop(folder, edit, answers):
    """A loop without a framework, whose requests `record_model_calls` records."""
    record_model_calls()

    class Desk(Agent, kind="desk"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> str:
            tools = [*map(convert_to_openai_tool, TOOLS.get(edit, [buy, search]))]
            messages = [{"role": "user", "content": say.text}]
            answer = await openai.AsyncOpenAI().chat.completions.create(model="m", messages=messages, tools=tools)
            receipt = await once(buy)(**json.loads(answer.choices[0].message.tool_calls[0].function.arguments))
            await ctx.ask({"tool": "refund"})
            return receipt

    return await converse(folder, Desk, "DO buy(tea)", answers)


async def buy_several(what: str, count: int = 1) -> str:
    return await act(f"buy {count} {what}")


async def with_arguments(folder, arguments, answers):
    """Calls a tool as a framework does, which fills in the defaults of its schema."""

    class Desk(Agent, kind="desk"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> str:
            receipt = await once(buy_several)(say.text, **arguments)
            await ctx.ask({"tool": "refund"})
            return receipt

    return await converse(folder, Desk, "tea", answers)
