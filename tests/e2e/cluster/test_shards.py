"""Real processes share a kind under load: one joins, one is killed, one leaves."""

import asyncio
import json
import signal
from collections import Counter, defaultdict

import pytest

from participant import Participant
from simulations.processes.demo import children
from simulations.processes.demo.ports import free_ports
from tests.e2e.real_cluster import cleancut, cleancut_command
from tests.e2e.services import PATIENCE, ended, said, services
from tests.integration.in_process.agents.on_demand_rig import NAMES, Customer, Note
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(600)


@pytest.mark.thorough(but=["turn"])
@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_each_posted_job_is_done_once_whichever_host_has_its_agent(tmp_path, durability):
    expected = defaultdict(dict)
    jobs = []
    over = asyncio.Event()
    async with services(tmp_path, durability, kind="periodic", interval_ms=500, pause_ms=50) as running:

        async def load():
            while not over.is_set():
                job = f"job-{len(jobs)}"
                name = f"{len(jobs) // 3}@example.com"
                then = f"worker/{len(jobs) % 7}"
                await running.post(name, "Job", job, id=job, then=then)
                jobs.append(job)
                expected[f"worker/{name}"][job] = expected[then][job] = 1
                await asyncio.sleep(0.01)

        async def works_with(**shards):
            async def placed():
                members = (await running.made.get("/v1/topology"))["members"]
                return {member["id"]: member["shards"].get("worker") for member in members} == shards

            await until(placed, f"the shards are {shards}", PATIENCE)
            goal = len(jobs) + 10
            await until(lambda: len(jobs) > goal, "more jobs are taken", PATIENCE)

        first = await running.start("a", "hosts")
        async with asyncio.TaskGroup() as clients:
            clients.create_task(load())
            await works_with(a=1024)
            second = await running.start("b", "hosts", version=2)
            await works_with(a=512, b=512)
            await running.fields()
            second.kill()
            await ended(second)
            await running.start("b", "hosts", version=2)
            first.signal(signal.SIGTERM)
            assert await ended(first) == 0, first.last_lines()
            await works_with(b=1024)
            over.set()

        def outputs():
            return Counter(json.loads(line)["job"] for line in (tmp_path / "done.jsonl").read_text().split("\n")[:-1])

        await until(lambda: len(outputs()) == len(jobs), "each job has its output", PATIENCE)
        # An agent that has slept since its move is not migrated yet.
        found = {agent: state.get("times") or state["seen"] for agent, state in (await running.fields()).items()}
        assert found == expected
        assert outputs() == Counter(jobs)
        assert await running.incarnation() == (1 if durability == "turn" else 2)


@pytest.mark.thorough(but=["turn"])
@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_sigterm_moves_an_endless_tool_loop_to_a_host_with_another_effect_ledger(tmp_path, durability):
    async with services(tmp_path, durability) as running:
        first = await running.start("a", "hosts")
        await running.post("ann", "Do", "loop", what="loop")
        ticks = [await said(first)]
        second = await running.start("b", "hosts")
        first.signal(signal.SIGTERM)
        while (line := await said(first)) != "cleaned up":
            ticks.append(line)
        assert await ended(first) == 0, first.last_lines()
        ticks.append(await said(second))
        assert ticks == [f"tick {number}" for number in range(len(ticks))]
        assert await running.incarnation() == 1


@pytest.mark.thorough
async def test_a_fork_of_one_folder_continues_with_its_agents_on_two_hosts(tmp_path):
    shop = str(tmp_path / "shop")
    fork = str(tmp_path / "fork")
    async with Participant(hosts=[Customer], folder=shop) as alone:
        await asyncio.gather(*(alone.call(name, Note(1)) for name in NAMES))
    address = "c1=127.0.0.1:{}:{}".format(*free_ports(2))
    for command in (
        ("keys", "init", fork, "--cluster", "try", "--coordinators", address),
        ("epoch", "fork", "latest", "--dir", shop, "--into", fork),
    ):
        code, _, errors = await cleancut(*command)
        assert code == 0, errors
    program = cleancut_command("coordinator", "--config", f"{fork}/c1.toml")
    coordinator = await children.start("c1", program, log=tmp_path / "c1.log")
    try:
        first, second = (Participant(hosts=[Customer], folder=fork, id=name, idle_after=None) for name in "ab")
        async with first, second:
            await until(lambda: first.agents and second.agents, "both have agents", PATIENCE)
            assert await asyncio.gather(*(first.call(name, Note(2)) for name in NAMES)) == [2] * len(NAMES)
    finally:
        coordinator.kill()
        await coordinator.wait()
        coordinator.close_input()
