"""Unions, results without an annotation, defaults that need cloudpickle, and the id of a message, in agents
that run.
"""

from collections import Counter
from dataclasses import dataclass
from fractions import Fraction
from socket import socket
from typing import Any

import pydantic
import pytest

from cleancut import Agent, CallFailed, DeadLetter, Participant, handler, keyed, value
from participant.agents.calls.answer_types import encode_answer
from participant.agents.steps.results import encode_unannotated, read_result
from participant.state.encoding.schema import Schema
from protocol.errors import Unsavable


@dataclass
class Said:
    text: str


@dataclass
class Thought:
    text: str


class Completion(pydantic.BaseModel):
    text: str


@dataclass
class Add:
    entries: list[Said | Thought]


class Chat(Agent, kind="chat"):
    history = value(list[Said | Thought | Completion], default=[])
    by_number = keyed(int, Said | Thought)

    @handler
    async def on_add(self, ctx, add: Add) -> list[Said | Thought | Completion]:
        if add.entries:
            self.history += [*add.entries, await ctx.step(lambda: Completion(text="hi"), repeatable=True)]
            self.by_number[1] = add.entries[-1]
            return []
        return [*self.history, self.by_number[1]]


async def test_a_long_history_of_several_types_survives_a_restart(tmp_path):
    entries = [(Said, Thought)[number % 2](str(number)) for number in range(3000)]
    async with Participant(Chat("ann"), folder=tmp_path) as host:
        for _ in range(2):
            await host.call("chat/ann", Add(entries))
    async with Participant(Chat("ann"), folder=tmp_path) as host:
        assert await host.call("chat/ann", Add([])) == [*[*entries, Completion(text="hi")] * 2, entries[-1]]


@pytest.mark.parametrize(
    "result",
    [
        Said("a"),
        [Said("a"), Thought("a"), None],
        {"messages": [Completion(text="a")], "usage": {"tokens": 3}},
        (Said("a"), 3),
        {"__result_type__": [f"{__name__}:Said"], "__value__": {"text": "plain data chooses no class"}},
    ],
)
def test_a_result_without_annotation_keeps_its_classes(result):
    assert read_result(Schema(Any), encode_unannotated(result, "chat/ann", "result")) == result


def test_plain_reply_has_no_union_tag():
    assert encode_answer([{"text": "a"}], list[Said | Thought | dict[str, str]], "chat/ann")[0] == '["list"]'


def test_a_recorded_result_fits_an_annotation_that_came_later():
    assert read_result(Schema(Said), encode_unannotated(Said("a"), "chat/ann", "result")) == Said("a")


def test_a_result_whose_class_a_restart_would_not_find_is_refused():
    @dataclass
    class Local:
        text: str

    with pytest.raises(Unsavable, match="declare its type"):
        encode_unannotated(Local("a"), "chat/ann", "result")


class Session(pydantic.BaseModel, arbitrary_types_allowed=True):
    connection: socket


@pytest.mark.parametrize(("given", "result"), [("OnlyForTypeCheckers", socket), (int, Session), (int, Said | socket)])
async def test_a_result_that_cannot_be_saved_is_found_before_the_call(tmp_path, given, result):
    paid = []

    def connect(options: given) -> result:
        paid.append(options)

    class Caller(Agent, kind="caller"):
        failure = DeadLetter()

        @handler
        async def on_said(self, ctx, said: Said):
            await ctx.step(connect, 1)

    async with Participant(Caller("a"), folder=tmp_path) as host:
        with pytest.raises(CallFailed, match="what it returns cannot be recorded"):
            await host.call("caller/a", Said(""))
    assert not paid


def test_a_cloudpickle_agent_may_have_any_default_and_each_gets_its_own():
    class Scorer(Agent, kind="scorer", serializer="cloudpickle"):
        share = value(Fraction, default=Fraction(1, 3))
        counts = value(dict, default=Counter(a=1))
        rule = value(Any, default=lambda: 7)

    one = Scorer("a")
    other = Scorer("b")
    one.counts["b"] += 1
    assert other.share == Fraction(1, 3)
    assert other.counts == Counter(a=1)
    assert other.rule() == 7
    with pytest.raises(TypeError, match=r"Plain\.counts: default of type collections\.Counter"):

        class Plain(Agent, kind="plain"):
            counts = value(dict, default=Counter(a=1))


@dataclass
class Seen:
    ids: dict[bytes, bytes]


class Noter(Agent, kind="noter"):
    failure = DeadLetter()
    last = value(bytes, default=b"")
    loose = value(Any, default=None)
    seen = keyed(bytes, bytes)

    @handler
    async def on_said(self, ctx, said: Said) -> tuple[str, bytes, Seen]:
        self.last = self.seen[ctx.message_id] = ctx.message_id
        self.loose = [ctx.message_id]
        echoed = await ctx.step(lambda given: given, ctx.message_id, key=ctx.message_id, repeatable=True)
        return (
            f"{ctx.message_id} {ctx.message_id:.4} {ctx.message_id!s}",
            echoed,
            Seen({ctx.message_id: ctx.message_id}),
        )


async def test_the_id_of_a_message_prints_as_text_and_is_saved_as_bytes(tmp_path):
    async with Participant(noter := Noter("a"), folder=tmp_path) as host:
        text, echoed, seen = await host.call("noter/a", Said(""))
        assert text == f"{echoed.hex()} {echoed.hex()[:4]} {echoed.hex()}"
        kept = [echoed, noter.last, *noter.loose, *next(iter(noter.seen.items())), *seen.ids]
        assert {(type(item), item) for item in kept} == {(bytes, echoed)}
