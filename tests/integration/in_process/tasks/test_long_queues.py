"""A slow limit blocks no unrelated work, and a wrong setting loses none."""

import asyncio

import pytest

from cleancut import Agent, Context, Limit, Rejected, Say, current, handler, limited
from cleancut.adapters import model_step
from cleancut.testing import Cluster
from participant.agents.admission import flows
from participant.agents.hosting.host import AgentHost
from participant.runtime.cluster.tasks.tally import Tally
from protocol.control.operator_requests import ProbeTasks
from protocol.control.permits import Quota
from protocol.epochs.sleeping_turns import SleepingTurn
from tests.integration.in_process.tasks.limited_service import Go, Service, change, kind_with, named, running, send
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(120)


class Batch(Agent, kind="batch"):
    @handler
    def on_say(self, ctx: Context, say: Say) -> None:
        for name in named("a", int(say.text)):
            ctx.send(f"doer/{name}", Go(name))


async def advance_until(cluster, condition, seconds=200):
    for _ in range(seconds):
        if condition():
            return
        await cluster.advance(1)
        await cluster.epoch()  # agents leave memory after an epoch, for which virtual time does not wait
    raise AssertionError(f"not within {seconds} s")


@pytest.mark.parametrize("event", ["nothing", "crash", "restore", "cancel"])
async def test_a_long_queue_leaves_memory_blocks_nothing_and_keeps_its_order(tmp_path, event):
    crm = Service(Limit("crm", rate="1/30m"), seconds=0.1)
    model = Service(Limit("model", rate="600/m"))
    kind = kind_with(lambda ctx, name: (model if name == "b" else crm).step(ctx, name))
    names = named("a", 60)
    async with Cluster(hosts=[kind], max_steps=8, idle_after=60, local=str(tmp_path), durability="turn") as cluster:
        await send(cluster, [*names[:50], "b", *names[50:]])
        await advance_until(cluster, lambda: "b" in kind.done, 40)
        await advance_until(cluster, lambda: len(cluster.participants["p1"].agents) <= 12, 10)
        if event == "crash":
            await cluster.crash("p1")
            await cluster.resume()
        elif event == "restore":
            await cluster.epoch()
            await cluster.restore()
        elif event == "cancel":
            await cluster.cancel(f"doer/{names.pop(30)}")
        await change(cluster, "crm", override=Quota(rate="20/s"))
        await advance_until(cluster, lambda: len(kind.done) > len(names))
    assert sorted(crm.names) == sorted(names)
    if event == "nothing":
        # Agents that are recalled together are read from the store in parallel.
        assert max(abs(names.index(name) - position) for position, name in enumerate(crm.names)) < 16


@pytest.mark.parametrize("action", ["resume", "cancel"])
async def test_the_sleeping_queue_of_a_paused_task_stays_asleep(tmp_path, action):
    kind = kind_with(Service(Limit("crm", rate="1/30m"), seconds=0.1).step)
    async with Cluster(hosts=[Batch, kind], max_steps=4, idle_after=60, local=str(tmp_path)) as cluster:
        worker = cluster.participants["p1"]
        await cluster.send("batch/a", Say("30"), token="batch")
        await cluster.advance(15)
        await advance_until(cluster, lambda: len(worker.agents) <= 8, 10)
        await cluster.task("batch").pause()
        await change(cluster, "crm", override=Quota(rate="20/s"))
        await cluster.advance(5)
        assert len(worker.agents) <= 8
        await getattr(cluster.task("batch"), action)()
        await cluster.task("batch").wait()
        assert len(kind.done) == (30 if action == "resume" else 1)


async def test_a_bulk_cancellation_does_not_search_all_sleeping_turns_for_each_task(tmp_path, monkeypatch):
    kind = kind_with(Service(Limit("crm", rate="1/30m"), seconds=0.1).step)
    names = named("a", 40)
    async with Cluster(hosts=[kind], max_steps=4, idle_after=60, local=str(tmp_path)) as cluster:
        for name in names:
            await cluster.send(f"doer/{name}", Go(name), token=name)
        await cluster.advance(15)
        await advance_until(cluster, lambda: len(cluster.participants["p1"].agents) <= 8, 10)
        visited = []
        sort_keys = SleepingTurn.sort_keys
        monkeypatch.setattr(SleepingTurn, "sort_keys", lambda turn: visited.append(turn) or sort_keys(turn))
        result = await cluster.client.cancel_tasks(tokens=names)
        assert len(result.tasks) == len(names) - 1
        assert 0 < len(visited) < 10 * len(names)
        assert (await cluster.task(names[-1]).wait()).state == "cancelled"


def calls_of(monkeypatch, owner, name):
    """Return a list that gains the arguments of each call of a method."""
    calls = []
    method = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda self, *arguments: calls.append(arguments) or method(self, *arguments))
    return calls


async def test_alerts_skip_a_waiting_turn_until_it_fails(monkeypatch):
    service = Service(Limit("crm", rate="1/m"))

    async def body(ctx, name):
        await service.step(ctx, name)
        if name == "a1":
            raise ConnectionError("after its wait")

    async with running(body, named("a", 5)) as cluster:
        heartbeat = cluster.participants["p1"]._running().coordinators.heartbeat_message
        examined = calls_of(monkeypatch, AgentHost, "retrying")
        assert "doer/" not in str(heartbeat().alerts)
        assert not examined
        await cluster.advance(70)
        assert "doer/a1" in str(heartbeat().alerts)


async def test_the_probe_of_a_wait_examines_one_agent_of_each_task(tmp_path, monkeypatch):
    kind = kind_with(Service(Limit("crm", rate="1/30m")).step)
    async with Cluster(hosts=[Batch, kind], local=str(tmp_path)) as cluster:
        await cluster.send("batch/a", Say("20"), token="batch")
        await cluster.idle()
        examined = calls_of(monkeypatch, Tally, "add_agent")
        tasks = cluster.participants["p1"]._running().local_tasks()
        report = await tasks.probe(ProbeTasks(tokens=("batch", "elsewhere")))
        assert list(report["tasks"]) == ["batch"]
        assert len(examined) == 1


async def test_a_recalled_turn_looks_its_step_up_once(tmp_path, monkeypatch):
    kind = kind_with(Service(Limit("crm", rate="1/30m"), seconds=0.1).step)
    async with Cluster(hosts=[Batch, kind], max_steps=4, idle_after=60, local=str(tmp_path)) as cluster:
        driver = cluster.participants["p1"]._running()
        await cluster.send("batch/a", Say("30"))
        await advance_until(cluster, lambda: driver.scheduler.suspender.count)
        lookups = calls_of(monkeypatch, type(driver.steps.backend), "entry")
        await change(cluster, "crm", override=Quota(rate="20/s"))
        await advance_until(cluster, lambda: len(kind.done) == 30)
        step_ids = [step_id for (step_id,) in lookups if step_id]  # an empty id only waits for the ledger
        assert 0 < len(step_ids) == len(set(step_ids))


async def test_many_throttled_tenants_do_not_block_another(monkeypatch):
    monkeypatch.setattr(flows, "QUEUEING_TENANTS_MAX", 3)
    service = Service(Limit("budget", rate="1/d", burst="100%", per="tenant"), seconds=0.1)
    names = [name for tenant in "abcdefghijkl" for name in named(tenant, 3)]
    async with running(service.step, names, max_steps=4) as cluster:
        await cluster.advance(15)
        await send(cluster, "z")
        await advance_until(cluster, lambda: "z" in cluster.done, 2)


async def test_a_batch_starts_in_the_order_of_arrival():
    service = Service(Limit("model", concurrency=50, fair_by="tenant"))

    async with Cluster(hosts=[Batch, kind_with(service.step)]) as cluster:
        await cluster.send("batch/a", Say("400"))
        await cluster.advance(9)
    # Steps that have their permits at the same time may pass each other.
    waves = [set(service.names[first : first + 50]) for first in range(0, 400, 50)]
    assert waves == [set(named("a", 400)[first : first + 50]) for first in range(0, 400, 50)]


async def test_staying_at_max_steps_raises_an_alert():

    finish = asyncio.Event()

    async def hang() -> None:
        await finish.wait()

    async with running(lambda ctx, name: ctx.step(hang, repeatable=True), max_steps=2) as cluster:
        driver = cluster.participants["p1"]._driver
        for name in "abc":
            await cluster.send(f"doer/{name}", Go(name))
        await until(lambda: driver.steps.gate.step_slots.queue.flows)
        assert not driver.steps.alerts()
        cluster.clock.move_to(cluster.clock.now() + 61_000_000_000)
        assert [alert.kind for alert in driver.steps.alerts()] == ["max-steps"]
        finish.set()
        await cluster.idle()
        assert not driver.steps.alerts()


class UnknownModel(Exception):
    status_code = 404


@pytest.mark.parametrize("place", ["handler", "step", "callee"])
@pytest.mark.parametrize("mistake", ["quota", "model name"])
async def test_a_wrong_setting_leaves_a_dead_letter_that_can_be_retried(tmp_path, mistake, place):
    limit = Limit("model", tokens="2000/m")
    corrected = []
    answered = []

    async def request() -> None:
        if not corrected:
            raise UnknownModel
        answered.append(1)

    async def work() -> None:
        if mistake == "quota":
            await current().step(limited(limit, tokens=3000)(request), intent=1)
        else:
            await model_step(request, limit=limit, tokens=1)

    async def body(ctx, name):
        if place == "callee" and name == "a":
            await ctx.call("doer/b", Go("b"))
        elif place == "step":
            await ctx.step(work, repeatable=True)
        else:
            await work()

    async with running(body, local=str(tmp_path), raise_errors=False) as cluster:
        await send(cluster, "a", tokens=True)
        with pytest.raises(Rejected):
            await cluster.call("doer/c", Go("c"))
        corrected.append(True)
        await change(cluster, "model", override=Quota(tokens="200000/m"))
        assert await cluster.task("a").retry_failed() == 1
        await advance_until(cluster, lambda: "a" in cluster.done, 5)
        assert answered == [1]
