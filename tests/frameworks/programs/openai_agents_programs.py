"""Agents of the OpenAI Agents SDK, as its users write them, and programs for the rig."""

import asyncio
import threading
from contextlib import suppress
from dataclasses import dataclass, field

import agents
from agents import GuardrailFunctionOutput, RunContextWrapper, Runner, function_tool, handoff, input_guardrail
from agents.models.openai_provider import shared_http_client
from openai import AsyncOpenAI

from cleancut import CallCancelled, Happened, History, Participant, Say, as_tool
from cleancut.openai_agents import kind
from cleancut.testing import StandInModel
from tests.frameworks.rig import act, act_blocking, auto_answering, follow_plan
from tests.support.waiting import block_until, until

agents.set_tracing_disabled(True)


def warm_up():
    """The first request builds hundreds of schemas, which would cost each forked process a second."""

    async def ask(url):
        async with AsyncOpenAI(base_url=f"{url}/v1") as client:
            for make in (agents.OpenAIResponsesModel, agents.OpenAIChatCompletionsModel):
                agent = agents.Agent(name="Warm", model=make("m", client), tools=[cart])
                await Runner.run(agent, "DO cart()", context=Customer("ann"))
                async for _ in Runner.run_streamed(agent, "DO cart()", context=Customer("ann")).stream_events():
                    pass

    with StandInModel(follow_plan) as model:
        asyncio.run(ask(model.url))
    block_until(lambda: threading.active_count() == 1, "no thread is left before the first fork")
    shared_http_client()


@dataclass
class Customer:
    name: str
    cart: list[str] = field(default_factory=list)
    connection: object = field(default_factory=object)


@function_tool
async def buy(wrapper: RunContextWrapper[Customer], what: str) -> str:
    done = await act(f"buy {what}")
    wrapper.context.cart.append(what)
    return done


@function_tool
def cart(wrapper: RunContextWrapper[Customer]) -> str:
    return f"{wrapper.context.name} has {' and '.join(sorted(wrapper.context.cart))}"


@function_tool(needs_approval=True)
def refund(what: str) -> str:
    return act_blocking(f"refund {what}")


@input_guardrail
async def no_homework(wrapper, agent, items):
    verdict = await Runner.run(agents.Agent(name="Check"), f"check {len(items)}")
    return GuardrailFunctionOutput(verdict.final_output, tripwire_triggered="homework" in items[-1]["content"])


def desk(api="responses", prompt="Be kind.", tools=("buy", "cart", "refund"), guarded=False):
    agents.set_default_openai_api({"chat": "chat_completions"}.get(api, api))
    clerk = agents.Agent(name="Clerk", tools=[buy, refund])
    billing = agents.Agent(name="Billing", instructions="You are billing.", tools=[refund, cart])
    first = agents.Agent(
        name="Desk",
        instructions=prompt,
        tools=[
            *(globals()[name] for name in tools),
            clerk.as_tool("clerk", ""),
            function_tool(as_tool("research/{name}")),
        ],
        handoffs=[handoff(billing)],
        input_guardrails=[no_homework] * guarded,
    )
    billing.handoffs.append(first)
    return first


def hosts(agent, **options):
    research = kind("research", agents.Agent(name="Research"))
    return [kind("desk", agent, context=lambda ctx: Customer(ctx.self_id), **options), research]


async def chat(folder, texts, built, options, participant):
    async with (
        Participant(hosts=hosts(desk(**built), **options), folder=folder, **participant) as host,
        auto_answering(host),
    ):
        return [await host.call("desk/ann", Say(text), token=text[:99], timeout=None) for text in texts]


async def decide(folder, text, settles):
    """A person settles the tool call that is in doubt, or presses the stop button."""
    async with Participant(hosts=hosts(desk()), folder=folder) as host:
        [parked] = await until(lambda: host.parked)
        await (host.settle(parked.token, Happened("bought by hand")) if settles else host.cancel("desk/ann"))
        with suppress(CallCancelled):
            await host.call("desk/ann", Say(text), token=text, timeout=None)
        return [line.text for line in await host.call("desk/ann", History()) if line.role != "call"]
