"""Every coordinator shows what holds work up, and never says that all is well where it cannot know."""

from __future__ import annotations

import asyncio

import pytest

from cleancut import WorkflowContext, workflow
from participant import Agent, Context, DeadLetter, Retry, Stop, handler
from participant.agents.failures.policies import Backoff
from participant.runtime.shared.alerts import retry_alerts
from participant.testing import Cluster
from tests.integration.with_servers.api.forwarding_agents import Archive, Clerk, Forward, Note
from tests.integration.with_servers.operations.operator_views import cleancut, metrics, told
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until

ERROR = "<b>down</b> \x1b[31m"


class Flaky(Agent, kind="flaky"):
    failure = Retry(attempts=10_000, backoff=Backoff(maximum=0.3))
    down = True

    @handler
    def on_note(self, ctx: Context, note: Note) -> None:
        if self.down:
            raise ConnectionError(ERROR)


class Picky(Flaky, kind="picky"):
    failure = DeadLetter()


class Strict(Flaky, kind="strict"):
    failure = Stop()


class Cold(Flaky, kind="cold"):
    async def on_start(self, ctx: Context) -> None:
        self.on_note(ctx, Note(""))


async def test_each_coordinator_shows_alerts_until_their_causes_are_gone(tmp_path):
    failing = Flaky("a"), Picky("a"), Strict("a"), Cold("a")
    wanted = {"failed-start": 1, "stopped": 1, "dead-letters": 1, "missing-agent": 2, "retrying": 1}
    async with shop(tmp_path, 3) as world:
        made = world.made
        leader = await made.leader()
        follower = next(coordinator for coordinator in made.coordinators if coordinator is not leader)

        async def totals_are(totals):
            alerts = (await made.get("/v1/status", at=follower))["alerts"]
            return alerts and not alerts["unknown"] and {k: n for k, n in alerts["totals"].items() if n} == totals

        one = await world.join("one", Clerk("a"), Archive("main"), *failing)
        await one.ingest("clerk/a", Forward("archive/mian", times=2))
        for agent in failing:
            await one.ingest(agent.id, Note(""))
        await until(lambda: totals_are(wanted), "all alerts are there")
        for at in (leader, follower):
            checks = (await made.get("/v1/doctor", at=at))["checks"]
            assert {check["name"] for check in checks if not check["ok"]} == set(wanted)
            assert 'cleancut_alerts{kind="missing-agent"} 2' in await metrics(made, at)
            assert (await told(made, at, "alert-raised", "archive/mian"))["sender"] == "clerk/a"
        for command, code in (("status", 0), ("doctor", 1)):
            ended, text = await cleancut(made, follower, command)
            assert ended == code
            for words in ("archive/mian", "sent by clerk/a", "`cleancut agent resume strict/a --", r"</b> \x1b[31m"):
                assert words in text

        for agent in failing:
            agent.down = False
        await world.join("two", Archive("mian"))
        for words in ("agent resume strict/a", "dead-letters retry --agent picky/a"):
            assert (await cleancut(made, follower, *words.split()))[0] == 0
        await until(lambda: totals_are({}), "all alerts are gone")
        for at in (leader, follower):
            await told(made, at, "alert-cleared", "archive/mian")
            assert (await made.get("/v1/doctor", at=at))["ok"]

        async def check_says(words):
            checks = (await made.get("/v1/doctor", at=follower))["checks"]
            return any(check["name"] == "alerts" and not check["ok"] and words in check["detail"] for check in checks)

        for coordinator in made.coordinators:
            if coordinator is not follower:
                await coordinator.end()
        await until(lambda: check_says("no leader answers"), "nobody can be asked")
        text = await metrics(made, follower)
        assert "cleancut_alerts_known 0" in text
        assert "cleancut_alerts{" not in text


async def test_the_alert_of_a_retry_lasts_while_the_next_attempt_runs():
    seen = []

    class Watched(Agent, kind="watched"):
        @handler
        def on_note(self, ctx: Context, note: Note) -> None:
            seen.append([alert.kind for alert in retry_alerts([ctx.host])])
            if ctx.attempt == 1:
                raise TimeoutError

    async with Cluster(Watched("a")) as cluster:
        await cluster.send("watched/a", Note(""))
        await cluster.advance(1)
    assert seen == [[], ["retrying"]]


@pytest.mark.parametrize(
    ("fails_in", "then"),
    [("step", "receive"), ("step", "sleep"), ("step", "child"), ("function", "receive"), ("function", "sleep")],
)
async def test_a_workflow_that_has_recovered_is_not_an_alert(fails_in, then):
    is_down = True

    async def reach_bank():
        if is_down:
            raise ConnectionError

    @workflow
    async def child(ctx: WorkflowContext, note: Note) -> None:
        await ctx.receive(Forward)

    @workflow
    async def hire(ctx: WorkflowContext, note: Note) -> None:
        await (ctx.step(reach_bank, repeatable=True) if fails_in == "step" else reach_bank())
        match then:
            case "receive":
                await ctx.receive(Forward)
            case "sleep":
                await ctx.sleep(3600)
            case "child":
                await ctx.call("child/a", note)

    async with Cluster(hosts=[hire, child]) as cluster:
        await cluster.send("hire/a", Note(""))
        await cluster.advance(1)
        assert retrying_in(cluster) == ["hire/a"]
        is_down = False
        await cluster.advance(5)
        assert retrying_in(cluster) == []


async def test_a_failing_step_beside_a_wait_stays_an_alert():
    seen = []

    async def reach_bank():
        seen.append(retrying_in(cluster))
        raise ConnectionError

    @workflow
    async def hire(ctx: WorkflowContext, note: Note) -> None:
        await ctx.step(str, 1)
        await asyncio.gather(ctx.receive(Forward), ctx.step(reach_bank, repeatable=True))

    async with Cluster(hosts=[hire]) as cluster:
        await cluster.send("hire/a", Note(""))
        await cluster.advance(2)
    assert seen[:3] == [[], ["hire/a"], ["hire/a"]]


def retrying_in(cluster):
    alerts = cluster.participants["p1"]._driver.alerts.collect().listed
    return [alert.agent for alert in alerts if alert.kind == "retrying"]


@pytest.mark.parametrize("commits", [False, True])
async def test_an_attempt_that_waits_for_a_person_is_not_an_alert(commits):
    hosts = []

    class Asking(Agent, kind="asking"):
        @handler
        async def on_note(self, ctx: Context, note: Note) -> None:
            hosts[:] = [ctx.host]
            if commits and not ctx.committed:
                await ctx.commit()
            if ctx.attempt > 1:
                await ctx.ask("Go on?")
            raise TimeoutError

    async with Cluster(Asking("a")) as cluster:
        await cluster.send("asking/a", Note(""))
        await cluster.advance(1)
        (question,) = cluster.questions()
        assert not [*retry_alerts(hosts)]
        await cluster.answer(question.token, "yes")
        await cluster.idle()
        assert [alert.kind for alert in retry_alerts(hosts)] == ["retrying"]
