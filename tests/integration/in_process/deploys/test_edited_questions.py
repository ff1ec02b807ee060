"""A workflow has one open question for each ``ctx.ask``, however deploys edit it while no script binds it."""

import asyncio
from contextlib import suppress

import pytest

from cleancut import Participant, Say, WorkflowContext, workflow
from tests.support.old_turns import without_scripts
from tests.support.waiting import until

PROGRAM = """
from cleancut import Say, WorkflowContext, workflow

@workflow
async def claim(ctx: WorkflowContext) -> bool:
    answer = await ctx.ask({text!r}, answer=bool, **{options!r})
    if "key" in {options!r} and {text!r} == "Pay?":  # a further use of the key shares the answer
        assert answer == await ctx.ask({text!r}, answer=bool, **{options!r})
    answers.append(answer)
    await ctx.receive(Say)
    return answer
"""
PLAIN = "Pay?", {}
EDITS = {"key": ("Pay?", {"key": "ok"}), "both": ("Approve?", {"key": "ok"})}


@pytest.fixture(autouse=True)
def _tolerant_rules():
    with without_scripts():
        yield


def is_asking(team, text):
    host = team._running().roster.get("claim/1")
    return host and any(asked.answer and text.encode() in asked.question for asked in host.questions.values())


@pytest.mark.thorough(but=[f"{edit}-{deploys}-no intent" for edit in EDITS for deploys in ("0101", "1010")])
@pytest.mark.parametrize("intent", [{}, {"intent": 5}], ids=["no intent", "intent"])
@pytest.mark.parametrize("deploys", ["0101", "1010", "101", "0111", "100101"])
@pytest.mark.parametrize("edit", EDITS)
async def test_an_edited_question_is_listed_once_and_keeps_its_answer(tmp_path, edit, deploys, intent):
    """The question is answered before the last deploy."""
    for number, version in enumerate(deploys):
        text, options = EDITS[edit] if version == "1" else PLAIN
        app = {"__name__": __name__, "answers": []}
        exec(PROGRAM.format(text=text, options=options | intent), app)
        async with Participant(hosts=[app["claim"]], folder=tmp_path) as team:
            run = await team.client.start(app["claim"], "1")
            await until(lambda app=app, text=text: app["answers"] or team.parked or is_asking(team, text))
            questions = (await run.status()).questions
            if number == len(deploys) - 1:
                assert app["answers"] == [True]
                assert questions == []
                await team.ingest("claim/1", Say("close"))
                assert await run.result() is True
                return
            assert [asked.question for asked in questions] == [text]
            if number == len(deploys) - 2:
                await team.client.answer(questions[0].token, True)
                await until(lambda app=app: app["answers"])


async def test_an_abandoned_question_with_a_key_does_not_get_the_next_answer(tmp_path):
    seen = []

    @workflow
    async def claim(ctx: WorkflowContext) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(0.05):
                seen.append(("manager", await ctx.ask("Manager?", key="manager")))
        seen.append(("deputy", await ctx.ask("Deputy?")))
        await ctx.receive(Say)

    async with Participant(hosts=[claim], folder=tmp_path) as team:
        run = await team.client.start(claim, "1")
        await until(lambda: is_asking(team, "Deputy?"))
        await team.client.answer((await run.status()).questions[-1].token, "yes")
        await until(lambda: seen)
    async with Participant(hosts=[claim], folder=tmp_path):
        await until(lambda: len(seen) > 1)
    assert seen == [("deputy", "yes")] * 2
