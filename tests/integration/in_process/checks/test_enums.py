"""An enum in a result, an answer or captured state keeps its class or is refused."""

import contextlib
import enum
import tempfile
from collections import Counter
from dataclasses import dataclass
from typing import Any

import pydantic
import pytest
import sqlalchemy

from cleancut import (
    Agent,
    CallFailed,
    CallTimeout,
    Client,
    Happened,
    Participant,
    Retry,
    Say,
    handler,
    once,
    transaction,
    value,
    workflow,
)
from cleancut.testing import Cluster
from protocol.errors import Unsavable
from tests.support.waiting import until


class Color(enum.StrEnum):
    RED = "red"


@dataclass
class Paint:
    color: Color
    extra: Any = None


class Model(pydantic.BaseModel):
    extra: Any


class Desk(Agent, kind="desk"):
    failure = Retry(attempts=2)
    settings = value(dict[str, Any], default={})

    @handler(read_only=True)
    def on_paint(self, ctx, paint: Paint) -> dict:
        return {"color": paint.color}


def desk_with(script):
    class Scripted(Desk, kind="desk"):
        @handler
        async def on_say(self, ctx, say: Say):
            return await script(self, ctx)

    return Scripted("a")


@contextlib.asynccontextmanager
async def started(agent, *, durability="turn"):
    with tempfile.TemporaryDirectory() as folder:
        async with Cluster(agent, local=folder, durability=durability) as cluster:
            await cluster.send(agent.id, Say("go"))
            await cluster.advance(10)
            yield cluster


async def assert_stays_refused(cluster):
    for _ in range(2):
        (letter,) = cluster.dead_letters
        assert ".value" in letter.reason
        await cluster.epoch()
        await cluster.retry_dead_letters()
        await cluster.advance(10)


UNTYPED = [
    Color.RED,
    {"a": [Color.RED]},
    {Color.RED: 1},
    Counter([Color.RED]),
    Paint(Color.RED, Color.RED),
    Model(extra=Color.RED),
]


@pytest.mark.parametrize("result", UNTYPED, ids=repr)
async def test_a_refused_result_does_not_repeat_its_step(result):
    calls = []

    async def order():
        calls.append("order")
        return result

    async def script(desk, ctx):
        with contextlib.suppress(Exception):
            await ctx.step(order)

    async with started(desk_with(script)) as cluster:
        await assert_stays_refused(cluster)
        assert calls == ["order"]


async def test_a_refused_result_is_decoded_once_its_type_is_declared(tmp_path):
    calls = []
    results = []

    def program(declared):
        async def order() -> dict[str, declared]:
            calls.append("order")
            return {"color": Color.RED}

        async def script(desk, ctx):
            results.append(await ctx.step(order, intent="paint"))

        return Participant(desk_with(script), folder=tmp_path)

    async with program(Any) as team:
        with pytest.raises(CallFailed, match="return annotation"):
            await team.call("desk/a", Say("go"))
    for declared in (Any, Color):
        async with program(declared) as team:
            assert (await team.retry_dead_letters()).count == 1
            await team.wait_idle()
    assert calls == ["order"]
    assert [result["color"].name for result in results] == ["RED"]


@pytest.mark.parametrize(
    "result",
    [Color.RED, {"verdict": Color.RED, "text": "red", "more": [1, None, {"a": Color.RED}]}, Paint(Color.RED), "red"],
    ids=repr,
)
async def test_a_once_function_returns_its_enums_also_on_replay(result):
    calls = []
    results = []

    @once
    async def judge():
        calls.append("judge")
        return result

    async def script(desk, ctx):
        results.append(await judge())
        if ctx.attempt == 1:
            raise ConnectionError

    async with started(desk_with(script)) as cluster:
        assert cluster.dead_letters == ()
    assert calls == ["judge"]
    assert [*map(repr, results)] == [repr(result)] * 2


async def test_a_result_with_a_declared_enum_passes():
    async with started(desk_with(lambda desk, ctx: ctx.step(lambda: Paint(Color.RED)))) as cluster:
        assert await cluster.call("desk/a", Say("go")) == Paint(Color.RED)


async def test_a_transaction_with_a_refused_result_is_rolled_back(tmp_path):
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/db", poolclass=sqlalchemy.NullPool)
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE orders (number INTEGER)")

    @transaction(engine)
    def order(connection) -> dict:
        connection.exec_driver_sql("INSERT INTO orders VALUES (1)")
        return {"color": Color.RED}

    async with started(desk_with(lambda desk, ctx: ctx.step(order))) as cluster:
        await assert_stays_refused(cluster)
    with engine.connect() as connection:
        assert not connection.exec_driver_sql("SELECT * FROM orders").all()


async def test_a_settled_result_is_refused():
    async def order():
        raise ConnectionError

    async with started(desk_with(lambda desk, ctx: ctx.step(order))) as cluster:
        (parked,) = cluster.participant_of("desk/a").parked
        with pytest.raises(Unsavable, match="under Any"):
            await cluster.settle(parked.token, Happened(Color.RED))
        await cluster.settle(parked.token, Happened("red"))


@pytest.mark.parametrize("message", [Say("go"), Paint(Color.RED)], ids=["turn", "read"])
async def test_a_reply_is_refused(message):
    async def script(desk, ctx):
        return [Color.RED]

    async with Cluster(desk_with(script)) as cluster:
        with pytest.raises(CallFailed, match="under Any"):
            await cluster.call("desk/a", message)


async def test_a_workflows_result_is_refused():
    calls = []

    async def order():
        calls.append("order")

    @workflow(failure=Retry(attempts=2))
    async def paint(ctx) -> dict:
        await ctx.step(order)
        return {"color": Color.RED}

    async with Cluster(hosts=[paint], durability="turn") as cluster:
        await cluster.client.start(paint, "a")
        await cluster.advance(10)
        (letter,) = cluster.dead_letters
        assert "under Any" in letter.reason
        assert calls == ["order"]


async def test_an_enum_is_refused_at_an_intermediate_commit():
    async def script(desk, ctx):
        if not ctx.committed:
            desk.settings["color"] = Color.RED
            await ctx.commit()

    async with started(desk_with(script)) as cluster:
        await assert_stays_refused(cluster)
        assert cluster["desk/a"].settings == {}


@pytest.mark.parametrize("sender", ["participant", "its client", "separate client"])
async def test_a_refused_answer_leaves_its_question_open(tmp_path, sender):
    answers = []

    async def script(desk, ctx):
        answers.append(await ctx.ask("Which?", answer=Paint))

    async with (
        Participant(desk_with(script), folder=tmp_path) as team,
        Client(folder=tmp_path) as client,
    ):
        await team.ingest("desk/a", Say("go"))
        await until(team.questions)
        (question,) = team.questions()
        answer = {"participant": team, "its client": team.client, "separate client": client}[sender].answer
        for untyped in (Paint(Color.RED, Color.RED), {"color": Color.RED, "extra": [Color.RED]}):
            with pytest.raises(Unsavable, match="under Any"):
                await answer(question.token, untyped)
        await answer(question.token, {"color": Color.RED})
        await until(lambda: answers)
        assert answers[0].color is Color.RED


async def test_a_client_refuses_a_message(tmp_path):
    async with Client(folder=tmp_path) as client:
        with pytest.raises(Unsavable, match="under Any"):
            await client.ingest("desk/a", Paint(Color.RED, Color.RED))


class Light(Agent, kind="light"):
    """Its name says where it gets an enum."""

    def __init__(self, name):
        super().__init__(name)
        self.color = Color.RED if name == "init" else ""

    def capture(self):
        return {"color": self.color}

    def restore(self, state):
        self.color = state["color"]

    @handler
    def on_say(self, ctx, say: Say) -> None:
        if (self.name, say.text) == ("handler", "go"):
            self.color = Color.RED


@pytest.mark.parametrize("durability", ["turn", "epoch"])
async def test_a_captured_enum_fails_only_the_turn_that_sets_it(durability):
    async with started(Light("handler"), durability=durability) as cluster:
        await assert_stays_refused(cluster)
        await cluster.call("light/handler", Say("harmless"))


@pytest.mark.parametrize("durability", ["turn", "epoch"])
async def test_a_captured_enum_from_init_fails_the_start_and_no_epoch(durability):
    async with started(Light("init"), durability=durability) as cluster:
        for _ in range(2):
            with pytest.raises(CallTimeout, match="plain value"):
                await cluster.call("light/init", Say("harmless"), timeout=5)
            await cluster.epoch()
            await cluster.crash("p1")
            await (cluster.resume() if durability == "turn" else cluster.restore())


def local_member():
    class Verdict(enum.StrEnum):
        BLOCK = "block"

    return Verdict.BLOCK


@pytest.mark.parametrize("result", [local_member(), Paint(Color.RED, Color.RED), Model(extra=Color.RED)], ids=repr)
async def test_a_once_function_is_refused_an_enum_that_would_lose_its_class(result):
    calls = []

    @once
    async def judge():
        calls.append("judge")
        return result

    async with started(desk_with(lambda desk, ctx: judge())) as cluster:
        await assert_stays_refused(cluster)
    assert calls == ["judge"]
