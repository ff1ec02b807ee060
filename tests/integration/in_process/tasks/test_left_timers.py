"""A cancellation by label names the timers with those labels that will still fire."""

from functools import partial

from cleancut import Agent, Client, Context, Participant, Say, handler
from cleancut.testing import Cluster
from participant.runtime.persistence.epochs import writer
from tests.support.waiting import until

NORTH = {"tenant": "north"}


class Subscription(Agent, kind="subscription"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        match say.text:
            case "own task":
                ctx.after("30d", say, key="renewal", task=True, labels=ctx.labels)
            case "same task":
                ctx.after("30d", say, key="reminder")
            case "schedule":
                ctx.every("30d", Say("report"), key="monthly")
            case "shared":
                ctx.after("30d", Say("flush"), key="flush", task=True)


def names(timers):
    return sorted((timer.agent, timer.key) for timer in timers)


async def test_the_preview_and_the_result_name_the_surviving_timers_of_that_tenant():
    left = [("subscription/ann", "monthly"), ("subscription/ann", "renewal")]
    async with Cluster(hosts=[Subscription]) as cluster:
        team = cluster.client
        for text in ("own task", "same task", "schedule", "shared"):
            await team.call("subscription/ann", Say(text), labels=NORTH)
            await team.call("subscription/bob", Say(text), labels={"tenant": "south"})

        preview = await team.cancel_tasks(labels=NORTH, dry_run=True)
        assert (names(preview.left_timers), preview.left_timer_count) == (left, 2)
        assert (names(preview.timers), preview.timer_count) == ([("subscription/ann", "reminder")], 1)

        result = await team.cancel_tasks(labels={"Tenant": "north"})
        assert (names(result.left_timers), result.timers) == (left, [])

        by_token = await team.cancel_tasks(tokens=[timer.task for timer in result.left_timers if timer.task])
        assert (len(by_token.tasks), by_token.left_timer_count) == (1, None)
        assert names((await team.cancel_tasks(labels=NORTH)).left_timers) == [("subscription/ann", "monthly")]


async def test_only_the_next_timer_of_a_repeating_one_is_named():
    async with Cluster(hosts=[Subscription]) as cluster:
        await cluster.client.call("subscription/ann", Say("own task"), labels=NORTH)
        await cluster.advance("61d")
        result = await cluster.client.cancel_tasks(labels=NORTH)
        assert (result.matched, result.tasks) == (3, [])
        assert names(result.left_timers) == [("subscription/ann", "renewal")]


async def test_the_timer_of_an_agent_in_a_sleeper_file_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "EncodingLimits", partial(writer.EncodingLimits, filed_at=1))
    async with Cluster(hosts=[Subscription], local=str(tmp_path), durability="turn", idle_after=20) as cluster:
        await cluster.client.call("subscription/ann", Say("own task"), labels=NORTH)
        for _ in range(3):
            await cluster.advance(30)
            await cluster.epoch()
        await until(lambda: cluster.statistics()["agents_filed"] == 1)
        result = await cluster.client.cancel_tasks(labels=NORTH)
        assert names(result.left_timers) == [("subscription/ann", "renewal")]


async def test_the_command_names_the_timer_of_a_sleeping_agent_and_how_to_delete_it(folder, cleancut):
    async def is_asleep():
        await cleancut("epoch", "trigger")
        return (await cleancut("agent", "list", "--asleep", "--json"))["agents"]

    async with Participant(hosts=[Subscription], folder=folder, idle_after=0.05), Client(folder=folder) as team:
        await team.call("subscription/ann", Say("own task"), labels=NORTH)
        await until(is_asleep)
        (timer,) = (await team.cancel_tasks(labels=NORTH, dry_run=True)).left_timers
        advice = f"the timer Say (renewal) of subscription/ann; `cleancut task cancel {timer.task}"

        assert f"would leave {advice}" in await cleancut("task", "cancel", "--label=tenant=north", "--dry-run")
        assert f"left {advice}" in await cleancut("task", "cancel", "--label=tenant=north", "--yes")
        await cleancut("task", "cancel", timer.task)
        assert (await team.task(timer.task).wait(60)).state == "cancelled"
        assert "timer" not in await cleancut("task", "cancel", "--label=tenant=north", "--yes")
