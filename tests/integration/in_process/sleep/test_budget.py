"""Idle on-demand agents share one budget for memory, and the least recently used ones leave first."""

import asyncio

import pytest

from cleancut import Agent, Context, Participant, Say, handler, value
from cleancut.streams import MemorySource

MAX_STEPS = 2
BUDGET = 20 * MAX_STEPS
SHARED_CLIENT = object()


class Account(Agent, kind="account"):
    notes = value(list[str], default=[])

    @handler
    def on_say(self, ctx: Context, say: Say) -> int:
        self.notes.append(say.text)
        return len(self.notes)


class Waiter(Agent, kind="waiter"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.sleep(3600)


def worker(folder, hosts=(Account,), **settings):
    settings = {"max_steps": MAX_STEPS, "idle_after": 3600, **settings}
    return Participant(hosts=hosts, folder=folder, **settings)


def in_memory(host):
    return {int(agent.name) for agent in host.agents if agent.kind == "account"}


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - there is no event for these conditions
            await asyncio.sleep(0.01)


async def call(host, keys, text="a"):
    return [await host.call(f"account/{key}", Say(text), answer=int, timeout=None) for key in keys]


async def burst(host, keys, text="a"):
    for key in keys:
        host.ingest_nowait(f"account/{key}", Say(text))
    await host.wait_idle()


async def commit_epochs(host):
    """Take an epoch, and a second one while the evictions of the first run."""
    for _ in range(2):
        await host._take_epoch("test")


async def settle(host, at_most):
    await commit_epochs(host)
    await until(lambda: len(in_memory(host)) <= at_most)
    await commit_epochs(host)  # so that evicting too many would show


@pytest.mark.parametrize("send", [call, burst])
async def test_the_budget_holds_however_messages_arrive_and_loses_no_state(tmp_path, send):
    keys = range(3 * BUDGET)
    async with worker(tmp_path) as host:
        await send(host, keys)
        await until(lambda: len(in_memory(host)) <= BUDGET * 5 // 4)  # it asks for the epochs that it needs
        await settle(host, BUDGET)
        assert len(in_memory(host)) == BUDGET
        assert await call(host, keys) == [2] * len(keys)


async def test_the_least_recently_used_agents_leave(tmp_path):
    async with worker(tmp_path) as host:
        await call(host, range(1))
        await commit_epochs(host)
        await call(host, range(1, BUDGET))
        await commit_epochs(host)
        await call(host, range(5))
        await commit_epochs(host)
        await call(host, range(100, 105))
        await settle(host, BUDGET)
        assert in_memory(host) == {*range(5), *range(10, BUDGET), *range(100, 105)}


@pytest.mark.parametrize(
    ("state_bytes", "make_client", "kept"),
    [
        pytest.param(5_000, lambda: None, BUDGET // 2, id="larger state"),
        pytest.param(100_000, lambda: None, BUDGET // 10, id="very large state"),
        pytest.param(1, object, BUDGET // 10, id="own client"),
        pytest.param(1, lambda: SHARED_CLIENT, BUDGET, id="shared client"),
    ],
)
async def test_fewer_agents_stay_if_each_takes_more_memory(tmp_path, state_bytes, make_client, kept):
    def make(name):
        account = Account(name)
        account.client = make_client()
        return account

    async with worker(tmp_path, {Account: make}) as host:
        await burst(host, range(3 * kept), "x" * state_bytes)
        await settle(host, kept)
        assert len(in_memory(host)) == kept


async def test_agents_that_cannot_leave_do_not_displace_the_others(tmp_path):
    async with worker(tmp_path, [Account, Waiter]) as host:
        for number in range(2 * BUDGET):
            host.ingest_nowait(f"waiter/{number}", Say("a"))
        await call(host, range(BUDGET // 2))
        await commit_epochs(host)
        await commit_epochs(host)
        assert len(in_memory(host)) == BUDGET // 2
        await host.abort()


async def test_without_idle_after_all_agents_stay(tmp_path):
    async with worker(tmp_path, idle_after=None) as host:
        await burst(host, range(2 * BUDGET))
        await commit_epochs(host)
        assert len(in_memory(host)) == 2 * BUDGET


async def test_agents_within_the_budget_still_sleep_after_idle_after(tmp_path):
    async with worker(tmp_path, idle_after=0.2) as host:
        await burst(host, range(2 * BUDGET))
        await until(lambda: not in_memory(host))
        assert host.statistics()["agents_asleep"] == 2 * BUDGET


@pytest.mark.parametrize(
    ("keys", "from_source", "warnings"),
    [
        pytest.param(3 * BUDGET, True, 1, id="too many keys"),
        pytest.param(BUDGET // 2, True, 0, id="the keys fit"),
        pytest.param(3 * BUDGET, False, 0, id="no source"),
    ],
)
async def test_a_source_that_keeps_waking_its_agents_gets_one_warning(tmp_path, caplog, keys, from_source, warnings):
    source = MemorySource("orders", route=lambda record: (f"account/{int(record.value)}", Say("a")))
    async with worker(tmp_path, sources=[source]) as host:
        for _ in range(3):
            if from_source:
                for key in range(keys):
                    source.append(key)
                await host.wait_quiet(timeout=None)
            else:
                await burst(host, range(keys))
            await settle(host, BUDGET)
    logged = [record.getMessage() for record in caplog.records if "Many keys" in record.getMessage()]
    assert len(logged) == warnings
    assert all("source orders" in text and "`keyed`" in text and "batch=True" in text for text in logged)
