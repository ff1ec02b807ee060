"""The time limit of a step whose ``timeout=`` goes to its function."""

import asyncio
import math
from datetime import timedelta

import pytest

from cleancut import Agent, Context, Participant, Say, handler
from participant.agents.steps.options import StepOptions, step_call
from participant.agents.steps.rules import TurnSteps
from protocol.limits import STEP_SECONDS


async def download(timeout: object) -> None:
    await asyncio.Event().wait()


def limit_of(timeout):
    return step_call("a/b", TurnSteps(), download, (), {}, StepOptions(timeout=timeout), None).default_seconds


@pytest.mark.parametrize(
    ("timeout", "limit"),
    [
        (30, STEP_SECONDS + 30),
        ("2h", STEP_SECONDS + 7200),
        (timedelta(hours=2), STEP_SECONDS + 7200),
        ((3, 30), STEP_SECONDS),
        ("soon", STEP_SECONDS),
        (timedelta(0), None),
        (None, None),
        (0, None),
        (-1, None),
        (math.inf, None),
    ],
)
def test_the_limit_depends_on_the_timeout(timeout, limit):
    assert limit_of(timeout) == limit


class Downloader(Agent, kind="downloader"):
    @handler
    async def on_say(self, ctx: Context, timeout: Say) -> str:
        try:
            await ctx.step(download, timeout=timeout.text, repeatable=True)
        except TimeoutError as error:
            return str(error)
        return "downloaded"


async def test_a_function_that_ignores_its_timeout_is_ended(tmp_path, monkeypatch):
    monkeypatch.setattr("participant.agents.steps.options.STEP_SECONDS", 0.01)
    async with Participant(hosts=[Downloader], folder=tmp_path) as team:
        assert "took longer than 0.03 s" in await team.call("downloader/a", Say("20ms"))
