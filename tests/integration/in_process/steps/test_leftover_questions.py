"""A turn that has ended leaves no open question, and reports the recorded questions that it has skipped.

Each test starts a turn under one body, and continues it under another.
"""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from cleancut import (
    Agent,
    Context,
    DeadLetter,
    Refused,
    Rejected,
    Retry,
    Say,
    WorkflowContext,
    current,
    handler,
    workflow,
)
from cleancut.testing import Cluster
from participant.runtime.execution.steps.questions import Questions
from protocol.control.operator_requests import ReadRecords
from protocol.offline.history import Lookup

WARNING = "of the questions that an earlier run had asked"


class Release:
    body = None


class Desk(Agent, kind="desk"):
    failure = Retry(attempts=100, order="sender")

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        if say.text == "set timer":
            ctx.after(1, Say("go"), key="timer")
        elif say.text == "cancel timer":
            ctx.cancel_timer("timer")
        else:
            await Release.body(ctx)


class Fragile(Desk, kind="fragile"):
    failure = DeadLetter()


@workflow
async def purchase(ctx: WorkflowContext, say: Say) -> None:
    await Release.body(ctx)


async def order() -> None:
    pass


async def review() -> None:
    if Release.body is not reviews_without_asking:
        await current().ask("Approve?")
        await current().ask("Sure?")


async def asks(ctx):
    await ctx.ask("Approve?")


async def asks_twice(ctx):
    await ctx.ask("Approve?")
    await ctx.ask("Sure?")


async def asks_by_key(ctx):
    await ctx.ask("Approve?", key="order-7")


async def asks_in_task(ctx):
    await asyncio.create_task(asks(ctx))


async def asks_in_step(ctx):
    await ctx.step(review, idempotent=True)


async def reviews_without_asking(ctx):
    await ctx.step(review, idempotent=True)


async def gives_up(ctx, **options):
    question = asyncio.create_task(ctx.ask("Approve?", **options))
    await ctx.sleep(5)
    question.cancel()
    with suppress(asyncio.CancelledError):
        await question


async def gives_up_and_fails(ctx):
    await gives_up(ctx)
    raise ValueError


async def does_nothing(ctx):
    pass


async def orders(ctx):
    await ctx.step(order, idempotent=True)


async def rejects(ctx):
    raise Rejected("no")


async def commits(ctx):
    if not ctx.committed:
        await ctx.commit()
    await ctx.sleep(3600)


class Rig:
    def __init__(self, cluster, agent):
        self.cluster = cluster
        self.agent = agent

    async def deploy(self, body, durability="turn"):
        await self.cluster.crash(self.cluster.participant_of(self.agent).id)
        Release.body = body
        await (self.cluster.resume() if durability == "turn" else self.cluster.restore())
        await self.cluster.advance(1)
        await self.accept_code()

    async def accept_code(self):
        """An edit that skips a question holds its turn, until an operator accepts it."""
        if held := await self.cluster.client.blocked_turns(cause="held"):
            await self.cluster.client.accept_code(held)
            await self.cluster.advance(1)

    async def listed(self):
        """The questions of the HTTP API, the CLI and the web UI, which come from the effect ledger."""
        entries = await self.cluster.participant_of(self.agent)._running().steps.entries()
        return [entry.token for entry in entries if entry.kind == "question" and entry.closed_after < 0]

    async def assert_withdrawn(self, token):
        assert await self.listed() == []
        assert not self.cluster.questions()
        with pytest.raises(Refused, match="was withdrawn: its turn has ended"):
            await self.cluster.participant_of(self.agent).answer(token, False)

    async def skipped(self):
        history = self.cluster.participant_of(self.agent)._running().history
        lookup = Lookup(*history.source())
        lookup.take(await history.unstored(ReadRecords(agent=self.agent, limit=100)))
        turns = lookup.agent(self.agent, "", before=0, limit=100).turns
        return [step for turn in turns for step in turn.steps if step.state == "skipped"]


@asynccontextmanager
async def started(folder, body, agent="desk/1", text="go", **options):
    """Yield the rig and the token of the first question."""
    Release.body = body
    async with Cluster(hosts=[Desk, Fragile, purchase], local=folder, **{"durability": "turn", **options}) as cluster:
        await cluster.epoch()
        await cluster.client.ingest(agent, Say(text), token="job")
        await cluster.advance(2)
        yield Rig(cluster, agent), cluster.questions()[0].token


@pytest.mark.parametrize("agent", ["desk/1", "purchase/1"])
@pytest.mark.parametrize("edited", [does_nothing, orders, rejects])
async def test_an_open_question_that_an_edit_skips_is_withdrawn_and_reported(tmp_path, caplog, edited, agent):
    async with started(tmp_path, asks, agent) as (rig, token):
        await rig.deploy(edited)
        await rig.assert_withdrawn(token)
        assert [step.arguments for step in await rig.skipped()] == ["'Approve?'"]
    assert caplog.text.count(WARNING) == 1


@pytest.mark.parametrize("durability", ["turn", "epoch"])
@pytest.mark.parametrize("is_in_epoch", [False, True], ids=["only in the ledger", "in an epoch"])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (asks, commits),
        (asks, does_nothing),
        (asks_by_key, orders),
        (asks_in_task, orders),
        (asks_in_step, reviews_without_asking),
        (asks_in_step, does_nothing),
    ],
)
async def test_each_form_of_a_skipped_question_is_withdrawn(tmp_path, caplog, old, new, is_in_epoch, durability):
    async with started(tmp_path, old, durability=durability) as (rig, token):
        if is_in_epoch:
            await rig.cluster.epoch()
        await rig.deploy(new, durability)
        await rig.cluster.client.ingest(rig.agent, Say("go"), token="job")  # in case the rollback has lost it
        await rig.cluster.advance(1)
        await rig.accept_code()
        await rig.assert_withdrawn(token)
        assert [step.arguments for step in await rig.skipped()] == ["'Approve?'"]
    assert caplog.text.count(WARNING) == 1


@pytest.mark.parametrize("agent", ["desk/1", "purchase/1"])
@pytest.mark.parametrize(
    ("old", "new"), [(asks_twice, orders), (asks_twice, does_nothing), (asks_in_step, reviews_without_asking)]
)
async def test_a_skipped_refusal_shows_in_the_history(tmp_path, caplog, old, new, agent):
    async with started(tmp_path, old, agent) as (rig, token):
        await rig.cluster.answer(token, False)
        await rig.cluster.advance(1)
        await rig.deploy(new)
        refused, unanswered = await rig.skipped()
        assert (refused.summary, refused.result) == ("skipped, although it was answered", False)
        assert (unanswered.summary, unanswered.arguments) == ("skipped", "'Sure?'")
    assert f"skipped 2 {WARNING}, of which 1 had an answer" in caplog.text


async def test_a_sleeping_workflow_that_skips_its_question_refuses_the_answer(tmp_path, monkeypatch):
    withdraw_now = Questions.withdraw_now

    async def withdraw_slowly(*arguments, **keywords):
        await asyncio.sleep(0.3)  # a slow ledger, so that the answer would always come first
        await withdraw_now(*arguments, **keywords)

    monkeypatch.setattr(Questions, "withdraw_now", withdraw_slowly)
    async with started(tmp_path, asks, "purchase/1", idle_after=1) as (rig, token):
        for _ in range(3):
            await rig.cluster.advance(60)
            await rig.cluster.epoch()
        assert rig.cluster.participant_of(rig.agent)._running().roster.get(rig.agent) is None
        await rig.deploy(orders)
        with pytest.raises(Refused):
            await rig.cluster.answer(token, False)
        await rig.accept_code()
        await rig.assert_withdrawn(token)
        assert [step.arguments for step in await rig.skipped()] == ["'Approve?'"]


async def test_a_retry_keeps_the_question_until_it_takes_another_branch(tmp_path, caplog):
    async with started(tmp_path, gives_up_and_fails) as (rig, token):
        await rig.cluster.advance(20)
        assert await rig.listed() == [token]
        Release.body = does_nothing
        await rig.cluster.advance(120)
        await rig.assert_withdrawn(token)
        assert len(await rig.skipped()) == 1
    assert caplog.text.count(WARNING) == 1


async def test_a_cancelled_timer_takes_the_question_of_its_failed_turn_along(tmp_path, caplog):
    async with started(tmp_path, gives_up_and_fails, text="set timer") as (rig, token):
        await rig.cluster.client.ingest(rig.agent, Say("cancel timer"))
        await rig.cluster.advance(60)
        await rig.assert_withdrawn(token)
    assert WARNING not in caplog.text


async def test_an_agent_that_is_forgotten_between_two_attempts_leaves_no_question(tmp_path):
    async with started(tmp_path, gives_up_and_fails) as (rig, token):
        participant = rig.cluster.participant_of(rig.agent)
        await rig.cluster.advance(20)
        await rig.cluster.client.forget_agents(rig.agent)
        await rig.cluster.idle()
        with pytest.raises(Refused, match="was withdrawn"):
            await participant.answer(token, True)


async def test_a_dead_letter_without_a_record_of_its_question_withdraws_it(tmp_path):
    async def fails(ctx):
        raise ValueError

    async with started(tmp_path, asks, "fragile/1") as (rig, token):
        await rig.deploy(fails)
        await rig.assert_withdrawn(token)


@pytest.mark.parametrize("decision", ["drop", "retry", "retry without the question"])
async def test_a_dead_letter_keeps_its_question_unlisted_until_it_is_decided(tmp_path, caplog, decision):
    async with started(tmp_path, gives_up_and_fails, "fragile/1") as (rig, token):
        await rig.cluster.advance(10)
        assert await rig.listed() == []
        Release.body = asks if decision == "retry" else does_nothing
        await (rig.cluster.drop_dead_letters if decision == "drop" else rig.cluster.retry_dead_letters)(agent=rig.agent)
        await rig.cluster.advance(1)
        if decision == "retry":
            assert [question.token for question in rig.cluster.questions()] == [token]
        else:
            await rig.assert_withdrawn(token)
    assert (WARNING in caplog.text) == (decision == "retry without the question")


async def test_a_question_that_its_turn_has_given_up_is_withdrawn_without_a_warning(tmp_path, caplog):
    async with started(tmp_path, gives_up) as (rig, token):
        await rig.deploy(gives_up)
        await rig.cluster.advance(10)
        await rig.assert_withdrawn(token)
    assert WARNING not in caplog.text


async def test_a_question_with_a_key_that_was_given_up_is_answered_when_a_later_turn_asks_it(tmp_path):
    async with started(tmp_path, lambda ctx: gives_up(ctx, key="order-7")) as (rig, token):
        await rig.cluster.advance(10)
        assert await rig.listed() == []
        with pytest.raises(Refused, match="type cannot be checked"):
            await rig.cluster.participant_of(rig.agent).answer(token, True)
        Release.body = asks_by_key
        await rig.cluster.client.ingest(rig.agent, Say("again"), token="again")
        await rig.cluster.advance(1)
        await rig.cluster.answer(token, True)
        assert (await rig.cluster.task("again").wait(60)).state == "done"


async def test_a_cancelled_turn_does_not_warn_of_the_question_that_it_no_longer_reaches(tmp_path, caplog):
    async def sleeps(ctx):
        await ctx.sleep(3600)

    async with started(tmp_path, asks) as (rig, token):
        await rig.deploy(sleeps)
        await rig.cluster.task("job").cancel()
        await rig.cluster.advance(60)
        await rig.assert_withdrawn(token)
    assert WARNING not in caplog.text


async def rewords(ctx):
    await ctx.ask("Approve it now?")


@pytest.mark.parametrize("agent", ["desk/1", "purchase/1"])
@pytest.mark.parametrize(
    ("old", "new"),
    [(asks_twice, None), (asks_by_key, None), (asks_in_task, None), (asks_in_step, None), (asks, rewords)],
)
async def test_a_replay_that_reaches_its_questions_reports_nothing(tmp_path, caplog, old, new, agent):
    async def then_asks_again(ctx):
        await body(ctx)
        await ctx.ask("Done?")

    body = old
    async with started(tmp_path, then_asks_again, agent) as (rig, token):
        body = new or old
        await rig.deploy(then_asks_again)
        assert (await rig.listed() == [token]) == (new is None)
        while questions := rig.cluster.questions():
            await rig.cluster.answer(questions[0].token, True)
            await rig.cluster.advance(1)
            await rig.deploy(then_asks_again)
        assert await rig.skipped() == []
    assert WARNING not in caplog.text
