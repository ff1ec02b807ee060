"""A stored result is refused if a field that its class has gained would differ at each read."""

import contextlib
import datetime
import decimal
import uuid
from dataclasses import dataclass, field, make_dataclass

import msgspec
import pydantic
import pytest

from cleancut import Agent, Context, Participant, Say, WorkflowContext, handler, value, workflow
from cleancut.testing import Cluster
from participant.state.dropped_fields import read_reply
from participant.state.encoding.schema import Schema
from tests.support.old_turns import as_earlier_release
from tests.support.waiting import until

CENTS = 500


def dataclass_with(**added):
    fields = [(name, declared, field(default_factory=factory)) for name, (declared, factory) in added.items()]
    return make_dataclass("Receipt", [("cents", int), *fields])


def struct_with(**added):
    fields = [(name, declared, msgspec.field(default_factory=factory)) for name, (declared, factory) in added.items()]
    return msgspec.defstruct("Receipt", [("cents", int), *fields], array_like=True)


def model_with(**added):
    fields = {name: (declared, pydantic.Field(default_factory=factory)) for name, (declared, factory) in added.items()}
    return pydantic.create_model("Receipt", cents=(int, ...), **fields)


def read(before, now):
    data = Schema(dict[str, list[before]]).encode({"ann": [before(cents=CENTS)]}, "", "")
    return read_reply(Schema(dict[str, list[now]]), data, for_client=True)["ann"][0]


@pytest.mark.parametrize("make", [dataclass_with, struct_with, model_with])
@pytest.mark.parametrize("added", [(uuid.UUID, uuid.uuid4), (datetime.date, datetime.date.today)])
def test_only_a_result_that_lacks_the_field_is_refused(make, added):
    now = make(added=added)
    with pytest.raises(ValueError, match=r"Receipt\.added was added.*fresh-default"):
        read(make(), now)
    assert read(now, now).cents == CENTS


@pytest.mark.parametrize("make", [dataclass_with, struct_with, model_with])
@pytest.mark.parametrize("added", [(list[str], list), (list[str], lambda: ["EUR"]), (decimal.Decimal, decimal.Decimal)])
def test_a_factory_that_always_gives_the_same_passes(make, added):
    assert read(make(), make(added=added)).added == added[1]()


async def test_a_workflows_result_is_read_again_once_its_field_has_a_constant_default(tmp_path):
    async def result(receipt, *, start=False):
        @workflow
        async def sale(ctx: WorkflowContext) -> receipt:
            return receipt(CENTS)

        async with Participant(hosts=[sale], folder=tmp_path) as shop:
            run = await shop.client.start(sale, "1") if start else shop.client.workflow(sale, "1")
            return await run.result()

    await result(dataclass_with(), start=True)
    with pytest.raises(ValueError, match="fresh-default"):
        await result(dataclass_with(id=(uuid.UUID, uuid.uuid4)))
    assert (await result(make_dataclass("Receipt", [("cents", int), ("id", uuid.UUID | None, None)]))).cents == CENTS


class Till(Agent, kind="till"):
    cents = value(int, default=0)
    receipt = None

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        def charge():
            return Till.receipt(CENTS)

        charge.__annotations__ = {"return": Till.receipt}
        receipt = await ctx.step(charge)
        await ctx.ask("Book it?")
        self.cents += receipt.cents


@pytest.mark.parametrize("is_old", [False, True])
async def test_a_replay_does_not_get_another_result_unless_an_earlier_release_began_it(tmp_path, is_old):
    Till.receipt = dataclass_with()
    async with Cluster(Till("main"), local=str(tmp_path), durability="turn") as cluster:
        with as_earlier_release(3) if is_old else contextlib.nullcontext():
            await cluster.send("till/main", Say("go"))
            await cluster.idle()
        Till.receipt = dataclass_with(id=(uuid.UUID, uuid.uuid4))
        await cluster.crash("p1")
        await cluster.resume()
        await cluster.idle()
        if not is_old:
            assert "fresh-default" in cluster.participant_of("till/main").stopped["till/main"]
            Till.receipt = dataclass_with()
            await cluster.resume_agent("till/main")
            await cluster.idle()
        (question,) = cluster.questions()
        await cluster.answer(question.token, True)
        await cluster.idle()
        assert cluster["till/main"].cents == CENTS


@dataclass
class Refund:
    cents: int


@dataclass
class FreshRefund(Refund):
    id: uuid.UUID = field(default_factory=uuid.uuid4)


@dataclass
class SteadyRefund(Refund):
    currencies: list[str] = field(default_factory=lambda: ["EUR"])


async def test_a_replay_does_not_get_another_answer(tmp_path):
    def program(refund):
        class Desk(Agent, kind="desk"):
            @handler
            async def on_say(self, ctx: Context, say: Say) -> None:
                answer = await ctx.ask("How much?", answer=refund)
                await ctx.ask("Book it?")
                booked.append(answer.cents)

        return Participant(Desk("a"), folder=tmp_path)

    async def token_of(team, text):
        return await until(lambda: next((asked.token for asked in team.questions() if asked.question == text), None))

    booked = []
    async with program(Refund) as team:
        await team.ingest("desk/a", Say("go"))
        await team.answer(await token_of(team, "How much?"), {"cents": CENTS})
        await token_of(team, "Book it?")
    async with program(FreshRefund) as team:
        (letter,) = await until(lambda: team.dead_letters)
        assert "fresh-default" in letter.reason
    async with program(SteadyRefund) as team:
        await team.retry_dead_letters()
        await team.answer(await token_of(team, "Book it?"), True)
        await until(lambda: booked)
    assert booked == [CENTS]
