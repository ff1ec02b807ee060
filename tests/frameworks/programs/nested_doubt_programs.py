"""A payment below several tools, each of which has a side effect of its own."""

import asyncio
from contextlib import suppress

from langchain_core.tools import tool

import cleancut
from cleancut import DidNotHappen, Happened, Participant, current, once
from cleancut.adapters import WithSteps
from tests.frameworks.programs.any_order_programs import run_clerk
from tests.frameworks.programs.nested_programs import made
from tests.frameworks.rig import act


async def pay() -> str:
    """Pay."""
    return await act("pay")


async def unreachable():
    raise ConnectionError


def around(inner, how, name):
    async def wrapper() -> str:
        """Act, and then delegate."""
        await act(name)
        match how:
            case "tool":
                return await tool(inner).ainvoke({})
            case "once":
                return await once(inner)()
            case "fallback":
                with suppress(ConnectionError):
                    await current().step(unreachable)
                return await once(inner)()
            case "step":
                return await current().step(inner, name=f"tool {inner.__name__}", resolve=WithSteps(lambda _: False))
        return await run_clerk(how, made(how, [inner]), f"DO {inner.__name__}()", None)

    wrapper.__name__ = name
    return wrapper


async def talk(folder, framework, middle, innermost, has_paid):
    """Returns the reply, and the steps that an operator was asked about."""
    outer = around(around(pay, innermost, "middle"), middle, "outer")
    decisions = []
    kind = getattr(cleancut, framework).kind("desk", made(framework, [outer]))
    async with Participant(hosts=[kind], folder=folder) as host:
        reply = asyncio.create_task(host.call("desk/ann", "DO outer()", token="1", timeout=None))
        while not (await asyncio.wait([reply], timeout=0.02))[0]:
            for turn in host.parked:
                decisions.append(turn.step.partition(" (")[0])
                is_done = has_paid and decisions[-1] == "tool pay"
                await host.settle(turn.token, Happened("did pay") if is_done else DidNotHappen())
        return reply.result(), decisions
