"""A workflow's deadlines, filtered waits, schedules, and the lifetime of its name."""

import asyncio
import contextlib
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

from cleancut import CallFailed, Context, Participant, Refused, Rejected, WorkflowContext, workflow
from cleancut.testing import Cluster
from participant.workflows import agent
from tests.integration.in_process.workflows.workflow_shop import (
    Note,
    World,
    act,
    attempt,
    both_modes,
    shipment,
    shop,
    shop_order,
)


async def sign_and_pay(ctx):
    async with asyncio.timeout(3 * 3600):
        await ctx.receive(Note)
        await attempt(ctx, "bill")
        await ctx.receive(Note)


@both_modes
async def test_a_timeout_counts_through_restarts_evictions_and_failed_attempts(durability):
    async def body(ctx):
        with contextlib.suppress(TimeoutError):
            await sign_and_pay(ctx)
        await ctx.step(act, "expired")

    async with shop(body, durability, outages={"bill": 2}, idle_after=60) as it:
        await it.advance("1h")
        await it.restart()
        await it.send("signed")
        await it.advance("1h")
        await it.cluster.epoch()
        await it.advance("59m")
        assert it.cluster.participant_of("purchase/7")._running().roster.get("purchase/7") is None
        assert World.done == ["bill"]
        await it.advance("2m")
        assert World.done == ["bill", "expired"]


@both_modes
async def test_a_block_that_ended_in_time_does_not_expire_on_replay(durability):
    async def body(ctx):
        await sign_and_pay(ctx)
        async with asyncio.timeout(60):
            await asyncio.to_thread(sum, range(100_000))
        await ctx.receive(Note)
        return ctx.attempt

    async with shop(body, durability) as it:
        await it.send("signed", "paid")
        await it.advance("1d")
        await it.restart()
        await it.send("end")
        assert await it.result() == 1


async def test_only_an_operator_restarts_a_deadline_that_has_failed_the_workflow():
    async with shop(sign_and_pay) as it:
        await it.advance("4h")
        assert "TimeoutError" in it.reasons[0]
        await it.order.retry_failed()
        await it.advance("2h")
        await it.send("signed", "paid")
        assert await it.result() is None


async def test_a_timeout_around_work_restarts_with_the_next_attempt():
    async def body(ctx):
        child = await ctx.start(shipment, "1")
        return await asyncio.wait_for(child.result(), 25 * 60), ctx.attempt

    async with shop(body) as it:
        await it.advance("2h")
        assert list(await it.result()) == ["ship", 3]


@pytest.mark.parametrize("past", [-5, 0, timedelta(days=-1)])
async def test_a_time_that_has_passed_is_a_wait_of_zero(past):
    async def body(ctx):
        await ctx.sleep(past)
        with pytest.raises(TimeoutError):
            await ctx.ask("still there?", timeout=past)
        with pytest.raises(TimeoutError):
            await (await ctx.start(shipment, "1")).result(past)
        return await ctx.receive(Note, timeout=past)

    async with shop(body) as it:
        await it.advance(1)
        assert await it.result() is None


@both_modes
async def test_where_leaves_other_messages_alone(durability):
    async def body(ctx):
        def only(text):
            return ctx.receive(Note, where=lambda note: note.text == text, timeout="1h")

        notes = [*await asyncio.gather(only("a"), only("b"), only("never")), await ctx.receive(Note)]
        return [note and note.text for note in notes]

    async with shop(body, durability, idle_after=60) as it:
        await it.send("other", "b")
        await it.restart()
        await it.advance("10m")
        await it.send("a", "extra")
        await it.advance("1h")
        assert await it.result() == ["a", "b", None, "other"]
        assert [(late.body, late.token) for late in await it.order.late_messages()] == [
            ({"text": "extra"}, "note extra")
        ]
        await it.advance("8d")
        assert len(await it.order.late_messages()) == 1


async def test_late_messages_beyond_the_limit_become_dead_letters(monkeypatch):
    monkeypatch.setattr(agent, "LATE_BYTES_MAX", 100)
    async with shop(lambda ctx: ctx.sleep(0)) as it:
        await it.send("a", "b")
        assert len(await it.order.late_messages()) == 1
        assert "check their sender" in it.reasons[0]


@pytest.mark.parametrize(("overlap", "days"), [("allow", [2, 3, 4, 5]), ("skip", [2, 4])])
async def test_a_scheduled_run_gets_its_local_date_and_may_skip_an_overlap(overlap, days):
    seen = []

    @workflow(schedule="30 0 * * *", zone="Europe/Berlin", overlap=overlap)
    async def stocktaking(ctx: WorkflowContext, planned) -> None:
        await ctx.step(lambda *when: seen.append(when), planned.day, str(planned.tzinfo), intent=planned.day)
        await ctx.sleep("30h")

    async with Cluster(hosts=[stocktaking], now=datetime(2027, 3, 1, 12, tzinfo=UTC)) as cluster:
        await cluster.advance("4d")
    assert seen == [(day, "Europe/Berlin") for day in days]


def reminder(tokens, **options):
    async def mail(token):
        tokens.add(token)
        return len(tokens)

    @workflow(**options)
    async def remind(ctx: WorkflowContext, text: str) -> int:
        await ctx.sleep("1m")
        return await ctx.step(mail, idempotent=True)

    return remind


@pytest.mark.parametrize(
    ("keep", "pause", "runs"),
    [
        (None, "400d", 1),
        ("7d", "8d", 3),
        ("90d", "40d", 1),
        ("90d", "91d", 3),
        ("1h", "62m", 3),
        ("forever", "400d", 1),
    ],
)
async def test_a_name_runs_again_once_it_is_forgotten(keep, pause, runs):
    remind = reminder(set(), keep=keep)
    async with Cluster(hosts=[remind], durability="turn") as cluster:
        for _ in range(max(runs, 2) - 1):
            await cluster.client.start(remind, "ann", "pay")
            await cluster.advance(pause)
        handles = await asyncio.gather(*(cluster.client.start(remind, "ann", "pay") for _ in range(2)))
        await cluster.advance("2m")
        assert [await run.result() for run in (*handles, cluster.client.workflow(remind, "ann"))] == [runs] * 3


async def test_a_later_run_has_its_own_arguments_and_can_be_cancelled_by_name():
    tokens = set()
    remind = reminder(tokens, keep="1h")
    async with Cluster(hosts=[remind], durability="turn") as cluster:
        team = cluster.client
        await team.start(remind, "ann", "first")
        await cluster.advance("2h")
        await team.start(remind, "ann", "second")
        await cluster.idle()
        with pytest.raises(Refused, match="token"):
            await team.start(remind, "ann", "first")
        await team.workflow(remind, "ann").cancel()
        await cluster.advance("5m")
        with pytest.raises(CallFailed, match="cancelled"):
            await team.workflow(remind, "ann").result()
    assert len(tokens) == 1


@pytest.mark.parametrize(("keep_tokens", "pause"), [("1h", "1h"), ("1h", "9d"), ("8d", "9d")])
async def test_a_name_whose_key_has_expired_too_runs_with_new_step_ids(monkeypatch, keep_tokens, pause):
    monkeypatch.setattr("participant.testing.cluster.Participant", partial(Participant, keep_tokens=keep_tokens))
    remind = reminder(set(), keep=keep_tokens)
    async with Cluster(hosts=[remind], durability="turn") as cluster:
        for number in (1, 2, 3):
            run = await cluster.client.start(remind, "ann", "pay")
            await cluster.idle()
            await cluster.crash("p1")
            await cluster.resume()
            await cluster.advance("2m")
            assert run.token == "remind/ann"
            assert await run.result() == number
            assert (await run.status()).state == "done"
            assert not [other async for other in cluster.client.workflows(remind, state="open")]
            for _ in range(4):
                await cluster.advance(pause)
                await cluster.epoch()


async def test_nothing_stays_of_a_name_once_retention_has_removed_its_epochs(monkeypatch):
    forgotten = []
    forget = Context.forget
    monkeypatch.setattr(Context, "forget", lambda ctx: (forgotten.append(ctx.self_id), forget(ctx)))
    monkeypatch.setattr(shop_order.definition, "keep_seconds", 7 * 86_400)
    async with shop(lambda ctx: attempt(ctx, "pay")) as it:
        await it.advance("30d")
        assert not forgotten
        monkeypatch.setattr(agent, "_kept_epochs", lambda _: (10, 20))  # a test cluster keeps all epochs
        await it.advance("30d")
        assert forgotten == ["purchase/7"]


async def test_a_later_run_can_reject_after_a_restart(monkeypatch):
    async def body(ctx):
        await ctx.step(act, "check")
        await ctx.sleep("1m")
        raise Rejected("no")

    monkeypatch.setattr("participant.testing.cluster.Participant", partial(Participant, keep_tokens="1h"))
    monkeypatch.setattr(shop_order.definition, "keep_seconds", 3_600)
    async with shop(body) as it:
        for _ in range(4):
            await it.advance("1h")
            await it.cluster.epoch()
        await it.team.start(shop_order, "7")
        await it.advance(1)
        await it.restart()
        await it.advance("2m")
        with pytest.raises(Rejected, match="no"):
            await it.result()
        assert World.done == ["check", "check"]
        assert it.reasons == []


@pytest.mark.parametrize("options", [{"keep": "always"}, {"keep": 0}, {"overlap": "queue"}])
def test_invalid_options_are_refused(options):
    with pytest.raises(ValueError, match=next(iter(options))):
        workflow(**options)
