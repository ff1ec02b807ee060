"""The body of a function with ``yield`` does not run when it is called."""

import dataclasses
import functools

import pytest

from participant import Agent, DeadLetter, DeadLettered, handler, value
from tests.support.fakes.agents_world import AgentWorld


@dataclasses.dataclass
class Prompt:
    pass


def plain(self, ctx, prompt: Prompt):
    self.runs += 1
    yield "word"


async def streaming(self, ctx, prompt: Prompt):
    yield "word"


@functools.wraps(plain)
async def passing_on(*arguments):
    return plain(*arguments)


@functools.wraps(plain)
def running(*arguments):
    return list(plain(*arguments))


def world_with(function):
    class Chat(Agent, kind="chat"):
        failure = DeadLetter()
        runs = value(int, default=0)
        on_prompt = handler(function)

    return AgentWorld(Chat("a"))


@pytest.mark.parametrize("function", [plain, streaming, passing_on])
def test_a_handler_that_yields_fails_its_message(function):
    outcome = world_with(function).handle(Prompt())
    assert isinstance(outcome, DeadLettered)
    assert "has `yield`, so its body never runs" in outcome.reason


def test_decorator_may_drive_a_generator_handler(caplog):
    world = world_with(running)
    world.handle(Prompt())
    assert world.host.agent.runs == 1
    assert caplog.text == ""


def test_generator_hook_or_handler_causes_a_warning(caplog):
    class Chat(Agent):
        async def on_start(self, ctx):
            yield

        @handler
        def on_prompt(self, ctx, prompt: Prompt):
            yield

    assert "Chat.on_start has `yield`" in caplog.text
    assert "Chat.on_prompt has `yield`" in caplog.text
