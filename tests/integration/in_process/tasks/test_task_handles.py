"""Task handles on two participants: waiting, pausing, cancelling and retrying, with both durabilities."""

import asyncio
import threading
from functools import partial
from unittest.mock import patch

import pytest

from coordinator.runtime.tasks import resumes, service
from participant import Agent, Context, Stop, handler, value
from participant.agents.admission import turn_queue
from participant.runtime.persistence.epochs import writer
from participant.testing import Cluster
from protocol.errors import Refused
from tests.integration.in_process.tasks.batch_agents import (
    DOCS,
    Batch,
    Boss,
    Doc,
    Job,
    act,
    think,
    world,
)
from tests.support.waiting import until


class Strict(Doc, kind="strict"):
    failure = Stop()


class Clerk(Agent, kind="clerk"):
    """Numbers its invoices, so its steps depend on the order of its messages."""

    invoices = value(int, default=0)

    async def on_start(self, ctx: Context) -> None:
        world.seen.append(self.id)

    @handler
    async def on_job(self, ctx: Context, job: Job) -> None:
        self.invoices += 1
        await ctx.step(act, f"invoice {self.invoices} for {job.way}")
        await ctx.step(think, repeatable=True)


class SlowBatch(Agent, kind="slow"):
    """Needs no step after `think`, so it fans out even if its task has been paused meanwhile."""

    @handler
    async def on_job(self, ctx: Context, job: Job) -> None:
        await ctx.step(think, repeatable=True)
        for number in range(job.count):
            ctx.send(f"clerk/{number}", job)


@pytest.fixture(params=["epoch", "turn"])
async def cluster(request, tmp_path, monkeypatch):
    if request.param == "turn":  # these runs also keep their sleeping agents in files
        monkeypatch.setattr(writer, "EncodingLimits", partial(writer.EncodingLimits, filed_at=1))
    world.__init__()
    hosts = [Batch, Doc, Strict, Boss, Clerk, SlowBatch]
    async with Cluster([], [], hosts=hosts, local=str(tmp_path), durability=request.param, idle_after=20) as cluster:
        cluster.is_logged = request.param == "turn"
        yield cluster


one_durability = pytest.mark.parametrize("cluster", ["turn"], indirect=True)


async def start(cluster, way, token="job", **fields):
    await cluster.send("batch/1", Job(way, **fields), token=token, labels={"tenant": "north"})
    return cluster.task(token)


async def thinking(cluster, way="think"):
    job = await start(cluster, way)
    await until(lambda: world.done["think"] == DOCS)
    return job


async def restart(cluster, epoch):
    await cluster.crash("p2")
    await (cluster.resume() if cluster.is_logged else cluster.restore(epoch))
    await cluster.idle()


async def fall_asleep(cluster):
    for _ in range(3):
        await cluster.advance(30)
        await cluster.epoch()
    assert cluster.statistics()["agents_asleep"] == DOCS + 1
    if cluster.is_logged:
        await until(lambda: cluster.statistics()["agents_filed"] == DOCS + 1)
        await cluster.epoch()


async def test_wait_returns_when_the_last_message_is_handled(cluster):
    job = await thinking(cluster)
    status = await job.status()
    assert status.state == "running"
    assert status.finished is False
    assert status.counts.running == DOCS
    assert status.labels == {"tenant": "north"}
    with pytest.raises(TimeoutError, match=f"{DOCS} running"):
        await job.wait(0.1)
    world.model.set()
    status = await job.wait()
    assert status.state == "done"
    assert status.finished is True
    assert world.done["publish"] == DOCS
    assert (await job.cancel()).state == "done"


@one_durability
async def test_an_unknown_token_is_not_a_finished_task(cluster):
    job = cluster.task("misspelled")
    for action in (job.status, job.wait, job.cancel, cluster.participants["p1"].task("misspelled").wait):
        with pytest.raises(Refused, match="there is no task"):
            await action()


async def test_a_timer_keeps_its_task_running_and_its_agent_stays_asleep(cluster):
    job = await start(cluster, "timer")
    await fall_asleep(cluster)
    status = await job.status()
    assert status.finished is False
    assert status.counts.timers == DOCS
    assert cluster.statistics()["agents_asleep"] == DOCS + 1
    await job.wait()
    assert world.done["publish"] == DOCS


@one_durability
async def test_a_schedule_does_not_keep_its_task_running(cluster):
    assert (await (await start(cluster, "schedule")).wait(60)).state == "done"


@pytest.mark.thorough(but=["epoch-nested", "turn-call"])
@pytest.mark.parametrize("way", ["think", "nested", "call"])
async def test_a_pause_stops_at_the_next_step_and_survives_a_crash(cluster, way):
    before = await cluster.epoch()
    job = await thinking(cluster, way)
    assert (await job.pause()).state == "paused"
    world.model.set()
    await cluster.advance(100)  # longer than the timeout of the calls
    await restart(cluster, before)
    assert world.done["publish"] == 0
    await job.resume()
    assert (await job.wait()).state == "done"
    assert world.done == {"think": DOCS, "publish": DOCS}


async def test_other_tasks_overtake_paused_messages(cluster):
    job = await start(cluster, "timer")
    await cluster.idle()
    await job.pause()
    await cluster.advance(700)
    for token in ("second", "third"):
        assert (await (await start(cluster, "other", token)).wait()).state == "done"
    await restart(cluster, await cluster.epoch())
    assert world.done == {"other": 2 * DOCS}
    assert (await job.status()).counts.queued == DOCS
    await job.resume()
    await job.wait()
    assert world.done["publish"] == DOCS


@one_durability
@pytest.mark.parametrize("way", ["think", "nested", "call"])
@pytest.mark.thorough(but=["True-nested-turn", "False-call-turn"])
@pytest.mark.parametrize("paused", [False, True])
async def test_no_step_starts_after_a_cancellation_even_after_a_restore(cluster, way, paused):
    job = await thinking(cluster, way)
    before = await cluster.epoch()
    if paused:
        await job.pause()
        world.model.set()
        await cluster.idle()
    assert (await job.cancel()).state == "cancelled"
    world.model.set()
    await job.wait()
    await cluster.restore(before)
    assert (await job.wait()).state == "cancelled"
    assert world.done["publish"] == 0
    assert not cluster.dead_letters
    with pytest.raises(Refused, match="is cancelled"):
        await job.resume()


@pytest.mark.parametrize("way", ["timer", "ask"])
async def test_a_cancellation_reaches_sleeping_agents(cluster, way):
    job = await start(cluster, way)
    await fall_asleep(cluster)
    before = await cluster.epoch()
    assert len((await job.status()).questions) == (DOCS if way == "ask" else 0)
    await job.cancel()
    await job.wait(60)
    await restart(cluster, before)
    await job.wait(60)
    await cluster.advance(700)
    assert not world.done
    assert not cluster.questions()


async def test_the_cleanup_of_a_cancelled_task_reaches_other_agents(cluster):
    job = await start(cluster, "book")
    await cluster.idle()
    await job.cancel()
    await job.wait()
    assert world.done == {"book": DOCS, "refund": DOCS, "apologize": DOCS}
    assert world.seen[-1] == ("job", {"cleancut.label.tenant": "north"})


@pytest.mark.parametrize("kind", ["doc", "strict"])
async def test_a_retry_takes_only_the_failures_of_its_task(cluster, kind):
    job = await start(cluster, "fail", kind=kind)
    other = await start(cluster, "fail", "other", count=1)
    await cluster.idle()
    status = await job.status()
    assert status.state == "failed"
    assert status.finished == (kind == "doc")
    assert status.counts.failed == DOCS
    assert "no such document" in status.failures[0].reason
    world.broken = False
    assert await job.retry_failed() == DOCS
    assert (await job.wait()).state == "done"
    assert (await other.wait()).state == "failed"


async def test_one_retry_repairs_a_chain_of_failed_calls(cluster):
    job = await start(cluster, "chain", count=2)
    assert (await job.wait()).counts.failed == 6
    before = await cluster.epoch()
    assert await job.retry_failed() == 6
    assert (await job.wait(60)).state == "failed"
    await restart(cluster, before)
    world.broken = False
    assert await job.retry_failed() == 6
    assert (await job.wait(60)).state == "done"


@one_durability
async def test_a_paused_step_leaves_its_permit_to_other_tasks(cluster):
    job = await thinking(cluster, "limited")
    await job.pause()
    world.model.set()
    await cluster.send("doc/other", Job("limited"), token="other")
    await cluster.task("other").wait(60)
    assert world.done["publish"] == 1
    await job.resume()
    await job.wait(60)
    assert world.done["publish"] == DOCS + 1


async def test_an_agent_waits_for_its_own_new_task_across_a_crash(cluster):
    await cluster.send("boss/1", Job("timer"), token="parent", headers={"user": "ann"})
    await cluster.idle()
    epoch = await cluster.epoch()
    await cluster.crash("p1")
    await restart(cluster, epoch)
    await cluster.task("parent").wait()
    boss = cluster["boss/1"]
    assert boss.outcome == f"done after {DOCS}"
    assert world.seen[-1] == (boss.child, {"cleancut.label.tenant": "south"})


@one_durability
@pytest.mark.parametrize(
    ("way", "outcome"),
    [
        ("inside", f"done after {DOCS}"),
        ("fail", "failed after 0"),
        ("ask", "TimeoutError"),
        ("report", "CallDeadlock"),
        ("hasty", "LocalProtocolError"),
    ],
)
async def test_an_agent_waiting_for_a_task_gets_each_kind_of_outcome(cluster, way, outcome):
    await cluster.send("boss/1", Job(way))
    await cluster.advance(1100)
    assert cluster["boss/1"].outcome == outcome


async def paused_before_the_clerks(cluster, count):
    await cluster.send("slow/1", Job("paused", count), token="job")
    await until(lambda: world.done["think"])
    job = cluster.task("job")
    await job.pause()
    world.model.set()
    await cluster.idle()
    world.model.clear()
    return job


async def crash_all(cluster):
    newest = await cluster.committed(cluster.participants["p1"]._driver.machine.newest_epoch)
    for name in ("p1", "p2"):
        await cluster.crash(name)
    world.model.set()
    await (cluster.resume() if cluster.is_logged else cluster.restore(newest))


async def test_a_message_that_has_overtaken_stays_ahead_after_a_resume_and_a_crash(cluster):
    job = await paused_before_the_clerks(cluster, 1)
    await cluster.epoch()
    await cluster.send("clerk/0", Job("other"), token="other")
    await until(lambda: world.done["think"] == 2)
    await job.resume()
    await crash_all(cluster)
    await cluster.idle()
    del world.done["think"]
    assert world.done == {"invoice 1 for other": 1, "invoice 2 for paused": 1}
    assert cluster["clerk/0"].invoices == 2


@pytest.mark.parametrize("cluster", ["epoch"], indirect=True)
async def test_a_resume_waits_for_one_epoch_that_takes_longer_than_a_request(cluster, monkeypatch):
    monkeypatch.setattr(resumes, "_REQUEST_SECONDS", 0.05)
    job = await paused_before_the_clerks(cluster, 1)
    ledger = cluster.coordinator.ledger
    before = ledger.state.epoch
    writable = threading.Event()
    put = cluster.store.put
    monkeypatch.setattr(cluster.store, "put", lambda *given, **named: writable.wait(30) and put(*given, **named))
    wait = resumes.Resumes.wait_until_safe
    with patch.object(resumes.Resumes, "wait_until_safe", autospec=True, side_effect=wait) as requests:
        resume = asyncio.create_task(job.resume())
        await until(lambda: requests.call_count > 1 or resume.done())
    mode = ledger.state.tasks["job"].mode
    writable.set()
    assert mode == "paused"
    assert (await resume).state == "running"
    assert ledger.state.committed == before + 1


@one_durability
async def test_turns_that_end_while_a_status_is_collected_are_not_counted_twice(cluster, monkeypatch):
    job = await thinking(cluster)
    read_recorded = service.read_recorded

    async def read_late(*arguments):
        await cluster.cancel("doc/0")
        await until(lambda: cluster.statistics()["steps_running"] < DOCS)
        return await read_recorded(*arguments)

    monkeypatch.setattr(service, "read_recorded", read_late)
    counts = (await job.status()).counts
    assert counts.done == 1
    assert counts.cancelled == 1
    assert counts.pending == DOCS - 1


async def test_cancelled_messages_create_no_agents(cluster, monkeypatch):
    monkeypatch.setattr(turn_queue, "_SORTED_AT_ONCE", 2)
    job = await paused_before_the_clerks(cluster, 20)
    assert (await job.status()).counts.queued == 20
    await cluster.epoch()
    await job.cancel()
    await crash_all(cluster)
    assert (await job.wait(60)).counts.cancelled == 20
    assert not world.seen
    await cluster.send("clerk/0", Job("other"))
    await cluster.idle()
    assert world.seen == ["clerk/0"]
    assert cluster["clerk/0"].invoices == 1
