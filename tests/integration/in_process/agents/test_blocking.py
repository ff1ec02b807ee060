"""A handler with `blocking=True` runs in a thread, as a turn like any other."""

import asyncio
import threading
import time
from dataclasses import dataclass

import pytest

from participant import Agent, BlockingContext, Context, DeadLetter, StepFailed, handler, keyed, value
from participant.sinks import MemorySink
from participant.testing import Cluster
from protocol.errors import LocalProtocolError


@dataclass(frozen=True)
class Job:
    name: str


class Gate:
    """Blocks a thread until the test opens it."""

    def __init__(self):
        self.reached = threading.Event()
        self.open = threading.Event()

    def block(self):
        self.reached.set()
        assert self.open.wait(30)

    async def wait_reached(self):
        assert await asyncio.to_thread(self.reached.wait, 30)


class Worker(Agent, kind="worker"):
    failure = DeadLetter()
    done = value(list[str], default=[])
    by_name = keyed(str, int)

    def __init__(self, name, work=lambda agent, ctx, job: None):
        super().__init__(name)
        self.work = work

    @handler(blocking=True)
    def on_job(self, ctx: BlockingContext, job: Job) -> None:
        self.done.append(job.name)
        self.by_name[job.name] = ctx.attempt
        ctx.send("tally/main", job)
        self.work(self, ctx, job)


class Tally(Agent, kind="tally"):
    seen = value(list[str], default=[])

    @handler
    def on_job(self, ctx: Context, job: Job) -> None:
        self.seen.append(job.name)


async def test_other_agents_and_epochs_continue_and_the_cut_has_the_state_before_the_turn():
    gate = Gate()
    sink = MemorySink("out")
    worker = Worker("a", lambda _, ctx, job: (ctx.emit("out", job.name), gate.block()))
    async with Cluster([worker, Tally("main")], sinks=[sink]) as cluster:
        await cluster.send("worker/a", Job("slow"))
        await gate.wait_reached()
        await cluster.send("tally/main", Job("other"))
        epoch = await cluster.epoch()
        assert epoch.state("worker/a") == {"done": [], "by_name": {}}
        assert epoch.mailbox("worker/a") == [Job("slow")]
        assert epoch.outputs("worker/a") == []
        gate.open.set()
        await cluster.idle()
        assert cluster["tally/main"].seen == ["other", "slow"]
        assert (await cluster.epoch()).outputs("worker/a") == [("out", "slow")]


async def test_a_handler_that_raises_has_done_nothing():
    async with Cluster(Worker("a", lambda *_: 1 / 0), Tally("main")) as cluster:
        await cluster.send("worker/a", Job("bad"))
        await cluster.idle()
        assert cluster["worker/a"].done == cluster["tally/main"].seen == []
        assert "ZeroDivisionError" in cluster.dead_letters[0].reason


async def test_a_rollback_does_not_wait_for_the_thread_but_its_agent_does():
    gate = Gate()
    calls = []

    def work(agent, ctx, job):
        calls.append(job.name)
        if calls == ["kept", "slow"]:
            held = agent.done
            gate.block()
            held.append("late")
            for late in (agent.by_name.clear, lambda: ctx.send("tally/main", job), lambda: ctx.step(print)):
                with pytest.raises((LocalProtocolError, asyncio.CancelledError)):
                    late()
            calls.append(f"closed: {ctx.closed}")

    async with Cluster(Worker("a", work), Tally("main")) as cluster:
        await cluster.send("worker/a", Job("kept"))
        await cluster.send("worker/a", Job("slow"))
        await gate.wait_reached()
        for _ in range(2):
            await cluster.restore(await cluster.epoch())
        await cluster.epoch()
        gate.open.set()
        await cluster.idle()
        assert calls == ["kept", "slow", "closed: True", "slow"]
        assert cluster["worker/a"].done == cluster["tally/main"].seen == ["kept", "slow"]
        assert dict(cluster["worker/a"].by_name) == {"kept": 1, "slow": 1}


async def test_what_an_abandoned_thread_does_to_captured_state_is_undone():
    gate = Gate()

    class Own(Agent, kind="own"):
        def __init__(self, name):
            super().__init__(name)
            self.count = 0

        def capture(self):
            return self.count

        def restore(self, state):
            self.count = state

        @handler(blocking=True)
        def on_job(self, ctx: BlockingContext, job: Job) -> None:
            gate.block()
            self.count += 1

    async with Cluster(Own("a")) as cluster:
        await cluster.send("own/a", Job("one"))
        await gate.wait_reached()
        await cluster.restore(await cluster.epoch())
        gate.open.set()
        await cluster.idle()
        assert cluster["own/a"].count == 1


async def test_steps_are_done_once_and_questions_survive_a_rollback():
    charged = []

    def charge(name):
        charged.append(name)
        return "receipt"

    async def refuse():
        raise StepFailed("declined")

    def work(agent, ctx, job):
        agent.done.append(ctx.step(charge, job.name))
        with pytest.raises(StepFailed, match="declined"):
            ctx.step(refuse)
        assert ctx.in_doubt() == ()
        agent.done.append(ctx.ask("ship it?", answer=str))

    async with Cluster(Worker("a", work), Tally("main")) as cluster:
        await cluster.send("worker/a", Job("o1"))
        await cluster.idle()
        await cluster.restore(await cluster.epoch())
        await cluster.idle()
        await cluster.answer(cluster.questions()[0].token, "yes")
        await cluster.idle()
        assert cluster["worker/a"].done == ["o1", "receipt", "yes"]
        assert charged == ["o1"]


async def test_a_step_ends_by_its_timeout():
    async def hang():
        await asyncio.Event().wait()

    worker = Worker("a", lambda _, ctx, job: ctx.step(hang, timeout=0.05, idempotent=True))
    async with Cluster(worker, Tally("main")) as cluster:
        await cluster.send("worker/a", Job("o1"))
        await cluster.advance(1)
        assert "TimeoutError" in cluster.dead_letters[0].reason


async def test_agents_queue_for_threads_and_open_questions_use_no_thread_slot(monkeypatch):
    monkeypatch.setattr("participant.runtime.execution.scheduling.blocking.BLOCKING_TURNS_MAX", 4)
    together = threading.Barrier(4)
    inside = []
    counts = []

    def work(agent, ctx, job):
        inside.append(agent)
        together.wait(30)
        time.sleep(0.01)
        counts.append(len(inside))
        inside.remove(agent)
        ctx.ask("go on?")

    async with Cluster([Worker(f"w{n}", work) for n in range(20)], Tally("main")) as cluster:
        for n in range(20):
            await cluster.send(f"worker/w{n}", Job("one"))
        await cluster.idle()
        assert max(counts) == 4
        assert len(cluster.questions()) == 20
    for thread in threading.enumerate():
        if thread.name.startswith("turn of"):
            thread.join(30)
            assert not thread.is_alive()


async def test_a_logged_turn_is_not_run_again(tmp_path):
    async with Cluster(Worker("a"), Tally("main"), local=str(tmp_path), durability="turn") as cluster:
        await cluster.send("worker/a", Job("one"))
        await cluster.idle()
        await cluster.crash("p1")
        await cluster.resume()
        await cluster.idle()
        assert cluster["worker/a"].done == cluster["tally/main"].seen == ["one"]


def test_an_async_handler_cannot_be_blocking():
    async def on_job(self, ctx, job: Job): ...

    with pytest.raises(TypeError, match="on_job: a handler with blocking=True must be a plain def"):
        handler(blocking=True)(on_job)
