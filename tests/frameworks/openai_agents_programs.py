"""Agents of the OpenAI Agents SDK, as its users write them, and programs for the rig."""

from dataclasses import dataclass, field

import agents
from agents import GuardrailFunctionOutput, RunContextWrapper, Runner, function_tool, handoff, input_guardrail
from openai import AsyncOpenAI

from cleancut import Participant, Say, as_tool
from cleancut.openai_agents import kind
from tests.frameworks.rig import act, act_blocking, saying_yes

agents.set_tracing_disabled(True)


def warm_up():
    client = AsyncOpenAI()
    _ = client.chat.completions, client.responses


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
        saying_yes(host),
    ):
        return [await host.call("desk/ann", Say(text), token=text[:99], timeout=None) for text in texts]
