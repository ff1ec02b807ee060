"""`Client`, `participant.client` and `cluster.client` behave alike, and `BlockingClient` mirrors them."""

import asyncio
import inspect
from annotationlib import Format
from dataclasses import dataclass

import pytest

from cleancut import (
    Agent,
    AnswerResult,
    BlockingClient,
    BlockingContext,
    BlockingTaskHandle,
    CallTimeout,
    Client,
    ConfigError,
    Context,
    Overloaded,
    Participant,
    Refused,
    TaskHandle,
    Unsavable,
    handler,
    value,
)
from cleancut.testing import Cluster
from participant.agents.persistence.code_digest import code_digest
from participant.runtime.api.ingress.input_gate import InputGate
from tests.support.waiting import open_question


@dataclass
class Deposit:
    cents: int


@dataclass
class Review:
    pass


@dataclass
class Transfer:
    to: str


class Account(Agent, kind="account"):
    balance = value(int, default=0)

    @handler
    async def on_deposit(self, ctx: Context, deposit: Deposit) -> int:
        ctx.stream(self.id)
        self.balance += deposit.cents
        return self.balance

    @handler
    async def on_review(self, ctx: Context, review: Review) -> Deposit:
        return await ctx.ask({"how": "much"}, answer=Deposit)

    @handler
    async def on_transfer(self, ctx: Context, transfer: Transfer) -> int:
        ctx.send(Savings.on_deposit, transfer.to, Deposit(1))
        return await asyncio.create_task(ctx.call(Savings.on_deposit, transfer.to, Deposit(10)))


class Savings(Account, kind="savings"):
    @handler(blocking=True)
    def on_transfer(self, ctx: BlockingContext, transfer: Transfer) -> int:
        ctx.send(Account.on_deposit, transfer.to, Deposit(1))
        return ctx.call(Account.on_deposit, transfer.to, Deposit(10))


KINDS = [Account, Savings]


@pytest.fixture(params=["http", "participant", "cluster"])
async def team(request, tmp_path):
    if request.param == "cluster":
        async with Cluster([], [], hosts=KINDS, local=str(tmp_path)) as cluster:
            yield cluster.client
        return
    folder = tmp_path / "bank"
    async with Participant(hosts=KINDS, folder=folder) as participant, Client(folder=folder) as client:
        yield client if request.param == "http" else participant.client


async def test_calls_by_handler_and_by_string_reach_the_same_agents(team):
    assert type(team) is Client
    assert not (await team.ingest(Account.on_deposit, "ann", Deposit(5), token="first")).duplicate
    assert (await team.ingest("account/ann", Deposit(5), token="first")).duplicate
    assert await team.call(Account.on_deposit, "account/ann", Deposit(2)) == 7
    stream = team.stream(Savings.on_deposit, "ann", Deposit(3))
    assert [item async for item in stream] == ["savings/ann"]
    assert stream.reply == 3

    assert await team.call(Account.on_transfer, "ann", Transfer("bob")) == 10
    assert await team.call(Savings.on_transfer, "ann", Transfer("bob")) == 10
    await team.wait_quiet()
    assert [await team.call(f"{kind}/bob", Deposit(0)) for kind in ("account", "savings")] == [11, 11]


async def test_questions_are_listed_answered_and_cancelled(team):
    await team.ingest(Account.on_review, "ann", Review(), token="review", call=True)
    await team.ingest(Account.on_review, "bob", Review())
    question = await open_question(team, "account/ann")
    await open_question(team, "account/bob")
    assert question.question == {"how": "much"}
    assert question.input_token == "review"
    assert len(await team.questions()) == 2

    with pytest.raises(Unsavable):
        await team.answer(question.token, "plenty")
    with pytest.raises(Refused, match="no question"):
        await team.answer("0" * 32, 1)
    assert await team.answer(question.token, {"cents": 4}) is AnswerResult.TAKEN
    assert await team.answer(question.token, Deposit(9)) is AnswerResult.DUPLICATE
    assert await team.call(Account.on_review, "ann", Review(), token="review") == Deposit(4)
    assert await team.cancel("account/bob")


async def test_a_participants_client_waits_out_backpressure(tmp_path, monkeypatch):
    take = InputGate.take
    refusals = []

    async def overloaded_at_first(*arguments, **options):
        if refusals:
            raise Overloaded(refusals.pop())
        return await take(*arguments, **options)

    monkeypatch.setattr(InputGate, "take", overloaded_at_first)
    async with Participant(hosts=KINDS, folder=tmp_path / "bank") as participant:
        team = participant.client
        refusals.append("full")
        await team.ingest("account/ann", Deposit(1))
        refusals.append("full")
        assert [item async for item in team.stream("account/ann", Deposit(1))] == ["account/ann"]
        refusals.append("full")
        assert await team.call("account/ann", Deposit(1)) == 3
        refusals += ["full"] * 1000
        with pytest.raises(Overloaded):
            await team.ingest("account/ann", Deposit(1), timeout=0.05)
        with pytest.raises(CallTimeout, match="full"):
            await team.call("account/ann", Deposit(1), timeout=0.05)
    with pytest.raises(Refused, match="has ended"):
        await team.questions()


async def test_the_questions_of_a_crashed_participant_are_reported_missing():
    async with Cluster(Account("ann"), Account("bob")) as cluster:
        await cluster.crash("p1")
        assert await cluster.client.questions("account/bob") == ()
        with pytest.raises(Refused, match="p1: it has crashed"):
            await cluster.client.questions(timeout=0.01)


@pytest.mark.parametrize(
    "arguments",
    [
        (Account.on_deposit, Deposit(1)),
        (Account.on_deposit, Deposit(1), "ann"),
        (Account.on_start, "ann", Deposit(1)),
        (Account, "ann", Deposit(1)),
        (Savings("ann").on_deposit, "ann", Deposit(1)),
        ("account/ann", Deposit(1), "token"),
    ],
)
async def test_a_malformed_call_names_both_forms(tmp_path, arguments):
    with pytest.raises(TypeError, match=r"AgentClass\.handler"):
        await Client(folder=tmp_path).call(*arguments)


async def test_inheriting_a_handler_changes_neither_overrides_nor_the_code_version():
    class Base(Agent):
        @handler
        def on_review(self, ctx: Context, review: Review) -> str:
            return self.id

    digest = code_digest.__wrapped__(Base)

    class Left(Base):
        pass

    class Right(Base):
        @handler
        def on_review(self, ctx: Context, review: Review) -> str:
            return super().on_review(ctx, review).upper()

    class Both(Left, Right):
        pass

    assert code_digest.__wrapped__(Base) == digest
    kinds = [Base, Left, Right, Both]
    async with Cluster(hosts=kinds) as cluster:
        replies = [await cluster.client.call(cls.on_review, "a", Review()) for cls in kinds]
    assert replies == ["base/a", "left/a", "RIGHT/A", "BOTH/A"]


def parameters_of(cls):
    methods = (name for name in dir(cls) if not name.startswith("_"))
    signatures = {name: inspect.signature(getattr(cls, name), annotation_format=Format.STRING) for name in methods}
    return {name: list(signature.parameters.values()) for name, signature in signatures.items()}


def test_the_blocking_client_has_the_same_methods_and_parameters():
    assert parameters_of(BlockingClient) == parameters_of(Client)
    assert parameters_of(BlockingTaskHandle) == parameters_of(TaskHandle)


async def test_tasks_are_listed_page_by_page_and_controlled(team, monkeypatch):
    monkeypatch.setattr("participant.clients.client._TASKS_PER_PAGE", 2)

    async def tokens(**filters):
        return [job.token async for job in team.tasks(**filters)]

    for token in "abc":
        await team.ingest(Account.on_transfer, "ann", Transfer("bob"), token=token, labels={"tenant": "north"})
        assert (await team.task(token).wait(timeout=60)).counts.done == 3
    await team.ingest(Account.on_review, "ann", Review(), token="review", labels={"tenant": "south"})
    await open_question(team, "account/ann")

    assert await tokens(labels={"tenant": "north"}) == ["c", "b", "a"]
    assert await tokens(state="waiting") == ["review"]
    with pytest.raises(ConfigError, match="state"):
        await tokens(state="faild")
    await team.task("review").cancel()
    assert (await team.task("review").wait(timeout=60)).state == "cancelled"


async def test_a_blocking_client_makes_typed_calls_and_waits_for_tasks(tmp_path):
    def script():
        with BlockingClient(folder=tmp_path / "bank") as team:
            team.ingest(Account.on_deposit, "ann", Deposit(1), token="first")
            assert team.call(Account.on_deposit, "ann", Deposit(1)) == 2
            assert list(team.stream(Savings.on_deposit, "ann", Deposit(1))) == ["savings/ann"]
            return [(job.token, job.wait(60).state) for job in team.tasks(prefix="first")]

    async with Participant(hosts=KINDS, folder=tmp_path / "bank"):
        assert await asyncio.to_thread(script) == [("first", "done")]
