"""A conversation that waits for an approval sleeps, and afterwards repeats no request and no tool."""

import agents
import langchain.agents
import openai.resources.responses  # noqa: F401 - or the first request would import it, while a test waits
import pydantic_ai
import pytest
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

from cleancut import History, Participant, current, langgraph, openai_agents
from cleancut import pydantic_ai as pydantic_adapter
from cleancut.testing import Cluster
from tests.frameworks.rig import act
from tests.support.waiting import until

TEXT = "DO buy(tea) | pay(tea)"


async def buy(what: str) -> str:
    """Buy it."""
    return await act(f"buy {what}")


async def pay(what: str) -> str:
    """Pay it."""
    return await act(f"pay {what}")


def with_langgraph():
    approvals = [HumanInTheLoopMiddleware({"pay": True})]
    graph = langchain.agents.create_agent(ChatOpenAI(model="any"), [buy, pay], middleware=approvals)
    return langgraph.kind("shop", graph), {"decisions": [{"type": "approve"}]}


def with_pydantic_ai():
    tools = [buy, pydantic_ai.Tool(pay, requires_approval=True)]
    return pydantic_adapter.kind("shop", pydantic_ai.Agent("openai-chat:any", tools=tools)), True


def with_openai_agents():
    tools = [agents.function_tool(buy), agents.function_tool(pay, needs_approval=True)]
    return openai_agents.kind("shop", agents.Agent(name="shop", tools=tools)), True


async def sleep_and_answer(folder, kind, answer):
    async with Participant(hosts=[kind], folder=folder, idle_after=0.05) as host:
        await host.ingest("shop/ann", TEXT)
        await until(lambda: host.questions() and not host.agents)
    async with Participant(hosts=[kind], folder=folder) as host:
        (question,) = host.questions()
        assert not host.agents
        await host.answer(question.token, answer)
        await host.wait_idle()
        return (await host.call("shop/ann", History()))[-1].text


@pytest.mark.parametrize("build", [with_langgraph, with_pydantic_ai, with_openai_agents])
async def test_an_approval_sleeps_through_a_restart(rig, tmp_path, build):
    assert "did pay tea" in await sleep_and_answer(tmp_path / "shop", *build())
    assert rig.tool_calls() == {"buy tea": 1, "pay tea": 1}
    assert list(rig.model_calls().values()) == [1, 1, 1]


def plain_node(state):
    return {"messages": [("assistant", interrupt("which?"))]}


async def awaiting_node(state):
    return plain_node(state)


@pytest.mark.parametrize("node", [plain_node, awaiting_node])
async def test_an_interrupt_in_a_node_of_a_subgraph_sleeps(tmp_path, node):
    for _ in range(2):
        node = StateGraph(MessagesState).add_node("ask", node).add_edge(START, "ask").compile()
    assert await sleep_and_answer(tmp_path / "shop", langgraph.kind("shop", node), "this") == "this"


async def test_a_tool_that_asks_after_it_has_acted_stays_in_memory(rig):
    async def buy(what: str) -> str:
        """Buy it."""
        return await act(f"buy {what}") + await current().ask("more?", answer=str)

    async with Cluster(
        hosts=[pydantic_adapter.kind("shop", pydantic_ai.Agent("openai-chat:any", tools=[buy]))]
    ) as shop:
        await shop.send("shop/ann", "DO buy(tea)")
        await until(shop.questions)
        await shop.advance("1h")
        assert not shop.statistics()["turns_put_away"]


class Basket:
    """State cannot hold an object of a plain class."""

    def __init__(self):
        self.items = []


def basket_with_pydantic_ai(seen):
    async def buy(ctx: pydantic_ai.RunContext, what: str) -> None:
        ctx.deps["basket"].items.append(what)

    async def pay(ctx: pydantic_ai.RunContext, what: str) -> None:
        seen.extend(ctx.deps["basket"].items)

    agent = pydantic_ai.Agent("openai-chat:any", tools=[buy, pydantic_ai.Tool(pay, requires_approval=True)])
    return pydantic_adapter.kind("shop", agent, deps=lambda ctx: {"basket": Basket()})


def basket_with_openai_agents(seen):
    @agents.function_tool
    async def buy(ctx: agents.RunContextWrapper, what: str) -> None:
        ctx.context["basket"] = Basket()
        ctx.context["basket"].items.append(what)

    @agents.function_tool(needs_approval=True)
    async def pay(ctx: agents.RunContextWrapper, what: str) -> None:
        seen.extend(ctx.context["basket"].items)

    return openai_agents.kind("shop", agents.Agent("shop", tools=[buy, pay]), context=lambda ctx: {})


def hook_with_pydantic_ai(seen):
    async def before_run(ctx):
        seen.append("tea")

    agent = pydantic_ai.Agent("openai-chat:any", tools=[buy, pydantic_ai.Tool(pay, requires_approval=True)])
    return pydantic_adapter.kind("shop", agent, capabilities=[pydantic_ai.capabilities.Hooks(before_run=before_run)])


def hook_with_openai_agents(seen, base=agents.RunHooks):
    class Audit(base):
        async def on_tool_start(self, context, agent, tool):
            if tool.name == "buy":
                seen.append("tea")

    agent = agents.Agent("shop", tools=[agents.function_tool(buy), agents.function_tool(pay, needs_approval=True)])
    if base is agents.RunHooks:
        return openai_agents.kind("shop", agent, hooks=Audit())
    return openai_agents.kind("shop", agent.clone(hooks=Audit()))


def agent_hook_with_openai_agents(seen):
    return hook_with_openai_agents(seen, agents.AgentHooks)


@pytest.mark.thorough(but=["basket_with_pydantic_ai", "hook_with_openai_agents"])
@pytest.mark.parametrize(
    "build",
    [
        basket_with_pydantic_ai,
        basket_with_openai_agents,
        hook_with_pydantic_ai,
        hook_with_openai_agents,
        agent_hook_with_openai_agents,
    ],
)
async def test_a_slow_approval_gives_the_result_of_a_quick_one(rig, build):
    seen = []
    async with Cluster(hosts=[build(seen)]) as shop:
        await shop.send("shop/ann", TEXT)
        await until(shop.questions)
        await shop.advance("1h")
        await shop.answer(shop.questions()[0].token, True)
        await until(lambda: len(rig.model_calls()) == 3)
    assert seen == ["tea"]
