"""``cleancut task list``, of a program that runs, is stopped, or was killed."""

import asyncio
import os
import shlex
import sys
from dataclasses import dataclass

import pytest

from participant import Agent, Backoff, Context, DeadLetter, Participant, Rejected, Retry, handler
from participant.clients import client
from participant.runtime.execution import history as recording
from protocol.errors import LimitExceeded
from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT
from tests.support.waiting import until


@dataclass
class Case:
    way: str


async def transfer() -> None:
    raise ConnectionError("the bank hung up")


class Claim(Agent, kind="claim", history=lambda text: text.replace("measles", "***")):
    failure = Retry(attempts=2, backoff=Backoff(first=0.001), then=DeadLetter())

    @handler
    async def on_case(self, ctx: Context, case: Case) -> None:
        match case.way:
            case "asks":
                if isinstance(self, Sleepy) and not ctx.committed:
                    ctx.after(0.001, Case("plain"), key="reminder")
                    await ctx.commit()
                await ctx.ask("Is it measles?")
                ctx.cancel_timer("reminder")
            case "asks-and-sleeps":
                await ctx.ask("Go on?")
                await ctx.sleep(3600)
            case "sleeps":
                await ctx.sleep(3600)
            case "doubt":
                await ctx.step(transfer)
            case "calls":
                await ctx.call("post/asks", Case("asks"))
            case "sends":
                ctx.send("post/a", Case("broken"))
            case "broken":
                raise ValueError("no address")
            case "rejected":
                raise Rejected("not covered")


class Post(Claim, kind="post"):
    pass


STATES = {
    "plain": "done",
    "asks": "waiting",
    "doubt": "waiting",
    "calls": "waiting",
    "sleeps": "running",
    "asks-and-sleeps": "running",
    "sends": "failed",
    "rejected": "failed",
}
ALL = {**STATES, "behind": "running", "stop": "cancelled"}


async def fill(desk):
    for way in STATES:
        await desk.ingest(f"claim/{way}", Case(way), token=way, labels={"Way": way, "city": "Köln & Bonn"})
    await desk.ingest("claim/stop", Case("asks"), token="stop")
    await until(lambda: len(desk.questions()) == 4 and desk.parked and desk.dead_letters)
    await desk.answer(desk.questions("claim/asks-and-sleeps")[0].token, True)
    await desk.cancel("claim/stop")
    await until(lambda: desk.statistics()["turns_cancelled"])
    await desk.ingest("claim/asks", Case("plain"), token="behind")


@pytest.fixture
def listed(cleancut):
    async def tasks(*flags):
        page = await cleancut("task", "list", "--json", *flags)
        assert page["unanswered"] == []
        return {task["token"]: task["state"] for task in page["tasks"]}

    return tasks


async def test_tasks_are_found_by_state_kind_token_and_label_while_the_program_runs_and_after(folder, cleancut, listed):
    async def look():
        assert await listed() == ALL
        for state in set(ALL.values()):
            assert await listed("--state", state) == {token: state for token in ALL if ALL[token] == state}
        assert set(await listed("--kind", "post")) == {"calls", "sends"}
        assert set(await listed("--prefix", "asks")) == {"asks", "asks-and-sleeps"}
        assert set(await listed("--label", "city=Köln & Bonn", "--label", "WAY=sends")) == {"sends"}
        assert await listed("--until", "1h") == {}
        rows = {task["token"]: task for task in (await cleancut("task", "list", "--json"))["tasks"]}
        assert [rows["calls"][name] for name in ("agent", "at", "reason")] == ["claim/calls", "post/asks", "Is it ***?"]
        assert "the bank hung up" in rows["doubt"]["reason"]
        return rows["asks"]["changed_ms"]

    async with Participant(hosts=[Claim, Post], folder=folder) as desk:
        await fill(desk)
        asked = await look()
        assert {token: (await cleancut("task", "show", token, "--json"))["state"] for token in ALL} == ALL
        words = ["task", "list", "--limit", "3", "--since", "2h", "--label", "city=Köln & Bonn"]
        seen = []
        while words:
            table, _, command = (await cleancut(*words)).partition("older ones: cleancut ")
            seen += [line.split()[0] for line in table.splitlines()[1:]]
            words = shlex.split(command)
        assert sorted(seen) == sorted(STATES)
    assert await look() == asked
    async with Participant(hosts=[Claim, Post], folder=folder) as desk:
        await until(lambda: desk.parked and desk.statistics()["questions_open"] == 2)
        assert await look() == asked
        await desk.answer(desk.questions("claim/asks")[0].token, True)
        await desk.call("claim/asks", Case("plain"), token="last", labels={"way": "last"})
        assert [*(await listed("--state", "done"))] == ["last", "behind", "asks", "plain"]


class Sleepy(Claim, kind="sleepy", sleeps_while_waiting=True):
    pass


async def test_turns_that_sleep_are_listed_and_stay_asleep(folder, cleancut, listed):
    async def asleep():
        return len((await cleancut("agent", "list", "--asleep", "--json"))["agents"]) == 2

    states = {"asks": "waiting", "behind": "running", "sleeps": "running"}
    async with Participant(hosts=[Sleepy], folder=folder, idle_after=0.05) as desk:
        for agent, way in zip("aab", states, strict=True):
            await desk.ingest(f"sleepy/{agent}", Case(way), token=way)
        await until(asleep)
    assert await listed() == states
    async with Participant(hosts=[Sleepy], folder=folder) as desk:
        assert await listed() == states
        assert await asleep()
        await desk.cancel("sleepy/b", "sleeps")
        await desk.answer(desk.questions()[0].token, True)
        await desk.wait_quiet()
        assert await listed() == {"asks": "done", "behind": "done", "sleeps": "cancelled"}


@pytest.mark.parametrize("labels", [None, {"batch": "7"}])
async def test_a_loop_yields_each_task_once_while_they_change_and_new_ones_start(folder, monkeypatch, labels):
    monkeypatch.setattr(client, "_TASKS_PER_PAGE", 2)
    # A question leaves a stored note. A sleeping turn and the messages behind it have no record yet.
    inputs = {f"{way}-{number}": way for number in range(3) for way in ("plain", "asks", "sleeps")}
    async with Participant(hosts=[Claim], folder=folder) as desk:
        team = desk.client
        for token, way in inputs.items():
            await team.ingest(f"claim/{way}", Case(way), token=token, labels=labels)
        await until(desk.questions)
        at_rest = [job.token async for job in team.tasks(labels=labels)]
        assert sorted(at_rest) == sorted(inputs)
        yielded = []
        async for job in team.tasks(labels=labels):
            if not yielded:
                await team.cancel_tasks(tokens=list(inputs))
                await desk.wait_quiet()
            yielded.append(job.token)
            await team.call("claim/new", Case("plain"), token=f"after-{job.token}", labels=labels)
        assert yielded == at_rest


async def die(path):
    async with Participant(hosts=[Claim, Post], folder=path) as desk:
        await fill(desk)
        os._exit(9)


async def test_a_killed_program_has_the_same_list(folder, listed):
    program = f"from {__name__} import *; asyncio.run(die({str(folder)!r}))"
    child = await asyncio.create_subprocess_exec(sys.executable, "-c", program, cwd=ROOT, env=ENVIRONMENT)
    assert await child.wait() == 9
    assert await listed() == ALL


async def test_a_list_says_when_more_messages_wait_than_it_has_looked_at(folder, cleancut, monkeypatch):
    monkeypatch.setattr(recording, "RUNNING_LISTED_MAX", 2)
    async with Participant(hosts=[Claim], folder=folder) as desk:
        for _ in range(3):
            await desk.ingest("claim/a", Case("sleeps"))
        assert "more than 2 messages wait there" in await cleancut("task", "list")


async def test_invalid_labels_and_filters_are_refused_with_the_cause(folder, cleancut):
    async with Participant(hosts=[Claim], folder=folder) as desk:
        for labels in (
            ["vip"],
            {"a b": "c"},
            {"a": 7},
            {"a": "\udc80"},
            {"a": "ü" * 128},
            dict.fromkeys("abcdefghijklmnopq", ""),
        ):
            with pytest.raises(LimitExceeded, match="label"):
                await desk.ingest("claim/a", Case("plain"), labels=labels)
        await desk.call("claim/a", Case("plain"), labels={name * 40: "x" * 200 for name in "abcdefghijklmnop"})
        for flags, words in {
            "--label vip": "customer=ann",
            "--kind claim/a": "is not a valid kind",
            "--before 7": "is not a valid cursor",
            "--since soon": "is no time",
            "--since 1h --until 2h": "later than",
        }.items():
            assert words in await cleancut("task", "list", *flags.split(), code=2)
