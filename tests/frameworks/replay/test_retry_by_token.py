"""The same token retries a call that was rejected for an unclassified error, and repeats no finished step."""

import os
import random
from collections import Counter

import pytest

from cleancut import (
    Agent,
    Backoff,
    CallTimeout,
    Context,
    History,
    Participant,
    Rejected,
    Retry,
    Say,
    current_workspace,
    handler,
    value,
)
from cleancut.adapters import Conversation, calling, verdict
from cleancut.testing import Cluster, StandInModel
from participant.agents.calls import retry_point
from tests.support.clusters.operator_world import shop

ANN = "desk/ann"
BOOKED = set()
DONE = Counter()


@pytest.fixture(autouse=True)
def _reset():
    BOOKED.clear()
    DONE.clear()


async def perform(what: str) -> None:
    DONE[what] += 1


def confirm(order="tea"):
    if order not in BOOKED:
        raise LookupError("not booked yet")
    return "confirmed"


class Desk(Conversation, kind="desk"):
    """An order with "late" fails after a commit. One with "quiet" says nothing, so its rejection needs no commit."""

    failure = Retry(attempts=5, backoff=Backoff(first=0))
    closed = value(int, default=0)

    async def remember(self, _answers):
        self.closed += 1

    @handler
    async def on_say(self, ctx: Context, say: Say) -> str:
        async with self.exchange(ctx, say, self.remember) as written:
            if "late" in say.text and not ctx.committed:
                await ctx.step(perform, f"reserve {say.text}")
                self.keep(ctx, written)
                await ctx.commit()
            await ctx.step(perform, f"pay {say.text}")
            ctx.stream("booked" if say.text in BOOKED else "open")
            ctx.send("clerk/main", say)
            if "quiet" not in say.text:
                written.answered("paid")
            try:
                return confirm(say.text)
            except LookupError as error:
                raise verdict(error, lasting=(LookupError,) if "final" in say.text else ()) or error from None


class Clerk(Agent, kind="clerk"):
    orders = value(list[str], default=[])

    @handler
    def on_say(self, ctx: Context, say: Say) -> None:
        self.orders.append(say.text)


async def order(team, text="tea"):
    try:
        return await team.call(ANN, text, token=text.replace(" ", "-"), timeout=30)
    except Rejected as rejection:
        return rejection.error


async def run_with_crashes(seed, folder):
    chance = random.Random(seed)
    orders = chance.sample(["tea", "late tea", "quiet tea", "late quiet tea"], 4)
    durability = ("turn", "epoch")[seed % 2]
    async with Cluster([Desk("ann"), Clerk("main")], local=str(folder), durability=durability) as cluster:

        async def disturb():
            epoch = await cluster.epoch() if durability == "epoch" or chance.random() < 0.3 else None
            if chance.random() < 0.5:
                await cluster.crash(cluster.participant_of(ANN).id)
                await (cluster.restore(epoch) if durability == "epoch" else cluster.resume())

        for text in orders:
            for _ in range(chance.randint(1, 3)):
                assert await order(cluster, text) == "LookupError"
                await disturb()
            BOOKED.add(text)
            for _ in range(2):
                assert await order(cluster, text) == "confirmed", "the retry has failed"
                await disturb()
        await cluster.idle()
        assert set(DONE.values()) == {1}, "a step was repeated"
        assert cluster["clerk/main"].orders == orders, "a message was repeated"
        assert [line.text for line in cluster[ANN].lines if line.role == "user"] == orders
        assert cluster[ANN].closed == 0
        assert not cluster.dead_letters


@pytest.mark.parametrize("seed", range(int(os.environ.get("ADAPTER_SEEDS", "2"))))
async def test_retries_between_crashes_repeat_nothing(seed, tmp_path):
    await run_with_crashes(seed, tmp_path)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "mutant", "finding"),
    [
        ("resuming", lambda handler, _state: handler, "has finished perform, and ends with Rejected"),
        ("_identity", lambda _message: os.urandom(8), "a message was repeated"),
    ],
)
async def test_a_mutant_is_caught(monkeypatch, tmp_path, caplog, name, mutant, finding):
    monkeypatch.setattr(retry_point, name, mutant)
    with pytest.raises((AssertionError, CallTimeout)) as caught:
        await run_with_crashes(0, tmp_path)
    # A timeout proves nothing by itself, so the log must say why the agent has stopped.
    assert finding in (caplog.text if caught.type is CallTimeout else str(caught.value))


async def test_a_lasting_error_or_a_later_message_makes_the_rejection_final(tmp_path):
    async with Participant(Desk("ann"), Clerk("main"), folder=tmp_path) as team:
        assert await order(team, "final") == "LookupError"
        BOOKED.add("final")
        assert await order(team, "final") == "LookupError"
        assert await order(team, "late tea") == "LookupError"
        BOOKED.update(["late tea", "cake"])
        assert await order(team, "cake") == "confirmed"
        assert await order(team, "late tea") == "LookupError"
    assert set(DONE.values()) == {1}


async def test_a_stream_with_the_token_has_the_items_of_the_retry(tmp_path):
    async with Participant(Desk("ann"), Clerk("main"), folder=tmp_path) as team:
        with pytest.raises(Rejected):
            _ = [item async for item in team.stream(ANN, "tea", token="tea")]
        BOOKED.add("tea")
        items = [item async for item in team.stream(ANN, "tea", token="tea")]
    assert items[-1:] == ["booked"]


async def test_the_token_retries_from_another_participant(tmp_path):
    async with shop(tmp_path, durability="turn") as world:
        await world.join("desk", Desk("ann"), Clerk("main"), durability="turn")
        elsewhere = await world.join("web", durability="turn")
        assert await order(elsewhere) == "LookupError"
        assert await order(elsewhere) == "LookupError"
        BOOKED.add("tea")
        assert await order(elsewhere) == "confirmed"
    assert DONE == {"pay tea": 1}


class Till(Desk, kind="till"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> str:
        async with self.exchange(ctx, say, self.remember):
            with calling("1", "pay", "{}"):
                await ctx.step(perform, "pay")
            ctx.send("clerk/main", say)
            return confirm()


class Buyer(Agent, kind="buyer"):
    failure = Retry(attempts=1)

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        assert await ctx.call("till/ann", say) == "confirmed"


@pytest.mark.parametrize("target", ["till/ann", "buyer/ann"])
@pytest.mark.parametrize("durability", ["turn", "epoch"])
async def test_retries_of_a_dead_letter_between_crashes_repeat_nothing(durability, target, tmp_path):
    agents = [Till("ann"), Buyer("ann"), Clerk("main")]
    async with Cluster(agents, local=str(tmp_path), durability=durability) as cluster:

        async def crash():
            await cluster.advance("1m")
            epoch = await cluster.epoch() if durability == "epoch" else None
            await cluster.crash("p1")
            await (cluster.restore(epoch) if durability == "epoch" else cluster.resume())
            await cluster.idle()

        await cluster.client.ingest(target, Say("tea"), token="tea")
        for booked in ("nothing", "tea"):
            await crash()
            BOOKED.add(booked)
            await cluster.client.task("tea").retry_failed()
        await crash()
        assert (await cluster.client.task("tea").wait()).state == "done"
        assert DONE == {"pay": 1}
        assert cluster["clerk/main"].orders == ["tea"]
        assert cluster["till/ann"].closed == 0


def pay() -> str:
    """Pay for the order."""
    DONE["pay"] += 1
    with (current_workspace() / "receipts").open("a") as receipts:
        receipts.write("paid\n")
    return "paid"


def langgraph_kind(**settings):
    from langchain.agents import create_agent
    from langgraph.graph import START, MessagesState, StateGraph

    from cleancut.langgraph import kind

    agent = create_agent("openai:any", [pay])

    async def serve(state):
        output = await agent.ainvoke(state)
        confirm()
        return output

    return kind("desk", StateGraph(MessagesState).add_node(serve).add_edge(START, "serve").compile(), **settings)


def pydantic_kind(**settings):
    import pydantic_ai

    from cleancut.pydantic_ai import kind

    agent = pydantic_ai.Agent("openai-chat:any", tools=[pay])
    agent.output_validator(lambda _output: confirm())
    return kind("desk", agent, **settings)


def openai_kind(**settings):
    import agents

    from cleancut.openai_agents import kind

    class Hooks(agents.RunHooks):
        async def on_agent_end(self, *_):
            confirm()

    agent = agents.Agent("desk", tools=[agents.function_tool(pay)])
    return kind("desk", agent, hooks=Hooks(), run_config=agents.RunConfig(tracing_disabled=True), **settings)


@pytest.mark.thorough(but=["langgraph_kind", "pydantic_kind"])
@pytest.mark.parametrize("make", [langgraph_kind, pydantic_kind, openai_kind])
async def test_a_sleeping_conversation_of_each_adapter_is_retried(make, tmp_path, monkeypatch):
    def script(call):
        DONE[f"request {call.round}"] += 1
        return "confirmed" if call.round else [("pay", {})]

    with StandInModel(script) as model:
        for name, setting in model.environment.items():
            monkeypatch.setenv(name, setting)
        desk = make(workspace=str(tmp_path / "{name}"), undo=3)
        async with Participant(hosts=[desk], folder=tmp_path / "data") as team:
            assert await order(team) == "LookupError"
            assert await order(team) == "LookupError"
        BOOKED.add("tea")
        async with Participant(hosts=[desk], folder=tmp_path / "data") as team:
            stream = team.stream(ANN, "tea", token="tea")
            async for _ in stream:
                pass
            assert stream.reply == "confirmed"
            assert [line.role for line in await team.call(ANN, History())] == ["user", "call", "result", "assistant"]
            assert (tmp_path / "ann" / "receipts").read_text() == "paid\n"
            await team.undo(ANN, before="tea")
            assert await team.call(ANN, History()) == []
    assert DONE == {"pay": 1, "request 0": 1, "request 1": 1}
