"""Undo over clients, HTTP and the command, while the processes of both agents are killed in the middle of it."""

import asyncio
import json
import subprocess
import sys

import pytest

from cleancut import BlockingClient, Client, Refused
from tests.e2e.programs import undo_program
from tests.e2e.programs.undo_program import Write
from tests.integration.with_servers.operations.operator_views import cleancut
from tests.integration.with_servers.security.token_requests import issue
from tests.support.clusters.operator_world import shop
from tests.support.folders import read
from tests.support.waiting import until

ANN = "coder/ann"
ROUTE = "/v1/agents/coder/ann"


@pytest.fixture
def processes():
    started = {}
    yield started
    for process in started.values():
        process.kill()
        process.wait()


@pytest.mark.timeout(200)
@pytest.mark.thorough(but=["turn"])
@pytest.mark.parametrize("durability", ["turn", "epoch"])
async def test_undo_across_two_processes_completes_although_each_is_killed(tmp_path, processes, durability):
    def start(name):
        processes[name] = subprocess.Popen([sys.executable, undo_program.__file__, name, settings], cwd=tmp_path)

    def texts():
        return [
            content.decode() for _, content in sorted(read(tmp_path / "projects").items()) if isinstance(content, bytes)
        ]

    async with shop(tmp_path, durability=durability, recovery="auto") as world:
        made = world.made
        web = await world.join("web", durability=durability)
        settings = json.dumps(
            {
                name: getattr(web.config, name)
                for name in ("cluster", "coordinators", "store", "secret_file", "durability")
            }
        )
        start("ann")
        start("bob")

        async def both_are_there():
            return (
                sum(
                    participant["state"] == "member"
                    for participant in (await made.get("/v1/participants"))["participants"]
                )
                == 3
            )

        await until(both_are_there)
        way = {"coordinators": made.c1.http, "token": made.keys.token("operator")}
        async with Client(**way) as team:
            await team.call(ANN, Write("a"), token="m1")
            await team.call(ANN, Write("b"), token="m2")
            code, shown = await cleancut(made, made.c1, "agent", "undo", ANN, "m2", "--check")
            assert code == 0
            assert shown.count('removed  texts[1]: "b"') == 2
            assert shown.count("    +a") == 2
            assert await web.undo(ANN, check=True) == await team.undo(ANN, check=True)
            for name in processes:
                (tmp_path / f"kill-{name}").touch()
            order = asyncio.ensure_future(team.undo(ANN, "m2", token="u1", timeout=150))
            for name in ("bob", "ann"):
                assert await asyncio.to_thread(processes[name].wait, 60) == -9
                start(name)
            assert [agent.agent for agent in (await order).agents] == [ANN, "coder/bob"]
            status, again = await world.call("POST", f"{ROUTE}/undo", {"before": "m2", "token": "u1"})
            assert status == 200
            assert again["done"] is True
            assert texts() == ["a", "a"]
            task = await made.get("/v1/tasks/m2")
            assert task["state"] == "undone"
            assert sum(turn.get("taken_back", 0) for turn in task["turns"]) == 2
            assert [task_row["token"] for task_row in (await made.get("/v1/tasks?state=undone"))["tasks"]] == ["m2"]
            with BlockingClient(**way) as blocking:
                await asyncio.to_thread(blocking.redo, ANN)
            assert (await made.get("/v1/tasks/m2"))["state"] == "done"
            assert (
                await cleancut(made, made.c1, "agent", "copy", ANN, "coder/bob-2", "--before", "m2", "--no-timers")
            )[0] == 0
            assert texts() == ["b", "a", "b"]
            await web.undo(ANN, "m2")
            assert await team.call(ANN, Write("c")) == ["a", "c"] * 2
        assert (await world.refused("POST", f"{ROUTE}/undo", {"before": "m2"}))[:2] == (409, "not-kept")
        assert (await world.refused("POST", f"{ROUTE}/redo", {}))[:2] == (409, "nothing-to-redo")
        for wrong in ({"before": ""}, {"before": "\ud800"}, {"when_busy": "now"}, {"alone": "yes"}):
            assert (await world.refused("POST", f"{ROUTE}/undo", wrong))[0] == 400
        async with Client(**way | {"token": await issue(made, "ann", "client", agent=ANN)}) as user:
            with pytest.raises(Refused, match="role client may not undo"):
                await user.undo(ANN, check=True)
