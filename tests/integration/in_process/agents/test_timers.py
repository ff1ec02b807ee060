"""Timers with keys, moments and schedules, on the clock of `testing.Cluster`."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

from participant import Agent, CallTimeout, Context, Retry, handler, value
from participant.testing import Cluster
from participant.testing import cluster as cluster_module

FRIDAY = datetime(2027, 3, 26, 12, tzinfo=UTC)
"""Berlin's clocks go forward on the Sunday after it."""


@dataclass
class Do:
    """Each order is the name of a method of the context, then its key and its time."""

    orders: list[tuple[str, str, str]]
    label: str = "ring"


@dataclass
class Ring:
    label: str


class Alarm(Agent, kind="alarm"):
    failure = Retry(attempts=3, order="sender")
    rung = value(list[tuple[str, str]], default=[])

    @handler
    async def on_do(self, ctx: Context, do: Do) -> None:
        for order, key, when in do.orders:
            match order:
                case "after":
                    ctx.after(when, Ring(do.label), key=key or None)
                case "at":
                    ctx.at(datetime.fromisoformat(when), Ring(do.label), key=key or None)
                case "every":
                    ctx.every(when, Ring(do.label), zone="Europe/Berlin", key=key or None)
                case "cancel":
                    ctx.cancel_timer(key)
                case "sleep":
                    await ctx.sleep(when)
                case "commit":
                    await ctx.commit()
                case _:
                    raise ValueError(order)

    @handler
    def on_ring(self, ctx: Context, ring: Ring) -> None:
        if ring.label == "bad":
            raise ValueError(ring.label)
        self.rung.append((ring.label, f"{ctx.now():%a %H:%M}"))


async def do(cluster, *orders, label="ring"):
    await cluster.send("alarm/a", Do(list(orders), label))
    await cluster.idle()


def labels(cluster):
    return [label for label, _ in cluster["alarm/a"].rung]


def times(cluster):
    return [time for _, time in cluster["alarm/a"].rung]


async def test_a_key_replaces_and_cancels_in_the_order_of_the_calls_and_not_in_a_failed_turn():
    async with Cluster(Alarm("a")) as cluster:
        await do(cluster, ("after", "a", "1m"), ("after", "b", "2m"), ("after", "", "3m"), label="old")
        await do(cluster, ("after", "a", "4m"), ("cancel", "b", ""), ("cancel", "unknown", ""), label="new")
        await do(cluster, ("after", "c", "1m"), ("cancel", "c", ""), ("cancel", "d", ""), ("after", "d", "5m"))
        await do(cluster, ("cancel", "a", ""), ("after", "d", "1s"), ("fail", "", ""), label="undone")
        await cluster.advance(timedelta(hours=1))
        assert labels(cluster) == ["old", "new", "ring"]


@pytest.mark.parametrize("commit", [[], [("commit", "", "")]])
@pytest.mark.parametrize("way", ["straight", "log", "epoch"])
async def test_a_timer_that_waits_in_the_mailbox_is_cancelled(tmp_path, way, commit):
    async with Cluster(Alarm("a"), local=str(tmp_path), durability="turn" if way == "log" else "epoch") as cluster:
        await do(cluster, ("after", "a", "1m"), label="cancelled")
        await do(cluster, ("after", "b", "2m"), label="kept")
        await do(cluster, ("sleep", "", "5m"), ("cancel", "a", ""), *commit)
        await cluster.advance("3m")
        epoch = await cluster.epoch()
        assert Ring("cancelled") in epoch.mailbox("alarm/a")
        if way == "epoch":
            await cluster.restore(epoch)
        await cluster.advance("1h")
        if way == "log":
            await cluster.crash("p1")
            await cluster.resume()
            await cluster.advance("1h")
        assert labels(cluster) == ["kept"]
        assert cluster.statistics()["mailbox_bytes"] == 0


async def test_a_timer_that_waits_for_its_retry_is_cancelled():
    async with Cluster(Alarm("a")) as cluster:
        await do(cluster, ("after", "a", "0s"), label="bad")
        assert cluster.participants["p1"].retrying
        await do(cluster, ("cancel", "a", ""))
        await cluster.advance("1h")
        assert cluster.statistics()["turns_failed"] == 1
        assert cluster.statistics()["mailbox_bytes"] == 0


async def test_log_replay_replaces_and_cancels_timers_from_the_epoch_and_the_log(tmp_path):
    async with Cluster(Alarm("a"), local=str(tmp_path), durability="turn") as cluster:
        await do(cluster, ("after", "a", "1h"), ("after", "b", "1h"), ("every", "e", "1h"), label="epoch")
        await cluster.epoch()
        await do(cluster, ("after", "a", "2h"), ("after", "c", "2h"), ("after", "d", "2h"), label="log")
        await cluster.call("alarm/a", Do([("cancel", "b", ""), ("cancel", "e", ""), ("after", "c", "3h")], "last"))
        await cluster.crash("p1")
        await cluster.resume()
        await do(cluster, ("cancel", "d", ""))
        await cluster.advance("4h")
        assert labels(cluster) == ["log", "last"]


async def test_keys_and_schedules_last_through_sleep():
    async with Cluster(hosts=[Alarm], idle_after="1m", now=FRIDAY) as cluster:
        await do(cluster, ("after", "a", "1h"), ("every", "e", "0 9 * * *"))
        await cluster.epoch()
        await cluster.advance("10m")
        assert cluster.statistics()["agents_asleep"] == 1
        await do(cluster, ("cancel", "a", ""))
        await cluster.epoch()
        await cluster.advance("1d")
        assert times(cluster) == ["Sat 08:00"]


async def test_keys_move_with_their_agent():
    async with Cluster(Alarm("a"), Alarm("b")) as cluster:
        await do(cluster, ("after", "a", "1h"), label="old")
        await cluster.restore(await cluster.epoch(), placement={"p1": ["alarm/b"], "p2": ["alarm/a"]})
        await do(cluster, ("after", "a", "2h"), label="new")
        await cluster.advance("3h")
        assert labels(cluster) == ["new"]


async def test_an_absolute_timer_ignores_turn_duration_and_a_past_one_fires_immediately():
    async with Cluster(Alarm("a"), now=FRIDAY) as cluster:
        await do(cluster, ("at", "", "2027-03-26T15:00+01:00"), ("at", "", "1960-01-01T00:00Z"), ("sleep", "", "30m"))
        await cluster.advance("3h")
        assert times(cluster) == ["Fri 12:30", "Fri 14:00"]


async def test_a_schedule_follows_daylight_saving_is_set_once_and_outlives_its_dead_letters():
    async with Cluster(Alarm("a"), now=FRIDAY) as cluster:
        for label in ("ring", "ring", "bad"):
            await do(cluster, ("every", "", "0 9 * * *"), label=label)
        await cluster.advance("3d")
        assert times(cluster) == ["Sat 08:00", "Sun 07:00", "Mon 07:00"]
        assert len(cluster.dead_letters) == 3


@pytest.mark.parametrize("schedule", ["1h", "@hourly"])
async def test_missed_ticks_fire_once_and_the_schedule_keeps_its_phase(schedule):
    async with Cluster(Alarm("a"), now=FRIDAY) as cluster:
        await do(cluster, ("every", "e", schedule))
        await do(cluster, ("sleep", "", "3h30m"))
        await cluster.advance("5h10m")
        await do(cluster, ("cancel", "e", ""))
        await cluster.advance("5h")
        assert times(cluster) == ["Fri 15:30", "Fri 16:00", "Fri 17:00"]


class Bulk(Agent, kind="bulk"):
    @handler
    def on_do(self, ctx: Context, do: Do) -> None:
        for number in range(int(do.label)):
            ctx.after(3600 + number, Ring(str(number)), key=str(number))

    @handler
    def on_ring(self, ctx: Context, ring: Ring) -> None:
        pass


async def test_an_epoch_writes_few_of_many_timers_when_one_is_replaced():
    async with Cluster(Bulk("a")) as cluster:
        written = []
        for count in (10_000, 1):
            await cluster.send("bulk/a", Do([], str(count)))
            await cluster.advance(500)
            epoch = await cluster.epoch()
            written.append({ref.digest: ref.bytes for ref in epoch._reader.agent_snapshot("bulk/a").timers})
        first, second = written
        assert sum(second[name] for name in second.keys() - first.keys()) < sum(first.values()) / 4
        left = [seconds for seconds, _ in epoch._reader.timers("bulk/a")]
        assert len(left) == 10_000
        assert left == sorted(left)


class Front(Agent, kind="front"):
    @handler
    async def on_do(self, ctx: Context, do: Do) -> str:
        try:
            await ctx.call("alarm/a", do, timeout=36_000)
        except CallTimeout:
            return "too late"
        return "in time"


@pytest.mark.parametrize(("sleep", "answer", "hours"), [("9h", "in time", 9), ("7d", "too late", 10)])
async def test_the_clock_moves_while_a_handler_waits_in_a_call(tmp_path, monkeypatch, sleep, answer, hours):
    monkeypatch.setattr(cluster_module, "_PATIENCE_NS", 0)
    async with Cluster(Front("a"), Alarm("a"), local=str(tmp_path)) as cluster:
        call = cluster.call("front/a", Do([("sleep", "", sleep)]), timeout=None)
        assert await asyncio.wait_for(call, 30) == answer
        assert cluster.clock.now() // 3_600_000_000_000 == hours
