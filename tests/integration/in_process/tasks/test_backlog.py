"""A participant with more work than it can run: bounded steps, the backlog, priorities, pacing and polite retries."""

import asyncio
import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from cleancut import Agent, Backoff, Context, DeadLetter, Limit, Participant, Retry, Say, every, handler, limited, value
from cleancut.testing import Cluster
from participant.agents.admission import pacing
from participant.runtime.api.ingress import backpressure
from participant.runtime.cluster.control.heartbeats import Heartbeats
from participant.runtime.execution.scheduling import blocking, pacer
from participant.runtime.lifecycle import driver
from protocol.errors import ConfigError, Overloaded

STEPS = 4
COUNT = 80


@dataclass
class Service:
    """Holds all requests until it is opened."""

    opened: asyncio.Event = field(default_factory=asyncio.Event)
    started: list[str] = field(default_factory=list)
    done: list[str] = field(default_factory=list)
    running: int = 0
    peak: int = 0


service = Service()


@pytest.fixture(autouse=True)
def _new_service() -> None:
    vars(service).update(vars(Service()))


async def request(text: str) -> None:
    service.started.append(text)
    service.running += 1
    service.peak = max(service.peak, service.running)
    try:
        await service.opened.wait()
        await asyncio.sleep(0)
    finally:
        service.running -= 1


async def quick() -> str:
    return "quick"


async def broken(text: str) -> None:
    service.started.append(text)
    if not service.opened.is_set():
        raise ConnectionError(f"request {len(service.started)}x was refused")


@dataclass
class Later:
    seconds: float


@dataclass
class Seen:
    pass


class Job(Agent, kind="job"):
    seen = value(list[str], default=[])

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.step(request, self.id, repeatable=True)
        self.seen.append(say.text)
        service.done.append(self.id)

    @handler
    def on_later(self, ctx: Context, later: Later) -> None:
        ctx.after(later.seconds, Say("timer"))

    @handler
    async def on_seen(self, ctx: Context, seen: Seen) -> list[str]:
        await ctx.step(quick, repeatable=True)
        return self.seen


class Urgent(Job, kind="urgent", priority=1):
    pass


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - there is no event for these conditions
            await asyncio.sleep(0.01)


def host(folder: Path, *kinds: type[Agent], **settings: Any) -> Participant:
    return Participant(hosts=kinds or [Job], folder=folder / "team", **{"max_steps": STEPS, **settings})


async def fill(team: Participant, text: str = "a", kind: str = "job", count: int = COUNT) -> None:
    await asyncio.gather(*(team.ingest(f"{kind}/{n}", Say(text), token=f"{kind}-{text[:9]}{n}") for n in range(count)))


async def test_a_burst_waits_as_messages_and_each_agents_messages_keep_their_order(tmp_path: Path) -> None:
    async with host(tmp_path) as team:
        await fill(team)
        await fill(team, "b")
        await until(lambda: service.running == STEPS)
        assert len(team.agents) <= 4 * STEPS
        assert team.statistics()["backlog_messages"] == 2 * (COUNT - len(team.agents))
        service.opened.set()
        await team.wait_idle()
        assert len(service.done) == 2 * COUNT
        assert service.peak == STEPS
        assert await team.call(f"job/{COUNT - 1}", Seen()) == ["a", "b"]


@pytest.mark.parametrize("ending", ["crash", "leave"])
async def test_a_restart_keeps_the_backlog_and_its_tokens_without_loading_its_agents(
    tmp_path: Path, ending: str
) -> None:
    async with host(tmp_path) as team:
        await fill(team)
        await until(lambda: service.running == STEPS)
        await (team.abort() if ending == "crash" else team.leave(timeout=3, drain=False))
    async with host(tmp_path) as team:
        await fill(team)
        assert len(team.agents) <= 6 * STEPS
        service.opened.set()
        await team.wait_idle()
    assert sorted(service.done) == sorted(f"job/{n}" for n in range(COUNT))


async def test_repeated_crashes_resume_the_loaded_agents_instead_of_loading_more(tmp_path: Path) -> None:
    for _ in range(5):
        async with host(tmp_path) as team:
            await fill(team)
            await until(lambda: service.running == STEPS)
            loaded = len(team.agents)
            await team.abort()
    assert loaded <= 6 * STEPS


async def test_a_call_gets_through_while_every_step_of_a_batch_hangs(tmp_path: Path) -> None:
    async with host(tmp_path, max_steps=40) as team:
        await fill(team, count=200)
        await until(lambda: service.running >= 38)
        assert await team.call("job/ann", Seen(), timeout=30) == []
        await team.abort()


async def test_a_higher_priority_goes_first_without_starving_the_rest(tmp_path: Path) -> None:
    async with host(tmp_path, Job, Urgent) as team:
        await fill(team)
        await fill(team, kind="urgent")
        service.opened.set()
        await team.wait_idle()
    urgent = sum(agent.startswith("urgent") for agent in service.started[10:70])
    assert 40 <= urgent < 60


async def test_queued_input_can_be_cancelled_and_its_agent_forgotten(tmp_path: Path) -> None:
    async with host(tmp_path) as team:
        await fill(team)
        assert await team.cancel("job/70", "job-a70")
        await team.forget_agent("job/71")
        await team.abort()
    service.opened.set()
    async with host(tmp_path) as team:
        await until(lambda: len(service.done) >= COUNT - 2)
        await team.wait_idle()
    assert not {"job/70", "job/71"} & {*service.started}


async def test_blocking_handlers_that_wait_for_a_thread_hold_back_the_rest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocking, "BLOCKING_TURNS_MAX", 2)
    opened = threading.Event()

    class Slow(Agent, kind="slow"):
        @handler(blocking=True)
        def on_say(self, ctx: Any, say: Say) -> None:
            opened.wait(60)
            service.done.append(self.id)

    async with host(tmp_path, Slow, Urgent) as team:
        await fill(team, kind="slow")
        for _ in range(10):  # each call takes several rounds of admission
            await team.call("urgent/ann", Seen())
        loaded = len(team.agents)
        opened.set()
        await team.wait_idle()
    assert loaded <= 5 * STEPS
    assert len(service.done) == COUNT


class Batch(Agent, kind="batch"):
    @handler
    def on_say(self, ctx: Context, say: Say) -> None:
        for number in range(COUNT):
            ctx.send(f"{say.text}{number}", say)


@pytest.mark.parametrize("action", ["resume", "cancel"])
async def test_a_task_counts_its_backlog_and_stays_there_while_it_is_paused(tmp_path: Path, action: str) -> None:
    async with host(tmp_path, Job, Batch) as team:
        await team.ingest("batch/a", Say("job/"), token="batch")
        await until(lambda: service.running == STEPS)
        task = team.task("batch")
        counts = (await task.pause()).counts
        assert counts.queued + counts.running == COUNT
        service.opened.set()
        await until(lambda: len(service.done) == STEPS)
        assert not (await task.status()).finished
        assert len(team.agents) <= 5 * STEPS
        await getattr(task, action)()
        await task.wait(timeout=60)
        assert len(service.done) == (COUNT if action == "resume" else STEPS)
        assert team.statistics()["backlog_messages"] == 0


@limited(Limit("fair", concurrency=1, fair_by="tenant"))
async def fair_request(text: str) -> None:
    await request(text)


class Shared(Agent, kind="shared"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.step(fair_request, say.text, repeatable=True)


async def test_a_limit_is_fair_to_a_tenant_at_the_end_of_the_backlog(tmp_path: Path) -> None:
    async with host(tmp_path, Shared, Batch) as team:
        for tenant in ("north", "south"):
            await team.call("batch/a", Say(f"shared/{tenant}"), labels={"tenant": tenant})
        assert team.statistics()["backlog_messages"] > COUNT
        service.opened.set()
        await team.wait_idle()
    assert 16 <= service.started[:40].count("shared/south") <= 24


async def test_a_full_backlog_refuses_only_its_own_kind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backpressure, "UNROUTED_BYTES_MAX", 0)
    async with host(tmp_path, Job, Urgent, in_flight_bytes_max=4_000) as team:
        await fill(team, count=300)
        with pytest.raises(Overloaded, match="wait for agents of kind job"):
            await team.ingest("job/more", Say("a"))
        await team.ingest("urgent/ann", Say("a"))
        await team.abort()


async def test_timers_that_are_due_together_wake_only_a_few_agents_at_a_time() -> None:
    async with Cluster(hosts=[Job], max_steps=STEPS, idle_after=1) as cluster:
        for number in range(COUNT):
            await cluster.send(f"job/{number}", Later(100))
        await cluster.advance(50)
        members = list(cluster.participants.values())
        assert not any(member.agents for member in members)
        advancing = asyncio.create_task(cluster.advance(51))
        await until(lambda: service.running >= STEPS)
        assert all(len(member.agents) <= 8 * STEPS for member in members)
        service.opened.set()
        await advancing
        assert len(service.done) == COUNT


class Waiter(Agent, kind="waiter"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        async def nested_sleep() -> None:
            service.started.append(self.id)
            await ctx.sleep(3600)

        async def call_next() -> None:
            await ctx.call(f"waiter/{int(say.text) - 1}", Say(str(int(say.text) - 1)))

        if say.text == "nested sleep":
            await ctx.step(nested_sleep, repeatable=True)
        elif say.text == "backoff":
            await ctx.step(broken, self.id, repeatable=True, retry=Retry(backoff=Backoff(first=3600, maximum=3600)))
        elif say.text == "question":
            service.started.append(self.id)
            await ctx.ask("may I?")
        else:
            await ctx.step(quick if say.text == "0" else call_next, repeatable=True)


@pytest.mark.parametrize("wait", ["nested sleep", "backoff", "question"])
async def test_waiting_turns_hold_no_slot(wait: str) -> None:
    async with Cluster(hosts=[Waiter], max_steps=1) as cluster:
        for number in range(12):
            await cluster.send(f"waiter/{number}", Say(wait))
        # So many failing steps trip the circuit breaker, which then starts one a second.
        await (cluster.advance(12) if wait == "backoff" else cluster.idle())
        assert len(service.started) == 12


async def test_a_chain_of_calls_inside_steps_needs_only_one_slot(tmp_path: Path) -> None:
    async with host(tmp_path, Waiter, max_steps=1) as team:
        await asyncio.gather(*(team.call(f"waiter/{n}", Say(str(n)), timeout=60) for n in range(6, 0, -1)))


def test_bad_settings_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="max_steps"):
        host(tmp_path, max_steps=0)
    with pytest.raises(TypeError, match="priority must be an integer"):
        type("Bad", (Agent,), {}, priority="high")


# --- fast senders -----------------------------------------------------------------------------------------------------


class Producer(Agent, kind="producer"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        while True:
            service.started.append("page")
            ctx.send("consumer/a", Say("x" * 1_000))
            if say.text == "turns":
                ctx.after(0.05, say)
                return
            await ctx.commit()
            await ctx.sleep(0.05)


class Consumer(Agent, kind="consumer"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.sleep(1)
        service.done.append(self.id)


class Echo(Agent, kind="echo"):
    @handler
    def on_later(self, ctx: Context, later: Later) -> None:
        for target in ("echo/a", "echo/b") * 30:
            ctx.send(target, Say("x" * 1_002))

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.sleep(0.1)
        if len(say.text) > 1_000:
            ctx.send("echo/b" if self.id == "echo/a" else "echo/a", Say(say.text[1:]))
        else:
            service.done.append(self.id)


@pytest.fixture
def small_mailboxes(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (pacing, pacer, driver):
        monkeypatch.setattr(module, "PACING_BYTES", 10_000)


@pytest.mark.usefixtures("small_mailboxes")
@pytest.mark.parametrize(("remote", "loop"), [(False, "turns"), (True, "turns"), (True, "commits")])
async def test_a_fast_sender_is_slowed_to_its_receivers_rate(remote: bool, loop: str) -> None:
    agents = [Producer("a"), Consumer("a")]
    async with Cluster(*agents) if remote else Cluster(agents) as cluster:
        await cluster.send("producer/a", Say(loop))
        await cluster.advance(30)
        assert len(service.done) >= 29
        assert len(service.started) - len(service.done) <= 20


@pytest.mark.usefixtures("small_mailboxes")
async def test_overloaded_agents_that_send_to_each_other_finish() -> None:
    async with Cluster(Echo("a"), Echo("b")) as cluster:
        await cluster.send("echo/a", Later(0))
        await cluster.advance(30)
        assert len(service.done) == 60


# --- retries ----------------------------------------------------------------------------------------------------------


class Feed(Agent, kind="feed"):
    tick = every("* * * * *", Seen())

    @handler
    async def on_seen(self, ctx: Context, seen: Seen) -> None:
        assert ctx.planned is not None
        await ctx.step(broken, "", repeatable=True)
        service.done.append(str(ctx.planned.minute))


async def test_a_schedule_skips_its_times_while_an_earlier_one_is_retried() -> None:
    async with Cluster(Feed("main"), now=datetime(2027, 3, 4, 12, 0, 30, tzinfo=UTC)) as cluster:
        await cluster.advance("5m")
        service.opened.set()
        await cluster.advance("3m")
    assert service.done in (["1", "6", "7", "8"], ["1", "7", "8"])


class Failing(Agent, kind="failing"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        if say.text == "other":
            raise ValueError("another cause")
        await ctx.step(broken, self.id, repeatable=say.text != "parked turns")


class GivingUp(Failing, kind="giving-up"):
    failure = DeadLetter()


@pytest.mark.parametrize(
    ("kind", "outcome"), [(Failing, "failed attempts"), (Failing, "parked turns"), (GivingUp, "dead letters")]
)
async def test_a_storm_of_equal_errors_is_logged_once_with_a_count(
    kind: type[Agent], outcome: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    async with Cluster([kind(name) for name in "abcdefghijk"]) as cluster:
        for name in "abcdefghij":
            await cluster.send(f"{kind.kind}/{name}", Say(outcome))
        await cluster.send(f"{kind.kind}/k", Say("other"))
        await cluster.advance(1)
    lines = [
        line for line in caplog.messages if ("may or may not" if outcome == "parked turns" else "was refused") in line
    ]
    assert sum(line.startswith("agent ") for line in lines) == 1
    assert any(f"{outcome} with the same error: 9 more" in line for line in lines)
    assert "another cause" in caplog.text


async def test_many_parked_turns_share_heartbeats(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    beats = []
    message = Heartbeats.message

    def counted(self: Heartbeats) -> object:
        beats.append(1)
        return message(self)

    monkeypatch.setattr(Heartbeats, "message", counted)
    async with Participant(hosts=[Failing], folder=tmp_path / "team") as team:
        await asyncio.gather(*(team.ingest(f"failing/{n}", Say("parked turns")) for n in range(200)))
        await until(lambda: len(team.parked) == 200)
        assert len(beats) < 100
        await team.abort()
