"""Counts the consecutive syncs for which a caller waits."""

import asyncio

import msgspec

from cleancut import Agent, Context, handler, value
from participant.runtime.persistence.disk import log as disk_log
from tests.integration.fleet import Fleet
from tests.support.waiting import until


class Work(msgspec.Struct):
    steps: int = 0
    then: tuple[str, ...] = ()


async def step(number: int) -> int:
    Disks.steps.append(Disks.rounds)
    return number


class Worker(Agent, kind="worker"):
    done = value(int, default=0)

    @handler
    async def on_work(self, ctx: Context, work: Work) -> int:
        for number in range(work.steps):
            await ctx.step(step, number)
        if work.then:
            await ctx.call(f"worker/{work.then[0]}", Work(then=work.then[1:]))
        self.done += 1
        return self.done


class Disks:
    """In place of the logs' threads.

    A sync takes longer than all else, and those that run side by side end together.
    """

    rounds = 0
    steps: list[int] = []  # noqa: RUF012

    def __init__(self):
        self.syncing = []
        Disks.rounds = 0
        Disks.steps = []

    def begin(self, write, then):
        done = asyncio.get_running_loop().create_future()
        done.add_done_callback(then)
        if write.keywords["sync"]:
            self.syncing.append((write, done))
        else:
            done.set_result(write())

    async def run(self, awaitable):
        """Returns the syncs in a row until it ended. Then all writing ends."""
        task = asyncio.ensure_future(awaitable)
        rounds = None
        while True:
            await asyncio.sleep(0)
            if asyncio.get_running_loop()._ready:
                continue
            if task.done():
                task.result()
                rounds = Disks.rounds if rounds is None else rounds
                if not self.syncing:
                    return rounds
            syncing = self.syncing
            self.syncing = []
            Disks.rounds += bool(syncing)
            for write, done in syncing:
                done.set_result(write())


async def syncs_for(work, tmp_path, monkeypatch, *, meanwhile=False, again=False, **options):
    monkeypatch.setattr(disk_log, "LOG_UNSYNCED_SECONDS", 3600)
    async with Fleet("memory", tmp_path) as fleet:
        for name in ("a", *work.then):
            await fleet.join(name, Worker(name), local=str(tmp_path), durability="turn", **options)
        await fleet.coordinator.wait_members("a", *work.then)
        first = fleet.participants["a"]
        await first.call("worker/a", work)
        drivers = [participant._driver for participant in fleet.participants.values()]
        await until(
            lambda: (
                not any(
                    host_driver.busy or host_driver.log.writing or host_driver.machine.outgoing_bytes
                    for host_driver in drivers
                )
            )
        )
        disks = Disks()
        with monkeypatch.context() as patch:
            for driver in drivers:
                patch.setattr(driver.log._thread, "run", disks.begin)
                patch.setattr(driver, "_gil", None)
                patch.setattr(driver._loop_watch, "in_cooldown", bool)  # both would pause on a busy machine
            call = asyncio.ensure_future(first.call("worker/a", work, token="t"))
            if meanwhile:
                await until(lambda: disks.syncing)
                first.ingest_nowait("worker/a", Work())
            if again:  # when the turn has ended, and before its sync has
                await until(lambda: disks.syncing)
                write, done = disks.syncing.pop()
                done.set_result(write())
                await until(lambda: disks.syncing)
                call = asyncio.ensure_future(first.call("worker/a", work, token="t"))
            return await disks.run(call)
