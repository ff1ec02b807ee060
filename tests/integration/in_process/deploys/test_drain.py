"""A shutdown or a shard handover finishes running steps, starts no new ones, and leaves none in doubt (P16)."""

import asyncio
import threading
from collections import Counter, defaultdict

import msgspec
import pytest

from participant import Agent, Backoff, Context, InDoubt, NotDone, Participant, Retry, current, handler, value
from participant.agents.steps import drain
from participant.agents.steps.rules import WithSteps
from participant.effects.backend import MemoryEffects
from participant.machine.events import ControlArrived
from participant.runtime.cluster.hosting import departure, release
from participant.runtime.execution.steps import thread_slots
from participant.runtime.offline.folder_reader import effects_page
from protocol.control.messages import Fenced, Left
from protocol.limits import LEAVE_SECONDS
from protocol.shards import SHARDS, Shards
from tests.integration.in_process.deploys.handover_rig import World
from tests.support.waiting import until

ANN = "clerk/ann"


class Job(msgspec.Struct, frozen=True):
    name: str


class Bank:
    """The outside world. A payment takes until the test lets it finish."""

    def reset(self):
        self.calls = Counter()
        self.may_finish = defaultdict(threading.Event)

    def finish(self, *numbers):
        for number in numbers:
            self.may_finish[number].set()


BANK = Bank()


async def pay(number: int) -> None:
    BANK.calls[number] += 1
    await until(BANK.may_finish[number].is_set)


def pay_in_thread(number: int) -> None:
    BANK.calls[number] += 1
    BANK.may_finish[number].wait(40)


async def pay_twice() -> None:
    await current().step(pay, 1)
    await current().step(pay, 2)


async def pay_twice_with_a_token(*, token: str) -> None:
    await pay_twice()


def pay_twice_in_thread() -> None:
    current().blocking.step(pay_in_thread, 1)
    current().blocking.step(pay_in_thread, 2)


async def pay_through_another_agent() -> None:
    await current().step(pay, 1)
    await current().call("clerk/bob", Job("second payment"))


async def pay_with_a_timeout() -> None:
    await current().step(pay, 1)
    async with asyncio.timeout(40 if BANK.may_finish[2].is_set() else 0.01):
        await current().step(pay, 2)


async def unavailable_at_first() -> None:
    BANK.calls[1] += 1
    if BANK.calls[1] == 1:
        raise NotDone("try later")


NEVER_AGAIN = WithSteps(lambda _: False)
JOBS = {
    "handler": lambda _: pay_twice(),
    "thread": lambda _: asyncio.to_thread(pay_twice_in_thread),
    "node": lambda ctx: ctx.step(pay_twice, repeatable=True),
    "plain node": lambda ctx: ctx.step(pay_twice_in_thread, repeatable=True),
    "node with a timeout": lambda ctx: ctx.step(pay_twice, repeatable=True, timeout=1),
    "resumable tool": lambda ctx: ctx.step(pay_twice, resolve=WithSteps(lambda _: True)),
    "idempotent tool": lambda ctx: ctx.step(pay_twice_with_a_token, idempotent=True),
    "tool that acts later": lambda ctx: ctx.step(pay_twice, resolve=WithSteps(lambda _: not BANK.calls[2])),
    "tool": lambda ctx: ctx.step(pay_twice, resolve=NEVER_AGAIN),
    "plain tool": lambda ctx: ctx.step(pay_twice_in_thread, resolve=NEVER_AGAIN),
    "calling tool": lambda ctx: ctx.step(pay_through_another_agent, resolve=NEVER_AGAIN),
    "second payment": lambda ctx: ctx.step(pay, 2),
    "third payment": lambda ctx: ctx.step(pay, 3),
    "timeout": lambda _: pay_with_a_timeout(),
    "backlog": lambda ctx: ctx.step(pay_in_thread, 1),
    "retry": lambda ctx: ctx.step(
        unavailable_at_first,
        retry=Retry(attempts=2, backoff=Backoff(first=60, maximum=60)),
        resolve=lambda _: InDoubt(),
    ),
}


class Clerk(Agent, kind="clerk"):
    attempts = value(list[int], default=[])
    """For each finished job, the attempt that has finished it."""

    @handler
    async def on_job(self, ctx: Context, job: Job) -> None:
        await JOBS[job.name](ctx)
        self.attempts = [*self.attempts, ctx.attempt]


@pytest.fixture(autouse=True)
def _bank(monkeypatch):
    monkeypatch.setattr(drain, "_LEAD_IN_SECONDS_MAX", 0)
    monkeypatch.setattr(drain, "_EXTRA_LEAD_IN_SHARE", 0)
    BANK.reset()
    yield
    BANK.finish(1, 2, 3)


def gate_of(participant):
    return participant._driver.steps.gate


async def start_leaving(participant, *, late=True):
    """Return the task that leaves. With `late`, the time in which resumable steps may start nested ones is over."""
    leaving = asyncio.create_task(participant.leave())
    (active,) = await until(lambda: gate_of(participant).drains)
    if late:
        active.until = active.until._replace(nested=0)
    return leaving


async def finishes(participant, count=1):
    def attempts():
        return [attempt for agent in participant.agents for attempt in agent.attempts]

    await until(lambda: len(attempts()) >= count or participant.parked)
    assert not participant.parked
    assert attempts() == [1] * count


def team_in(tmp_path):
    return Participant(hosts=[Clerk], folder=tmp_path / "team")


@pytest.mark.parametrize("job", ["handler", "thread", "node", "plain node", "resumable tool"])
async def test_a_turn_is_suspended_before_its_next_step_and_continues_after_the_restart(job, tmp_path):
    async with team_in(tmp_path) as team:
        await team.ingest(ANN, Job(job))
        await until(lambda: BANK.calls)
        leaving = await start_leaving(team)
        BANK.finish(1, 2)
        await leaving
    assert BANK.calls == {1: 1}
    async with team_in(tmp_path) as team:
        await finishes(team)
    assert BANK.calls == {1: 1, 2: 1}


@pytest.mark.parametrize("job", ["tool", "plain tool", "calling tool", "node"])
async def test_a_running_step_finishes_with_the_steps_and_calls_in_it(job, tmp_path):
    async with team_in(tmp_path) as team:
        await team.ingest(ANN, Job(job))
        await until(lambda: BANK.calls)
        leaving = asyncio.create_task(team.leave(drain=False))
        await until(lambda: team._driver.scheduler.paused)
        if job != "node":
            (active,) = gate_of(team).drains
            active.until = active.until._replace(nested=0)
        BANK.finish(1, 2)
        await leaving
        assert BANK.calls == {1: 1, 2: 1}
        assert all(agent.attempts == [1] for agent in team.agents)


async def test_a_quick_turn_completes_when_a_script_ends_right_after_its_input(tmp_path, monkeypatch):
    monkeypatch.setattr(drain, "_LEAD_IN_SECONDS_MAX", 40)
    monkeypatch.setattr("participant.runtime.lifecycle.lifecycle.LEAVE_SECONDS", 400)
    BANK.finish(1, 2)
    async with team_in(tmp_path) as team:
        await team.ingest(ANN, Job("handler"))
    assert BANK.calls == {1: 1, 2: 1}


@pytest.mark.parametrize(("job", "seconds"), [("timeout", 0.01), ("node with a timeout", 1)])
async def test_no_timeout_expires_around_a_suspended_step(job, seconds, tmp_path):
    async with team_in(tmp_path) as team:
        await team.ingest("clerk/slow", Job("third payment"))
        await team.ingest(ANN, Job(job))
        await until(lambda: len(BANK.calls) == 2)
        leaving = await start_leaving(team)
        BANK.finish(1)
        await until(gate_of(team).agents_suspended)
        await asyncio.sleep(seconds + 0.05)  # the timeout must pass
        assert team.statistics()["turns_failed"] == 0
        BANK.finish(2, 3)
        await leaving
    async with team_in(tmp_path) as team:
        await until(lambda: BANK.calls[2])


async def test_a_step_that_did_nothing_and_waits_for_its_retry_is_not_in_doubt(tmp_path):
    async with team_in(tmp_path) as team:
        await team.ingest(ANN, Job("retry"))
        await until(lambda: BANK.calls)
    assert BANK.calls == {1: 1}
    async with team_in(tmp_path) as team:
        await finishes(team)


async def test_suspended_turns_continue_if_the_shutdown_is_called_off(tmp_path):
    async with team_in(tmp_path) as team:
        await team.ingest("clerk/slow", Job("third payment"))
        await team.ingest(ANN, Job("node"))
        await until(lambda: len(BANK.calls) == 2)
        leaving = await start_leaving(team)
        BANK.finish(1)
        await until(gate_of(team).agents_suspended)
        leaving.cancel()
        BANK.finish(2, 3)
        await finishes(team, 2)
    assert BANK.calls == {1: 1, 2: 1, 3: 1}


async def test_a_step_that_outlasts_the_grace_period_is_in_doubt_and_is_not_repeated(tmp_path):
    async with team_in(tmp_path) as team:
        await team.ingest(ANN, Job("handler"))
        await until(lambda: BANK.calls)
        await team.leave(timeout=4)
    async with team_in(tmp_path) as team:
        await until(lambda: team.parked)
    assert BANK.calls == {1: 1}


async def test_after_a_crash_a_step_that_waited_for_a_thread_is_not_in_doubt(tmp_path, monkeypatch):
    monkeypatch.setattr(thread_slots, "STEP_THREADS_MAX", 2)
    async with team_in(tmp_path) as team:
        for number in range(10):
            await team.ingest(f"clerk/{number}", Job("backlog"))
        await until(lambda: BANK.calls[1] == 2)
        await team.abort()
    BANK.finish(1)
    async with team_in(tmp_path) as team:
        await until(lambda: len(team.parked) + sum(len(agent.attempts) for agent in team.agents) == 10)
        assert len(team.parked) == 2
    assert BANK.calls == {1: 10}


async def test_nested_steps_need_no_second_thread_slot(tmp_path, monkeypatch):
    monkeypatch.setattr(thread_slots, "STEP_THREADS_MAX", 1)
    BANK.finish(1, 2)
    async with team_in(tmp_path) as team:
        await asyncio.gather(*(team.ingest(f"clerk/{number}", Job("plain tool")) for number in range(5)))
        await finishes(team, 5)
        assert gate_of(team).slots.request("no slot has leaked").held


@pytest.fixture(params=["epoch", "turn"])
async def world(request, tmp_path):
    async with World("memory", tmp_path) as made:
        made.durability = request.param
        yield made


@pytest.mark.parametrize("job", ["handler", "node", "resumable tool", "idempotent tool"])
async def test_a_suspended_turn_moves_to_a_host_with_another_effect_ledger_and_back(world, job):
    old = await world.start("a", hosts=[Clerk])
    await old.ingest(ANN, Job(job))
    await until(lambda: BANK.calls)
    leaving = await start_leaving(old)
    BANK.finish(1, 2, 3)
    await leaving
    await world.kill("a")
    assert BANK.calls == {1: 1}
    await finishes(await world.start("b", hosts=[Clerk]))
    await world.leave("b")

    # What the turn has left in the first ledger neither answers a new job nor ties the agent to that host.
    again = await world.start("a", hosts=[Clerk])
    await again.ingest(ANN, Job(job))
    await finishes(again, 2)
    assert BANK.calls == {1: 2, 2: 2}
    assert not await again._driver.steps.in_doubt([ANN])
    await world.leave("a")
    last = await world.start("b", hosts=[Clerk])
    await last.ingest(ANN, Job("third payment"))
    await finishes(last, 3)


async def test_a_suspended_tool_is_in_doubt_only_after_it_has_resumed_and_crashed(tmp_path):
    def in_doubt():
        return [row["name"] for row in effects_page(tmp_path / "team" / "local", in_doubt=True)["effects"]]

    async with team_in(tmp_path) as team:
        await team.ingest(ANN, Job("tool that acts later"))
        await until(lambda: BANK.calls)
        leaving = await start_leaving(team)
        BANK.finish(1)
        await leaving
    assert in_doubt() == []
    async with team_in(tmp_path) as team:
        await until(lambda: BANK.calls[2])
        await team.abort()
    assert "pay_twice" in in_doubt()


@pytest.mark.parametrize("job", ["handler", "node", "resumable tool"])
async def test_a_crash_between_the_drain_and_the_last_epoch_repeats_nothing(job, tmp_path, monkeypatch):
    def no_epoch_in_time(**_):
        raise TimeoutError

    async with team_in(tmp_path) as team:
        await team.ingest(ANN, Job(job))
        await until(lambda: BANK.calls)
        with monkeypatch.context() as patch:
            patch.setattr(departure, "SuspendRequested", no_epoch_in_time)
            leaving = await start_leaving(team)
            BANK.finish(1, 2)
            with pytest.raises(TimeoutError):
                await leaving
        await until(lambda: not team._driver.steps.busy, "the turn's entries are closed")
        await team.abort()
    async with team_in(tmp_path) as team:
        await finishes(team)
    assert BANK.calls == {1: 1, 2: 1}


async def test_an_interrupted_step_stays_in_doubt_at_a_host_with_another_effect_ledger(world):
    old = await world.start("a", Clerk("ann"))
    await old.ingest(ANN, Job("node"))
    await until(lambda: BANK.calls)
    await world.leave("a", timeout=3)
    new = await world.start("b", Clerk("ann"))
    await until(lambda: new.parked)
    assert BANK.calls == {1: 1}


class AllOrNothing(release.EvenShares):
    def share(self, host, kind):
        return SHARDS if super().share(host, kind) == SHARDS else 0


async def test_a_joining_host_gets_a_busy_shard_between_two_steps(world, monkeypatch):
    # Idle shards go first, so all have to go for the busy one to be chosen.
    monkeypatch.setattr(release, "EvenShares", AllOrNothing)
    monkeypatch.setattr(release.ShardRelease, "_bound", lambda self: only_ann_may_move(self._core.id))
    monkeypatch.setattr(release, "_ROUND_SECONDS", 0.01)

    async def only_ann_may_move(host):
        return Shards.all_of(["clerk"]) - Shards.around([ANN] if host == "a" else [])

    effects = MemoryEffects()
    old = await world.start("a", hosts=[Clerk], effects=effects)
    await old.ingest(ANN, Job("handler"))
    await until(lambda: BANK.calls)
    new = await world.start("b", hosts=[Clerk], effects=effects)
    await until(lambda: gate_of(old).drains)
    BANK.finish(1, 2)
    await finishes(new)
    assert BANK.calls == {1: 1, 2: 1}
    assert [host.statistics()["steps_done"] for host in (old, new)] == [1, 1]


async def test_the_answer_to_a_late_heartbeat_does_not_fail_a_completed_leave(world):
    participant = await world.start("a", Clerk("ann"))
    driver = participant._driver
    address = {"term": driver.machine.term, "session": driver.machine.session}
    # Both messages arrive in one read from the socket.
    driver.feed(ControlArrived(message=Left(**address)))
    driver.feed(ControlArrived(message=Fenced(**address, reason="not live here")))
    await driver.lifetime.ended.wait()
    assert driver.lifetime.failure is None


def test_a_script_that_leaves_may_start_steps_for_six_seconds(monkeypatch):
    monkeypatch.undo()
    until = drain.deadlines(0, LEAVE_SECONDS, lead_in=True)
    assert [drain.may_start([], now, until, awaited=False) for now in (5.9, 6.1)] == [True, False]


@pytest.mark.parametrize("enclosing", [[], [True]])
def test_a_long_timeout_lets_steps_start_for_longer(enclosing, monkeypatch):
    monkeypatch.undo()
    until = drain.deadlines(0, 600, lead_in=True)
    assert [drain.may_start(enclosing, now, until, awaited=False) for now in (385, 387)] == [True, False]


async def test_a_signal_during_a_long_leave_stops_new_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(drain, "_EXTRA_LEAD_IN_SHARE", 0.5)
    async with team_in(tmp_path) as team:
        await team.ingest(ANN, Job("handler"))
        await until(lambda: BANK.calls)
        leaving = asyncio.ensure_future(team.leave(timeout=600))
        await until(lambda: team._driver.departure.in_progress)
        signalled = asyncio.ensure_future(team._leave_if_registered(LEAVE_SECONDS))
        await until(lambda: team._signalled)
        BANK.finish(1, 2)
        await asyncio.gather(leaving, signalled)
    assert BANK.calls == {1: 1}


async def test_a_script_is_warned_about_its_unfinished_turns(tmp_path, caplog):
    async with team_in(tmp_path) as team:
        await team.ingest(ANN, Job("handler"))
        await until(lambda: BANK.calls)
        leaving = asyncio.ensure_future(team.leave())
        await until(lambda: team._driver.departure.in_progress)
        BANK.finish(1)
        await leaving
    assert f"unfinished turns, which will continue in the next process (1, such as that of {ANN})" in caplog.text
