"""The last participant to end leaves asyncio as the first one found it."""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
from dataclasses import dataclass
from functools import partial

import pytest

from cleancut.adapters.patches import replace
from participant import Agent, Context, Participant, handler
from participant.agents.library_patches import LIBRARY_PATCHES
from participant.runtime.base.asyncio_internals import default_executor
from participant.runtime.execution.scheduling.guarded_tasks import LoopGuard
from participant.runtime.shared.user_code.exits import ExitCalled
from participant.testing import Cluster
from tests.support.waiting import until


@dataclass
class Check:
    pass


class Probe(Agent, kind="probe"):
    @handler
    async def on_check(self, ctx: Context, check: Check) -> str:
        async def call_exit():
            sys.exit(1)

        with pytest.raises(ExitCalled):
            await asyncio.create_task(call_exit())
        return await asyncio.to_thread(lambda: threading.current_thread().name)


@pytest.fixture(autouse=True)
def _no_hooks_from_other_tests():
    LoopGuard.unpatch_process_if_unused()


def process_hooks():
    return [asyncio.Timeout.reschedule, vars(asyncio.tasks).get("set"), list(gc.callbacks)]


async def all_hooks():
    await asyncio.to_thread(int)  # asyncio creates its pool on first use
    loop = asyncio.get_running_loop()
    names = ("call_at", "run_in_executor", "call_soon_threadsafe", "set_task_factory")
    return [*map(vars(loop).get, names), loop.get_task_factory(), default_executor(loop), *process_hooks()]


async def assert_guarded(cluster):
    assert (await cluster.call("probe/a", Check())).startswith("asyncio-turns")


async def test_hooks_are_removed_and_can_be_installed_again(tmp_path):
    before = await all_hooks()
    threads = set(threading.enumerate())
    for _ in range(2):
        async with Participant(Probe("a"), folder=tmp_path) as participant:
            await assert_guarded(participant)
            assert all(hook != original for hook, original in zip(await all_hooks(), before, strict=True))
        assert await all_hooks() == before
    await until(
        lambda: not any(thread.name.startswith("asyncio-turns") for thread in set(threading.enumerate()) - threads),
        "the end of the turns' threads",
    )


async def test_hooks_stay_until_the_last_participant_ends():
    async def run_another():
        async with Cluster(Probe("a")) as other:
            await assert_guarded(other)

    before = await all_hooks()
    async with Cluster(Probe("a")) as cluster:
        await assert_guarded(cluster)
        installed = await all_hooks()
        await run_another()
        assert await all_hooks() == installed
        await asyncio.to_thread(asyncio.run, run_another())
        assert await all_hooks() == installed
    assert await all_hooks() == before


@pytest.mark.parametrize("when", ["before", "during"])
async def test_the_hooks_of_the_application_are_kept(when):
    loop = asyncio.get_running_loop()

    def factory(loop, coroutine, **options):
        return asyncio.Task(coroutine, loop=loop, **options)

    def install():
        original = loop.run_in_executor
        loop.run_in_executor = partial(lambda run, *arguments: run(*arguments), original)
        loop.set_task_factory(factory)
        return loop.run_in_executor

    wrapper = install() if when == "before" else None
    async with Cluster(Probe("a")) as cluster:
        await assert_guarded(cluster)
        wrapper = wrapper or install()
        await assert_guarded(cluster)
    assert loop.get_task_factory() is factory
    assert loop.run_in_executor is wrapper
    assert await asyncio.to_thread(int) == 0


class Library:
    @staticmethod
    def call_tool():
        return "runs"


@pytest.mark.parametrize("where", ["thread", "step", "task"])
async def test_code_that_outlives_an_interrupted_turn_still_meets_the_replacements(monkeypatch, where):
    monkeypatch.setattr(LIBRARY_PATCHES, "_registered", [])
    monkeypatch.setattr(LIBRARY_PATCHES, "_layers", [])
    replace(Library, "call_tool", lambda _: lambda: "is stopped")
    started = threading.Event()
    has_ended = threading.Event()
    outcomes = []
    tasks = []

    def work() -> None:
        started.set()
        has_ended.wait(60)
        outcomes.append(Library.call_tool())

    async def in_background():
        started.set()
        await until(has_ended.is_set)
        outcomes.append(Library.call_tool())

    class Slow(Agent, kind="slow"):
        @handler
        async def on_check(self, ctx: Context, check: Check) -> None:
            if where == "task":
                tasks.append(asyncio.create_task(in_background()))
                await asyncio.Event().wait()
            await (asyncio.to_thread(work) if where == "thread" else ctx.step(work))

    async with Cluster(Slow("a")) as cluster:
        await cluster.send("slow/a", Check())
        await until(started.is_set)
        await cluster.participants["p1"].abort()
    has_ended.set()
    await until(lambda: outcomes and Library.call_tool() == "runs", "the removal of the replacement")
    assert outcomes == ["is stopped"]
