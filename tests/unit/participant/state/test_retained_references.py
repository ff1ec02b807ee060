"""A write through an object that was kept from an earlier turn fails its turn, and nothing else does."""

import dataclasses
from collections.abc import Callable

import msgspec
import numpy as np
import pydantic
import pytest

from participant import Agent, DeadLetter, handler, keyed, value
from participant.agents.failures.policies import DeadLettered
from tests.support.fakes.agents_world import AgentWorld


@dataclasses.dataclass
class Talk:
    lines: list[str]


class Packed(msgspec.Struct):
    lines: list[str]


class Model(pydantic.BaseModel):
    lines: list[str]


@dataclasses.dataclass
class Go:
    lines: list[str]


LONG = [f"line {number}" for number in range(5000)]


def run(*turns: Callable[[Agent], object]) -> tuple[Agent, list[str]]:
    """Give a new agent of a new class these turns. Return it, and the errors of the check `kept-reference`."""
    waiting = list(turns)

    class Chat(Agent, kind="chat"):
        failure = DeadLetter()
        history = value(list[str], default=[])
        long = value(list[str], default=LONG)
        talk = value(Talk, default=Talk([]))
        long_talk = value(Talk, default=Talk(LONG))
        talks = value(list[Talk], default=[Talk([f"{number}" * 50]) for number in range(2000)])
        packed = value(Packed, default=Packed([]))
        model = value(Model, default=Model(lines=[]))
        by_name = value(dict[str, list[str]], default={"ann": []})
        pair = value(tuple[str, list[str]], default=("ann", []))
        chats = keyed(str, list[str])
        weights = value(np.ndarray, default=np.zeros(100_000))
        layers = value(dict[str, np.ndarray], default={"first": np.zeros(3)})

        def __init__(self, name):
            super().__init__(name)
            self.chats["ann"] = []

        @handler
        def on_go(self, ctx, go: Go):
            self._message = go if waiting[0] is save_message else None
            waiting.pop(0)(self)

    world = AgentWorld(Chat("a"))
    results = [world.handle(Go([])) for _ in turns]
    reasons = [result.reason for result in results if isinstance(result, DeadLettered)]
    assert all("kept-reference" in reason or reason.startswith("ValueError") for reason in reasons), reasons
    return world.host.agent, [reason for reason in reasons if "kept-reference" in reason]


def save_message(chat):
    chat.history = chat._message.lines
    chat._message = None


def keep(get):
    return lambda chat: setattr(chat, "_kept", get(chat))


def write(chat):
    chat._kept.append("lost")


def idle(chat):
    pass


@pytest.mark.parametrize(
    ("field", "get"),
    [
        ("history", lambda chat: chat.history),
        ("long", lambda chat: chat.long),
        ("talk", lambda chat: chat.talk.lines),
        ("long_talk", lambda chat: chat.long_talk.lines),
        ("packed", lambda chat: chat.packed.lines),
        ("model", lambda chat: chat.model.lines),
        ("by_name", lambda chat: chat.by_name["ann"]),
        ("chats", lambda chat: chat.chats["ann"]),
        ("chats", lambda chat: chat.chats.setdefault("bob", [])),
    ],
)
def test_a_write_through_a_stale_reference_fails_each_time(field, get):
    chat, errors = run(keep(get), idle, write, write)
    assert len(errors) == 2
    assert all(f"kept from self.{field} in an earlier turn" in error for error in errors)
    assert "lost" not in repr([getattr(chat, field), dict(chat.chats)])


def test_a_write_to_a_stale_record_fails_after_many_turns():
    _, (error,) = run(
        *[lambda chat: chat.talk] * 6, keep(lambda chat: chat.talk), lambda chat: setattr(chat._kept, "lines", ["lost"])
    )
    assert "changed a Talk that it kept from self.talk" in error


def test_a_write_to_a_list_in_a_stale_tuple_fails():
    _, (error,) = run(keep(lambda chat: chat.pair), lambda chat: chat._kept[1].append("lost"))
    assert "kept from self.pair" in error


def test_a_stale_write_fails_even_if_the_turn_reads_the_field():
    _, (error,) = run(keep(lambda chat: chat.history), lambda chat: (chat.history, write(chat)))
    assert "self.history" in error


def train(chat):
    chat._kept[-1] += 1


def train_and_assign(chat):
    train(chat)
    chat.weights = chat._kept


@pytest.mark.parametrize("before", [0, 20])
@pytest.mark.parametrize(
    ("field", "get"), [("weights", lambda chat: chat.weights), ("layers", lambda chat: chat.layers["first"])]
)
def test_a_write_to_a_stale_array_fails(field, get, before):
    _, (error,) = run(keep(get), *[idle] * before, train, *[idle] * before)
    assert f"changed a ndarray that it kept from self.{field}" in error


def write_and_assign(chat):
    write(chat)
    chat.history = chat._kept


def write_and_fail(chat):
    write(chat)
    raise ValueError


def change_an_item(chat):
    chat.talks[-1].lines.append("more")


@pytest.mark.parametrize(
    "turns",
    [
        (keep(lambda chat: chat.history), lambda chat: chat.history.append("a"), idle),
        (keep(lambda chat: list(chat.history)), write),
        (keep(lambda chat: chat.history), write_and_assign, write_and_assign, idle),
        (keep(lambda chat: chat.history), write_and_fail, idle),
        (keep(lambda chat: chat.weights), *[train_and_assign, idle, idle] * 6),
        (keep(lambda chat: chat.talks), change_an_item, idle, change_an_item),
        (save_message, lambda chat: chat.history.append("a")),
    ],
)
def test_no_turn_fails_if_nothing_is_lost(turns):
    _, errors = run(*turns)
    assert errors == []


def use_all(chat):
    chat.talk.lines.append("a")
    chat.chats["ann"].append("a")
    return chat.history, chat.long, chat.long_talk, chat.talks, chat.packed, chat.model, chat.by_name


@pytest.mark.parametrize("turns", [(use_all, use_all), (keep(use_all), idle, keep(idle), idle), (save_message, idle)])
def test_what_the_program_does_not_hold_is_not_watched(turns):
    chat, _ = run(*turns)
    assert chat._cc_state.kept.references == {}
