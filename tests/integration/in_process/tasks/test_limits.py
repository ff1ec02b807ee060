"""Limits on steps, as an application sees them, in virtual time."""

import asyncio
import functools
import threading
from contextlib import suppress
from types import SimpleNamespace

import pytest

from cleancut import (
    Agent,
    Backoff,
    Context,
    Limit,
    NotDone,
    Participant,
    Rejected,
    Retry,
    current,
    handler,
    limited,
    report_usage,
)
from cleancut.adapters import model_step
from cleancut.testing import Cluster
from coordinator.runtime.api.limits import add_limit_metrics, current_limits
from coordinator.runtime.api.metrics import Exposition
from tests.integration.in_process.tasks.limited_service import (
    Go,
    Service,
    TooManyRequests,
    kind_with,
    named,
    running,
    send,
)
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(60)

ONE = Limit("one", concurrency=1)


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({}, "limits nothing"),
        ({"name": "a b", "rate": "1/s"}, "the name of a limit"),
        ({"concurrency": 0}, "concurrency must be"),
        ({"concurrency": True}, "concurrency must be"),
        ({"rate": 600}, "rate must be"),
        ({"rate": "0/s"}, "rate must be"),
        ({"tokens": "10/moon"}, "tokens must be"),
        ({"rate": "1/s", "per": ""}, "per must be the name of a label"),
        ({"rate": "1/s", "per": "a", "fair_by": "A"}, "remove fair_by"),
    ],
)
def test_a_bad_definition_fails_at_once(settings, reason):
    with pytest.raises(ValueError, match=reason):
        Limit(**{"name": "model", **settings})


def test_a_bad_decoration_fails_at_once():
    with pytest.raises(TypeError, match="expected a Limit"):
        limited(named)
    with pytest.raises(ValueError, match="0 or more"):
        limited(ONE, tokens=-1)
    with pytest.raises(TypeError, match="already has a limit"):
        limited(ONE)(limited(ONE)(named))


@pytest.mark.parametrize("workers", [1, 3])
async def test_concurrency_holds_over_all_workers(workers):
    service = Service(Limit("crm", concurrency=2))
    async with running(service.step, named("a", 12), workers=workers) as cluster:
        await cluster.advance(6.3)
        assert len(cluster.done) == 12
        assert service.peak == 2


@pytest.mark.parametrize("workers", [1, 3])
async def test_a_rate_holds_over_all_workers_and_waiting_turns_stay_awake(workers):
    service = Service(Limit("model", rate="10/h"))
    async with running(service.step, named("a", 25), workers=workers, idle_after=60) as cluster:
        for _ in range(4):
            await cluster.advance("40m")
            await cluster.epoch()
        assert len(cluster.done) == 25
    assert min(late - early for early, late in zip(service.times, service.times[10:], strict=False)) > 3600


async def test_each_tenant_has_its_own_allowance_and_idle_ones_are_forgotten():
    service = Service(Limit("crm", concurrency=1, rate="600/m", per="tenant"))
    async with running(service.step, [*named("a", 3), *named("b", 3)], workers=2) as cluster:
        assert sorted(name[0] for name in service.names) == ["a", "b"]
        await cluster.advance(200)
        assert len(cluster.done) == 6
        assert service.peak == 2
        assert not cluster.coordinator.leader.limits.pools


async def test_a_late_tenant_does_not_wait_for_the_backlog_of_another(tmp_path):
    service = Service(Limit("model", concurrency=1, fair_by="tenant"))
    async with running(service.step, local=str(tmp_path)) as cluster:
        await send(cluster, named("a", 200), tokens=True)
        await send(cluster, named("b", 3))
        await cluster.advance(8)
        assert {*named("b", 3)} <= {*cluster.done}

        # Operators see the whole queue, including the turns that have not started.
        coordinator = cluster.coordinator
        api = SimpleNamespace(leads=True, driver=coordinator, ledger=coordinator.ledger, clock=cluster.clock)

        def queued():
            (tenant,) = current_limits(api)[0].use.tenants
            return tenant.backlog and tenant.waiting + tenant.backlog

        await until(lambda: queued() == 203 - len(service.names))
        for token, steps in (("a20", 1), ("a199", 0)):
            (wait,) = (await cluster.task(token).status()).limits
            assert wait.limit == "model"
            assert wait.steps == steps
            assert wait.blocked_by == "concurrency"
        await cluster.advance(0.2)  # a worker with a long queue reports a start with a short delay
        metrics = Exposition()
        add_limit_metrics(metrics, api)
        assert 'cleancut_limit_running{limit="model"} 1' in metrics.text()
        assert f'cleancut_limit_steps_total{{limit="model"}} {len(service.names)}' in metrics.text()


async def test_a_kind_with_priority_goes_first():
    service = Service(ONE)

    class Chat(Agent, kind="chat", priority=1):
        @handler
        async def on_go(self, ctx: Context, go: Go) -> None:
            await service.step(ctx, go.name)

    async with Cluster([], [], hosts=[kind_with(service.step), Chat]) as cluster:
        await send(cluster, named("a", 6))
        await cluster.send("chat/ann", Go("ann"))
        await cluster.advance(2)
    assert service.names[1] == "ann"


async def test_a_step_needs_no_round_trip_while_nobody_queues():
    service = Service(Limit("model", concurrency=5), seconds=0.1)
    async with running(service.step, ["a"]) as cluster:
        cluster.participants["p1"]._driver.control.disconnect()
        await send(cluster, ["b"])
        assert service.names == ["a", "b"]


async def test_a_permit_is_not_used_after_its_lease():
    service = Service(Limit("model", concurrency=5), seconds=0.1)
    async with running(service.step, ["a"]) as cluster:
        control = cluster.participants["p1"]._driver.control
        control.disconnect()
        await cluster.advance(2.1)
        await send(cluster, ["b"])
        assert service.names == ["a"]
        control.reconnect()
        await until(lambda: service.names == ["a", "b"])


async def test_a_request_that_can_never_fit_is_rejected_with_the_reason():
    tokens = Limit("model", tokens="1000/m")

    class Reader:
        @limited(tokens, tokens=lambda self, pages, size: pages * size)
        def read(self, pages, size):
            report_usage(input_tokens=1)

    async def body(ctx, pages):
        await ctx.step(functools.partial(Reader().read, int(pages)), size=500)

    async with running(body) as cluster:
        with pytest.raises(Rejected, match=r"step read cannot run: it needs about 1500 tokens, .* only 1000/m"):
            await cluster.call("doer/a", Go("3"))
        await send(cluster, ["2", "1"])
        await cluster.advance(0.5)
        assert sorted(cluster.done) == ["1", "2"]  # the unused reservation was refunded


async def test_two_limits_cannot_have_one_name():
    async def body(ctx, name):
        await ctx.step(limited(ONE)(named), "a", 1)
        with pytest.raises(ValueError, match=r"same name: Limit\('one', concurrency=1\) and"):
            await ctx.step(limited(Limit("one", rate="1/s"))(named), "a", 1)

    async with running(body, ["a"]) as cluster:
        assert cluster.done == ["a"]


async def test_a_direct_call_is_reported(caplog):
    async def body(ctx, name):
        await ctx.step(lambda: limited(ONE)(named)("a", 1))

    async with running(body, ["a"]):
        assert "named was called directly, so its limit does not apply" in caplog.text


async def test_one_retry_after_pauses_the_limit_on_all_workers():
    requests = []

    async def request() -> str:
        requests.append(1)
        if len(requests) == 1:
            raise TooManyRequests
        return "ok"

    async def body(ctx, name):
        await model_step(request, limit=Limit("model", concurrency=5))

    async with running(body, ["a"], workers=3) as cluster:
        await send(cluster, named("b", 6))
        await cluster.advance(29)
        assert len(requests) == 1
        await cluster.advance(2)
        assert len(cluster.done) == 7


@pytest.mark.parametrize("crash", [False, True])
async def test_waiting_uses_no_attempt_and_leaves_nothing_in_doubt(tmp_path, crash):
    calls = []

    @limited(Limit("bank", rate="1/m"))
    async def charge(name: str) -> None:
        calls.append(name)
        if len(calls) == 2:
            raise NotDone("busy")

    def resolve(token):
        raise AssertionError("no step is in doubt")

    async def body(ctx, name):
        assert ctx.attempt == 1
        for part in "12":
            retry = Retry(attempts=2, backoff=Backoff(first=1))
            await ctx.step(charge, name + part, retry=retry, resolve=resolve, intent=part)

    async with running(body, ["a"], local=str(tmp_path), durability="turn") as cluster:
        await send(cluster, ["b"])
        await cluster.advance(100)
        assert calls == ["a1", "a2"]  # one step waits for its first attempt, and one for its second
        if crash:
            await cluster.crash("p1")
            await cluster.resume()
        await cluster.advance(160)  # three permits, so the replayed step has taken none
        assert sorted(calls) == ["a1", "a2", "a2", "b1", "b2"]
        assert sorted(cluster.done) == ["a", "b"]


async def test_a_drain_leaves_waiting_steps_to_the_next_process_and_its_code(tmp_path):
    calls = []

    def program(rate):
        @limited(Limit("bank", rate=rate))
        async def charge(name: str) -> None:
            calls.append(name)

        return Participant(hosts=[kind_with(lambda ctx, name: ctx.step(charge, name))], folder=tmp_path)

    async with program("1/d") as first:
        for name in "abc":
            await first.ingest(f"doer/{name}", Go(name))
        await until(lambda: calls)
    assert len(calls) == 1
    async with program("100/s") as second:
        await until(lambda: len(calls) == 3, seconds=4)
        assert sorted(calls) == ["a", "b", "c"]
        assert second.parked == ()


async def test_cancellations_and_rollbacks_free_permits(tmp_path):
    service = Service(ONE, seconds=10)
    async with running(service.step, "abcd", local=str(tmp_path)) as cluster:
        await cluster.cancel("doer/b")
        await cluster.cancel("doer/a")
        await cluster.advance(1)
        assert service.names == ["a", "c"]
        await cluster.epoch()
        await cluster.restore()
        await cluster.advance(25)
        assert sorted(cluster.done) == ["c", "d"]
        assert service.peak == 1


async def test_a_thread_keeps_its_permit_after_its_timeout():
    started = []
    finish = threading.Event()

    @limited(ONE)
    def request(name: str) -> None:
        started.append(name)
        finish.wait(30)

    async def body(ctx, name):
        with suppress(TimeoutError):
            await ctx.step(request, name, repeatable=True, timeout=0.05)

    async with running(body, "ab") as cluster:
        assert started == cluster.done == ["a"]
        finish.set()
        await until(lambda: started == ["a", "b"])


async def test_nested_steps_take_turns_in_the_slot_of_their_parent():
    limit = Limit("model", concurrency=1, rate="1/m")
    service = Service(limit)

    @limited(limit)
    async def research(name: str) -> None:
        await asyncio.gather(*(service.step(current(), name + part) for part in "12"))

    async with running(lambda ctx, name: ctx.step(research, name, repeatable=True), "ab") as cluster:
        await cluster.advance(59)
        assert service.names == ["a1"]
        await cluster.advance(140)
        assert service.names == ["a1", "a2", "b1", "b2"]
        assert service.peak == 1


async def test_limits_that_nest_both_ways_are_rejected_and_do_not_deadlock():
    limits = {"a": ONE, "b": Limit("two", concurrency=1)}
    errors = []

    async def outer(name: str) -> None:
        await current().sleep(1)
        await Service(limits["b" if name == "a" else "a"]).step(current(), name)

    async def body(ctx, name):
        try:
            await ctx.step(limited(limits[name])(outer), name, repeatable=True)
        except Rejected as error:
            errors.append(str(error))

    async with running(body, "ab", workers=2) as cluster:
        await cluster.advance(5)
        assert len(cluster.done) == 2
    (error,) = errors
    assert "Nest limits in one order" in error


async def test_a_step_has_no_permit_while_it_waits_for_an_agent_or_a_person():
    service = Service(ONE, seconds=10)

    @limited(ONE)
    async def tool() -> None:
        await current().call("doer/b", Go("b"))
        await current().ask("May I?", answer=bool)
        service.names.append("a")

    async def body(ctx, name):
        await (ctx.step(tool, repeatable=True) if name == "a" else service.step(ctx, name))

    async with running(body, "a") as cluster:
        await cluster.advance(11)
        await send(cluster, "c")
        await cluster.answer(cluster.questions()[0].token, value=True)
        await cluster.advance(5)
        assert service.names == ["b", "c"]
        await cluster.advance(6)
        assert service.names == ["b", "c", "a"]


def after_ledger_call(monkeypatch, cluster, method, action):
    backend = cluster.participants["p1"]._driver.steps.backend
    original = getattr(backend, method)

    async def call(*arguments, **keywords):
        response = await original(*arguments, **keywords)
        await action()
        return response

    monkeypatch.setattr(backend, method, call)


async def test_a_step_that_loses_the_leader_after_its_claim_is_not_in_doubt_after_a_crash(tmp_path, monkeypatch):
    monkeypatch.setattr("participant.runtime.execution.steps.attempts._RENEWAL_SECONDS", 0.01)
    calls = []

    @limited(ONE)
    def charge(name: str) -> None:
        calls.append(name)

    async def lose_leader():
        cluster.participants["p1"]._driver.control.disconnect()
        cluster.clock.move_to(cluster.clock.now() + 2_100_000_000)

    async with running(lambda ctx, name: ctx.step(charge, name), local=str(tmp_path), durability="turn") as cluster:
        after_ledger_call(monkeypatch, cluster, "claim", lose_leader)
        await send(cluster, "a")
        assert not calls
        monkeypatch.undo()
        await cluster.crash("p1")
        await cluster.resume()
        await cluster.advance(5)
        assert calls == cluster.done == ["a"]


async def test_a_permit_does_not_expire_while_a_slow_ledger_confirms_the_claim(monkeypatch):
    writes = []

    async def be_slow():
        writes.append(1)
        await until(lambda: not cluster.participants["p1"]._driver.coordinators.permits.busy)
        if len(writes) < 20:
            cluster.clock.move_to(cluster.clock.now() + 800_000_000)

    async with running(lambda ctx, name: ctx.step(limited(ONE)(named), name, 1)) as cluster:
        for method in ("claim", "take"):
            after_ledger_call(monkeypatch, cluster, method, be_slow)
        await send(cluster, "a")
        assert cluster.done == ["a"]
        assert len(writes) == 4


@pytest.mark.parametrize("ending", ["rollback", "cancel"])
async def test_a_retry_that_waits_without_a_claim_ends_with_its_turn(ending):
    calls = []

    @limited(Limit("bank", rate="1/m"))
    async def charge(name: str) -> None:
        calls.append(name)
        if len(calls) == 1:
            raise NotDone("busy")

    async def body(ctx, name):
        await ctx.step(charge, name, retry=Retry(attempts=2, backoff=Backoff(first=1)), resolve=lambda token: None)

    async with running(body) as cluster:
        await cluster.epoch()
        await send(cluster, "a")
        await cluster.advance(10)
        await (cluster.restore() if ending == "rollback" else cluster.cancel("doer/a"))
        await send(cluster, "a")
        await cluster.advance(300)
        assert cluster.done
        assert len(calls) == 1 + len(cluster.done)
