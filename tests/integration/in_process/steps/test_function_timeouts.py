"""The time limit of a step whose ``timeout=`` goes to its function."""

import asyncio
import math
from datetime import timedelta

import pytest

from cleancut import Agent, Context, Participant, Say, handler
from participant.agents.steps.options import StepOptions, step_call
from participant.agents.steps.rules import TurnSteps
from protocol import checks
from protocol.limits import STEP_SECONDS


async def download(timeout: object) -> None:
    await asyncio.Event().wait()


def limit_of(timeout, *, strict, function=download):
    enabled = checks.enabled(strict=strict)
    return step_call("a/b", TurnSteps(), function, (), {}, StepOptions(timeout=timeout), None, enabled).default_seconds


@pytest.mark.parametrize(
    ("timeout", "at_level_two", "below"),
    [
        (30, STEP_SECONDS + 30, STEP_SECONDS + 30),
        ("2h", STEP_SECONDS + 7200, None),
        (timedelta(hours=2), STEP_SECONDS + 7200, None),
        ((3, 30), STEP_SECONDS, None),
        ("soon", STEP_SECONDS, None),
        (timedelta(0), None, None),
        (None, None, None),
        (0, None, None),
        (-1, None, None),
        (math.inf, None, None),
    ],
)
def test_the_limit_depends_on_the_timeout_and_the_level(timeout, at_level_two, below):
    assert limit_of(timeout, strict=2) == at_level_two
    assert limit_of(timeout, strict=True) == below
    assert limit_of(timeout, strict=False) == below


def test_the_log_warns_once_of_a_step_that_is_left_without_a_limit(caplog):
    async def upload(**keywords: object) -> None: ...

    limit_of("2h", strict=2, function=upload)
    limit_of(None, strict=True, function=upload)
    assert not caplog.text

    limit_of("2h", strict=True, function=upload)
    limit_of("3h", strict=True, function=upload)
    assert caplog.text.count("[check: unlimited-step]") == 1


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
    async with Participant(hosts=[Downloader], folder=tmp_path, strict=2) as team:
        assert "took longer than 0.03 s" in await team.call("downloader/a", Say("20ms"))
