"""Retrying a conversation's dead letter repeats no tool that had acted before the model failed."""

import contextlib

import pytest

from cleancut import DeadLetter, History, Participant, Say
from cleancut.testing import StandInModel

ANN = "desk/ann"
PAID = []


def pay(memo: str) -> str:
    """Pay for the order."""
    PAID.append(memo)
    return "paid"


def langgraph_kind(model):
    from langchain.agents import create_agent

    from cleancut.langgraph import kind

    return kind("desk", create_agent(f"openai:{model}", [pay]))


def nested_graph_kind(model):
    from langchain.agents import create_agent
    from langgraph.graph import START, MessagesState, StateGraph

    from cleancut.langgraph import kind

    agent = create_agent(f"openai:{model}", [pay])

    async def serve(state):
        return await agent.ainvoke(state)

    return kind("desk", StateGraph(MessagesState).add_node(serve).add_edge(START, "serve").compile())


def pydantic_kind(model):
    import pydantic_ai

    from cleancut.pydantic_ai import kind

    return kind("desk", pydantic_ai.Agent(f"openai-chat:{model}", tools=[pay]), undo=3)


def openai_kind(model):
    import agents

    from cleancut.openai_agents import kind

    agent = agents.Agent("desk", model=model, tools=[agents.function_tool(pay)])
    return kind("desk", agent, run_config=agents.RunConfig(tracing_disabled=True))


class Shop:
    """Its model pays whenever it is asked for tea, and then gives `answer`."""

    def __init__(self, make, folder):
        self.answer = 404
        self.memo = "tea"
        self._make = make
        self._folder = folder

    def script(self, call):
        if call.said != "tea":
            return "hello"
        return self.answer if call.round else [("pay", {"memo": self.memo})]

    @contextlib.asynccontextmanager
    async def deployed(self, model):
        desk = self._make(model)
        desk.failure = DeadLetter()
        async with Participant(hosts=[desk], folder=self._folder) as participant:
            yield participant.client


@pytest.fixture(params=[langgraph_kind, nested_graph_kind, pydantic_kind, openai_kind])
def shop(request, tmp_path, monkeypatch):
    PAID.clear()
    shop = Shop(request.param, tmp_path)
    with StandInModel(shop.script) as model:
        for name, setting in model.environment.items():
            monkeypatch.setenv(name, setting)
        yield shop


async def fail(team):
    await team.ingest(ANN, Say("tea"), token="order")
    assert (await team.task("order").wait(timeout=60)).state == "failed"


async def retry(team):
    await team.task("order").retry_failed()
    return await team.task("order").wait(timeout=60)


@pytest.mark.thorough(but=["pydantic_kind-404", "openai_kind-401"])
@pytest.mark.parametrize("error", [404, 401])
async def test_a_retry_after_a_deploy_continues_at_the_failed_request(shop, error):
    shop.answer = error
    async with shop.deployed("old") as team:
        await fail(team)
        assert (await retry(team)).state == "failed"
    shop.answer = "confirmed"
    async with shop.deployed("new") as team:
        status = await retry(team)
        assert PAID == ["tea"]
        assert [line.role for line in await team.call(ANN, History())] == ["user", "call", "result", "assistant"]
        assert status.state == "done"
        assert status.counts.done == 1
        assert status.counts.failed == 0
        assert [task.token async for task in team.tasks(state="done")] == ["order"]


@pytest.mark.thorough(but=["langgraph_kind-tea", "pydantic_kind-reworded"])
@pytest.mark.parametrize("memo", ["tea", "reworded"])
async def test_a_retry_after_a_later_message_does_not_pay_again(shop, memo):
    async with shop.deployed("any") as team:
        await fail(team)
        assert await team.call(ANN, "hi") == "hello"
        shop.memo = memo
        assert (await retry(team)).state == "failed"
        shop.answer = "confirmed"
        assert (await retry(team)).state == "done"
        *_, result, answer = await team.call(ANN, History())
    assert PAID == ["tea"]
    assert answer.text == "confirmed"
    assert "paid" in result.text
    assert ("was not made" in result.text) == (memo == "reworded")
