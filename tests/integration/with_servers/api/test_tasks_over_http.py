"""Task handles over HTTP: with Raft and access tokens, with a folder, and with a database."""

import asyncio
import signal
from unittest.mock import patch

import pytest

from cleancut import Agent, Client, Context, Participant, Refused, handler
from coordinator.runtime.tasks.service import TaskService
from participant.runtime.api.calling import task_handle
from tests.integration.in_process.tasks.batch_agents import DOCS, Batch, Boss, Doc, Job, world
from tests.integration.with_servers.security.token_requests import WRONG_AGENT, issue, send
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until

HOSTS = [Batch, Doc, Boss]


@pytest.fixture(autouse=True)
def new_world():
    world.__init__()


async def test_an_access_token_acts_only_on_tasks_that_started_at_its_kinds(tmp_path):
    async with shop(tmp_path, durability="turn") as running:
        made = running.made
        url = f"{made.c1.url}/v1"
        await running.call("PUT", "/v1/policy", {"keep_history_ms": 86_400_000})
        host = await running.join("p1", hosts=HOSTS, durability="turn")
        batches = await issue(made, "batches", "client", kinds=["batch"])
        docs = await issue(made, "docs", "client", kinds=["doc"])
        await host.ingest("boss/1", Job("ask"), token="parent")
        job = (await running.open_questions(DOCS))[0]["task"]
        # An input of its own with the same token gives a client no rights to the rest.
        await host.call("doc/own", Job("nothing"), token=job)
        for action in ("pause", "resume", "cancel", "retry"):
            assert await send(made, docs, f"{url}/tasks/{job}/{action}", {}) == WRONG_AGENT
        assert await send(made, docs, f"{url}/task-status/{job}?wait=1s") == WRONG_AGENT
        assert await send(made, batches, f"{url}/task-status/parent") == WRONG_AGENT
        assert await send(made, batches, f"{url}/task-status/misspelled") == (404, "no-task")
        await host.task(job).cancel()
        await host.task("parent").wait(30)

        await host.ingest("batch/1", Job("ask"), token="a/b c")
        await running.open_questions(DOCS)
        _, status = await send(made, batches, f"{url}/tasks/a%2Fb%20c/pause", {})
        assert status["state"] == "paused"
        assert status["by"] == "batches"
        assert status["questions"] == []
        for token, state, listed in ((batches, "paused", ["a/b c"]), (batches, "waiting", []), (docs, "paused", [])):
            _, page = await send(made, token, f"{url}/tasks?state={state}")
            assert [(task["token"], task["state"], task["reason"]) for task in page["tasks"]] == [
                (name, state, "") for name in listed
            ]

        await host.leave()
        _, finished = await running.call("GET", "/v1/task-status/parent")
        assert finished["state"] == "done"
        assert finished["finished"] is True
        _, status = await running.call("POST", "/v1/tasks/a%2Fb%20c/cancel", {})
        assert status["state"] == "cancelled"
        assert status["finished"] is False


async def pay() -> None:
    raise ConnectionError("the response was lost")


class Payer(Agent, kind="payer"):
    @handler
    async def on_job(self, ctx: Context, job: Job) -> None:
        await ctx.step(pay)


@pytest.mark.parametrize(("kind", "field"), [("payer", "unsettled"), ("doc", "failures")])
async def test_an_access_token_sees_only_the_unsettled_steps_and_failures_of_its_kinds(tmp_path, kind, field):
    async with shop(tmp_path, durability="turn") as running:
        made = running.made
        await running.call("PUT", "/v1/policy", {"keep_history_ms": 86_400_000})
        host = await running.join("p1", hosts=[*HOSTS, Payer], durability="turn")
        await host.ingest("batch/1", Job("fail", count=1, kind=kind), token="job")

        async def is_listed():
            return getattr(await host.task("job").status(), field)

        await until(is_listed)
        for kinds, visible in ((["batch"], []), (["batch", kind], [f"{kind}/0"])):
            token = await issue(made, "-".join(kinds), "client", kinds=kinds)
            _, status = await send(made, token, f"{made.c1.url}/v1/task-status/job")
            assert [item["agent"] for item in status[field]] == visible


@pytest.mark.thorough
async def test_a_pause_and_open_waits_survive_the_death_of_the_leader(tmp_path):
    async with shop(tmp_path, 3) as running:
        made = running.made
        host = await running.join("p1", hosts=HOSTS)
        await running.join("p2", hosts=HOSTS)
        async with Client(
            coordinators=[one.http for one in made.coordinators], token=made.keys.token("operator")
        ) as client:
            await client.ingest("batch/1", Job("think"), token="job")
            await until(lambda: world.done["think"])
            waits = asyncio.gather(client.task("job").wait(), host.task("job").wait())
            await client.task("job").pause()
            world.model.set()
            await (await made.leader()).end(signal.SIGKILL)
            assert (await client.task("job").status()).state == "paused"
            assert not world.done["publish"]
            await client.task("job").resume()
            assert [status.state for status in await waits] == ["done", "done"]
            assert world.done["publish"] == DOCS


@pytest.mark.thorough(but=["folder"])
@pytest.mark.parametrize("mode", ["folder", "database"])
async def test_a_pause_outlasts_the_program_and_delays_no_shutdown(mode, tmp_path, request):
    home = {mode: str(tmp_path / "data") if mode == "folder" else request.getfixturevalue("workers").url}
    async with Participant(hosts=HOSTS, **home) as team, Client(**home) as client:
        await client.ingest("boss/1", Job("think"), token="parent")
        await until(lambda: world.done["think"] == DOCS)
        token = world.seen[0][0]
        await client.task(token).pause()
        world.model.set()
        with pytest.raises(TimeoutError, match="has not finished"):
            await client.task(token).wait(0.1)
        async with asyncio.timeout(20):
            await team.leave(timeout=120)
    async with Participant(hosts=HOSTS, **home) as team, Client(**home) as client:
        await team.wait_member()
        await until(lambda: len(world.seen) == 2 * DOCS and not team.busy)
        assert not world.done["publish"]
        await team.task(token).resume()
        await client.task("parent").wait(40)
        assert world.done == {"think": DOCS, "publish": DOCS}
        status = await client.task(token).status()
        assert status.state == "done"
        assert status.agent == "batch/1"
        assert status.counts.done == DOCS + 1
        with pytest.raises(Refused, match="there is no task"):
            await client.task("misspelled").wait()

        await team.ingest("doc/alone", Job("publish"), token="alone")
        status = await client.task("alone").wait(20)
        assert status.state == "done"
        assert status.epoch == 0


async def test_a_participants_client_reaches_the_questions_and_tasks_of_other_participants(tmp_path):
    async with shop(tmp_path, durability="turn") as running:
        await running.call("PUT", "/v1/policy", {"keep_history_ms": 86_400_000})
        await running.join("p1", hosts=[Doc], durability="turn")
        team = (await running.join("p2", hosts=[Batch], durability="turn")).client
        await team.ingest("doc/1", Job("ask"), token="job")
        await running.open_questions(1)
        (job,) = [job async for job in team.tasks(state="waiting")]
        (question,) = await team.questions()
        await team.answer(question.token, True)
        assert (await job.wait(30)).state == "done"


async def test_the_later_polls_of_a_wait_do_not_count_the_task(tmp_path, monkeypatch):
    monkeypatch.setattr(task_handle, "_POLL_SECONDS", 0.05)
    folder = str(tmp_path / "data")
    async with Participant(hosts=HOSTS, folder=folder), Client(folder=folder) as client:
        await client.ingest("batch/1", Job("think"), token="job")
        await until(lambda: world.done["think"] == DOCS)
        with (
            patch.object(TaskService, "handle", autospec=True, side_effect=TaskService.handle) as polls,
            patch.object(TaskService, "_view", autospec=True, side_effect=TaskService._view) as counts,
        ):
            wait = asyncio.create_task(client.task("job").wait())
            await until(lambda: polls.call_count > 5)
            assert counts.call_count == 2
        world.model.set()
        assert (await wait).counts.done == DOCS + 1
