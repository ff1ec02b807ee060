"""Real processes: signals, forks, participants without agents, and one that is given up."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from participant import Participant
from participant.sinks import FileSink
from tests.e2e.programs.service_process import Do, Job, Worker
from tests.e2e.services import ended, said, services
from tests.integration.broker import Broker
from tests.support.prerequisites import program
from tests.support.servers.redis_server import RedisServer
from tests.support.waiting import until


async def test_a_signal_makes_a_participant_leave_however_its_program_is_written(tmp_path):
    async with services(tmp_path) as running:
        manners = {"a": "run", "b": "run", "c": "with", "d": "events", "e": "own"}
        for child in await asyncio.gather(*(running.start(*manner) for manner in manners.items())):
            child.signal(signal.SIGINT if child.name == "b" else signal.SIGTERM)
            assert await ended(child) == 0, child.last_lines()
            assert await said(child) == ("own handler" if child.name == "e" else "cleaned up")
            assert "Traceback" not in child.log.read_text()
        assert await running.states() == dict.fromkeys(manners, "left")
        assert await running.incarnation() == 1


@pytest.mark.thorough
async def test_pid_1_leaves_gracefully_and_a_second_signal_ends_it_though_its_loop_is_blocked(tmp_path):
    unshare = [program("unshare"), "--map-root-user", "--pid", "--fork", "--kill-child"]
    if (await asyncio.to_thread(subprocess.run, [*unshare, "true"], capture_output=True)).returncode:
        pytest.skip("this machine gives no namespaces to its users")

    def terminate(child):
        for inner in Path(f"/proc/{child.pid}/task/{child.pid}/children").read_text().split():
            os.kill(int(inner), signal.SIGTERM)

    async with services(tmp_path) as running:
        first, second = await asyncio.gather(*(running.start(name, under=unshare) for name in "ab"))
        terminate(first)
        assert await ended(first) == 0
        assert (await running.states())["a"] == "left"
        async with Participant(id="client", messages=[Do], **running.settings) as client:
            await client.ingest("worker/b", Do("block"))
            assert await said(second) == "blocks"
            terminate(second)
            await asyncio.sleep(1)  # signals that follow each other at once count as one
            terminate(second)
            assert await ended(second) == 128 + signal.SIGTERM


@pytest.mark.thorough
@pytest.mark.parametrize("manner", ["run", "own"])
async def test_forked_child_inherits_only_application_sockets_and_handles_its_own_signals(tmp_path, manner):
    async with services(tmp_path) as running, AsyncExitStack() as stack:
        if manner == "own":
            broker = Broker(tmp_path)
            redis = RedisServer(tmp_path)
            await broker.start()
            stack.callback(broker.kill)
            redis.start()
            stack.callback(redis.kill)
            running.settings |= {"transport": broker.url, "effects": redis.url}
        parents = await asyncio.gather(running.start("a", manner), running.start("b", manner))
        await running.fields()
        for parent in parents:
            await running.post(parent.name, "Do", parent.name, what="fork")
            here, inherited, code = map(int, (await said(parent)).split()[1:])
            assert here >= 4
            assert inherited == 1
            assert code == -signal.SIGTERM
        assert set(await running.fields()) == {"worker/a", "worker/b"}
        assert await running.states() == {"a": "member", "b": "member"}


@pytest.mark.thorough(but=["turn"])
@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_input_of_a_killed_participant_without_agents_is_handled_once_and_nothing_rolls_back(
    tmp_path, durability
):
    async with services(tmp_path, durability) as running:
        host = await running.start("a")
        accepted = []
        # The second one's input waits at the sender, over an epoch and two of its lives, since nobody hosts its agent
        # yet.
        for target in ("a", "late", "a"):
            gateway = await running.start("gateway", f"gateway:worker/{target}")
            accepted += [await said(gateway) for _ in range(40)]
            await running.fields()
            accepted += [await said(gateway) for _ in range(40)]
            gateway.kill()
            while line := await said(gateway):
                accepted.append(line)
        await asyncio.gather(running.start("gateway", "gateway:"), running.start("late"))

        async def all_once():
            seen = {job: n for field in (await running.fields()).values() for job, n in field.get("seen", {}).items()}
            assert set(seen.values()) == {1}
            return seen.keys() >= {line.split()[1] for line in accepted}

        await until(all_once, "all accepted input is handled")
        assert await running.incarnation() == 1
        assert "Traceback" not in host.log.read_text()
        status, answer, _ = await running.made.call("POST", "/v1/epochs/1/restore", {})
        assert status < 300, answer
        await until(all_once, "it is handled again after a rollback")


@pytest.mark.thorough
async def test_participants_that_come_and_go_in_one_process_leave_nothing_open_and_send_nothing_again(tmp_path):
    async with services(tmp_path, "turn") as running:
        handler = signal.getsignal(signal.SIGTERM)
        counts = []
        gc.collect()
        for number in range(4):
            sinks = [FileSink("done", tmp_path / "done.jsonl")]
            async with Participant(Worker("a"), id="a", sinks=sinks, **running.settings) as host:
                await host.wait_member()
                async with Participant(id="client", messages=[Job], **running.settings) as client:
                    await client.ingest("worker/a", Job(str(number)))
                await until(lambda host=host, number=number: str(number) in host.agents[0].seen, "the job is done")
                assert host.statistics()["inputs_repeated"] == 0
                await host.leave()
            counts.append(len(os.listdir("/proc/self/fd")))
        await until(lambda: len(os.listdir("/proc/self/fd")) <= counts[0], f"no more are open: {counts}", 5)
        assert signal.getsignal(signal.SIGTERM) is handler
        assert await running.incarnation() == 1


@pytest.mark.thorough
async def test_a_participant_replaced_by_an_operator_is_no_longer_listed(tmp_path):
    async with services(tmp_path, takeover_after_ms=0) as running:
        made = running.made

        async def cleancut(first, *words):
            options = ["--coordinators", made.c1.http, "--secret-file", str(made.secret_file)]
            command = [sys.executable, "-m", "coordinator.cli", *options, first, *words]
            done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
            return done.stdout + done.stderr

        async def says(words):
            return words in str((await made.get("/v1/status"))["recovery"])

        old = await running.start("a")
        await running.post("a", "Job", "1", id="1")
        await running.fields()
        old.kill()
        await until(lambda: says("a lost"), "it is lost")
        sinks = [FileSink("done", tmp_path / "done.jsonl")]
        async with Participant(Worker("a"), id="new", sinks=sinks, **running.settings) as new:
            await until(lambda: says("new declares worker/a"), "the newcomer stands by")
            assert "continue without it" in await cleancut("participants", "forget", "a")
            # The log of a is on its own disk, so nobody can tell that it has no later input.
            assert "incarnation 2" in await cleancut("epoch", "restore", "latest", "--allow-reordering", "--yes")
            await new.wait_member()
            assert (await running.fields())["worker/a"]["seen"] == {"1": 1}
            assert await cleancut("participants", "forget", "a") == "a is no longer listed\n"
            assert await running.states() == {"new": "member"}
            assert (await made.call("DELETE", "/v1/participants/a"))[0] == 404
