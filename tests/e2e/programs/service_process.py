"""A participant as users write one: ``python -m tests.e2e.programs.service_process MANNER VERSION SETTINGS_JSON``."""

from __future__ import annotations

import asyncio
import itertools
import json
import multiprocessing
import os
import signal
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from participant import Agent, Context, Participant, handler, keyed, migration
from participant.sinks import FileSink


@dataclass(frozen=True)
class Job:
    id: str
    then: str = ""
    """The agent that gets it next."""


@dataclass(frozen=True)
class Do:
    what: str


def connections() -> int:
    """TCP sockets of this process."""
    tcp = {f"socket:[{line.split()[9]}]" for line in Path("/proc/self/net/tcp").read_text().splitlines()[1:]}
    count = 0
    for number in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            count += os.readlink(f"/proc/self/fd/{number}") in tcp
    return count


def count_and_stay(pipe) -> None:
    pipe.send(connections())
    time.sleep(30)


async def nothing() -> int:
    return 0


async def tick(name: str) -> None:
    print("tick", name, flush=True)
    await asyncio.sleep(0.2)


def pass_on(ctx: Context, job: Job) -> None:
    if job.then:
        ctx.send(job.then, Job(job.id))
    else:
        ctx.emit("done", {"job": job.id})


class Worker(Agent, kind="worker"):
    seen = keyed(str, int)

    @handler
    def on_job(self, ctx: Context, job: Job) -> None:
        self.seen[job.id] = self.seen.get(job.id, 0) + 1
        pass_on(ctx, job)

    @handler
    async def on_do(self, ctx: Context, do: Do) -> None:
        if do.what == "loop":
            for number in itertools.count():
                await ctx.step(tick, str(number))
        if do.what == "block":
            print("blocks", flush=True)
            time.sleep(60)  # noqa: ASYNC251
        await ctx.step(nothing)
        own = await asyncio.start_server(print, "127.0.0.1")
        near, far = multiprocessing.Pipe()
        child = multiprocessing.get_context("fork").Process(target=count_and_stay, args=(far,))
        child.start()
        inherited = near.recv()
        child.terminate()
        child.join()
        if (pid := os.fork()) == 0:
            sys.exit(7)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7  # noqa: ASYNC222
        print("forked", connections(), inherited, child.exitcode, flush=True)
        own.close()


class NewWorker(Agent, kind="worker", state_version=2):
    times = keyed(str, int)

    @staticmethod
    @migration(1)
    def _renamed(state):
        return {"times": state.get("seen", {})}

    @handler
    def on_job(self, ctx: Context, job: Job) -> None:
        self.times[job.id] = self.times.get(job.id, 0) + 1
        pass_on(ctx, job)


async def tell(participant: Participant) -> None:
    await participant.wait_member()
    print("member", flush=True)


async def gateway(settings, target: str) -> None:
    """Without agents: gives jobs without tokens to `target`, and prints those that are accepted."""
    async with Participant(messages=[Job], **settings) as participant:
        await tell(participant)
        for number in itertools.count() if target else ():
            job = f"{os.getpid()}-{number}"
            await participant.ingest(target, Job(job))
            sys.stdout.write(f"accepted {job}\n")
            await asyncio.sleep(0.002)
        await participant.run()


async def main(manner: str, version: str, settings) -> None:
    if manner.startswith("gateway:"):
        await gateway(settings, manner.partition(":")[2])
        return
    worker = (Worker if version == "1" else NewWorker)(settings["id"])
    sink = FileSink("done", Path(settings["local"]).with_name("done.jsonl"))
    agents, hosts = ([], [type(worker)]) if manner == "hosts" else ([worker], [])
    participant = Participant(*agents, hosts=hosts, sinks=[sink], **settings)
    if manner in {"run", "hosts"}:
        await asyncio.gather(participant.run(), tell(participant))
        print("cleaned up")
        return
    stop = asyncio.Event()
    if manner == "own":
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    try:
        async with participant:
            await tell(participant)
            if manner == "events":
                [_ async for _ in participant.events()]
            else:
                await stop.wait()
                print("own handler")
                await participant.leave()
    finally:
        await asyncio.sleep(0)
        print("cleaned up")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2], json.loads(sys.argv[3])))
