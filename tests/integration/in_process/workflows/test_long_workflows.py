"""What a long workflow costs, in replays and in rounds of the event loop."""

import asyncio
from collections import Counter
from dataclasses import dataclass

import pytest

from cleancut import CallFailed, DeadLetter, workflow
from cleancut.testing import Cluster
from participant.agents.steps import rules
from participant.runtime.execution.replay import history_store
from participant.snapshots import agents, lists, loading


@dataclass
class Done:
    pass


async def check(number: int) -> int:
    return number


async def many_steps(ctx):
    for number in range(200):
        await ctx.step(check, number, repeatable=True)


@pytest.mark.parametrize("wait", ["sleep", "receive"])
async def test_short_waits_cause_no_replay_and_a_long_one_leaves_memory(wait):
    runs = []

    @workflow
    async def poll(ctx):
        runs.append("running")
        try:
            await many_steps(ctx)
            for duration in ("5m", "5m", "3d"):
                await (ctx.sleep(duration) if wait == "sleep" else ctx.receive(Done, timeout=duration))
        finally:
            runs[-1] = "over"

    async with Cluster(hosts=[poll], idle_after=60) as cluster:
        run = await cluster.client.start(poll, "1")
        await cluster.advance("15m")
        assert runs == ["over" if wait == "sleep" else "running"]  # a message may come at any time
        await cluster.advance("1h")
        assert runs == ["over"]
        await cluster.advance("3d")
        await run.result()
    assert len(runs) == 2


@pytest.mark.parametrize("ending", ["message", "cancel"])
@pytest.mark.parametrize("fault", ["eviction", "crash"])
async def test_a_long_replay_yields_to_the_event_loop(fault, ending, monkeypatch):
    monkeypatch.setattr(history_store, "_PARSED_INLINE_MAX", 100)
    done = []
    steps_by_round = Counter()
    rounds = 0

    def count_round():
        nonlocal rounds
        rounds += 1

    async def act(number: int) -> None:
        done.append(number)

    @workflow
    async def job(ctx):
        try:
            for number in range(200):
                await ctx.step(act, number)
                steps_by_round[rounds] += 1
                asyncio.get_running_loop().call_soon(count_round)
            await ctx.receive(Done)
        finally:
            await ctx.step(act, -1)

    async with Cluster(hosts=[job], durability="turn") as cluster:
        run = await cluster.client.start(job, "1")
        await cluster.idle()
        steps_by_round.clear()
        if fault == "crash":
            await cluster.crash("p1")
            await cluster.resume()
        else:
            await cluster.advance("1d")
        await (run.cancel() if ending == "cancel" else cluster.send(run.id, Done()))
        await run.wait()
    assert done == [*range(200), -1]
    assert steps_by_round.total() == 200
    assert max(steps_by_round.values()) <= 32


async def test_the_error_at_the_limit_names_the_remedy(monkeypatch):
    monkeypatch.setattr(rules, "STEPS_PER_TURN_MAX", 3)
    job = workflow(failure=DeadLetter())(many_steps)
    async with Cluster(hosts=[job]) as cluster:
        with pytest.raises(CallFailed, match=r"more than 3 steps.*ctx\.start"):
            await (await cluster.client.start(job, "1")).result()


async def test_an_epoch_encodes_only_the_changed_parts_of_a_long_journal(monkeypatch):
    encoded = []
    pieces = lists._pieces

    def counted(parts):
        encoded.extend(parts := list(parts))
        return pieces(parts)

    monkeypatch.setattr(lists, "GROUP_ITEMS", 16)
    monkeypatch.setattr(agents, "GROUP_ITEMS", 16)
    monkeypatch.setattr(lists, "_pieces", counted)

    @workflow
    async def job(ctx):
        ctx.set_status("first")
        await many_steps(ctx)
        await ctx.receive(Done)
        ctx.set_status("second")
        await ctx.receive(Done)

    async with Cluster(hosts=[job]) as cluster:
        await cluster.client.start(job, "1")
        await cluster.idle()
        await cluster.epoch()
        encoded.clear()
        await cluster.send("job/1", Done())
        await cluster.idle()
        epoch = await cluster.epoch()
        assert 0 < len(encoded) <= 2 * 16
        journal, _ = cluster.participants["p1"]._running().roster.get("job/1").frozen_journal(0)
        loaded = []
        decode = loading.decode_journal
        monkeypatch.setattr(loading, "decode_journal", lambda *given: loaded.extend(decode(*given)) or decode(*given))
        await cluster.restore(epoch)
        await cluster.idle()
        assert loaded == list(journal)
