"""Schedules after a deploy: those of a class follow the code, and those of ``on_start`` stay as they were set."""

import asyncio
import json
import os
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

import pytest

from cleancut import Agent, Context, Participant, every, handler, value
from cleancut.testing import Cluster
from coordinator.cli.root import run
from participant.runtime.persistence.epochs import writer
from tests.support.manual.doc_pages import ROOT
from tests.support.waiting import until

FRIDAY = datetime(2027, 3, 26, 12, tzinfo=UTC)
WAYS = ["log", "log after an epoch", "rollback"]


@dataclass
class Ring:
    label: str = "ring"


@dataclass
class Cancel:
    key: str


class Plain(Agent, kind="bell"):
    rung = value(list[str], default=[])

    @handler
    async def on_ring(self, ctx: Context, ring: Ring) -> None:
        if ring.label == "slow":
            await ctx.commit()
            await ctx.sleep("30m")
        self.rung.append(f"{ring.label} {ctx.planned:%a %H:%M}" if ctx.planned else ring.label)

    @handler
    def on_cancel(self, ctx: Context, cancel: Cancel) -> str:
        try:
            ctx.cancel_timer(cancel.key)
        except ValueError as error:
            return str(error)
        return ""


class Other(Plain, kind="other"):
    pass


def declares(schedule, label="ring"):
    return type("Bell", (Plain,), {"bell": every(schedule, Ring(label))}, kind="bell")


def starts(schedule, label="ring"):
    class Bell(Plain, kind="bell"):
        def on_start(self, ctx: Context) -> None:
            ctx.every(schedule, Ring(label), key="bell")

    return Bell


def world(cls, way, folder):
    durability = "epoch" if way == "rollback" else "turn"
    return Cluster([cls("a"), Other("a")], local=str(folder), durability=durability, now=FRIDAY)


async def deploy(cluster, cls, way):
    """Kill the participant, and start it with this class."""
    await cluster.idle()
    if way != "rollback":
        await cluster.call("other/a", Ring())  # its reply waits until the log has all turns before it
    epoch = None if way == "log" else await cluster.epoch()
    await cluster.crash("p1")
    cluster._crashed["p1"] = (cls("a"), Other("a"))
    cluster._kinds = {"bell": cls, "other": Other}
    await (cluster.restore(epoch) if way == "rollback" else cluster.resume())
    await cluster.idle()


@pytest.mark.parametrize("way", WAYS)
async def test_a_declared_schedule_is_added_left_alone_changed_and_removed(tmp_path, way):
    async with world(Plain, way, tmp_path) as cluster:
        for cls, time in (
            # A log measures the age of its timers with the real clock.
            *([(declares("5h"), "3h"), (declares("5h"), "2h")] if way == "rollback" else [(declares("5h"), "5h")]),
            (declares("5h", "new"), "301m"),
            (declares("0 1 * * *"), "181m"),
            (declares("0 1 * * *"), "25h"),
            (Plain, "1d"),
            (Plain, "1d"),
        ):
            await deploy(cluster, cls, way)
            await cluster.advance(time)
        assert cluster["bell/a"].rung == ["ring Fri 17:00", "new Fri 22:00", "ring Sat 01:00", "ring Sun 01:00"]


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("first", [declares, starts])
async def test_a_change_does_not_drop_the_message_that_is_being_handled(tmp_path, way, first):
    async with world(first("0 13 * * *", "slow"), way, tmp_path) as cluster:
        await cluster.advance("70m")
        await deploy(cluster, declares("0 15 * * *"), way)
        await deploy(cluster, declares("0 15 * * *"), way)
        await cluster.advance("20h")
        assert cluster["bell/a"].rung == ["slow Fri 13:00", "ring Fri 15:00"]


async def test_schedule_due_during_a_deploy_fires_and_a_rollback_does_not_repeat_its_step(tmp_path):
    done = []

    class Bell(Plain, kind="bell"):
        bell = every("0 13,20 * * *", Ring())

        @handler
        async def on_ring(self, ctx: Context, ring: Ring) -> None:
            await ctx.step(self.pay, f"{ctx.planned:%H:%M}")

        def pay(self, planned: str) -> None:
            done.append(planned)

    async with world(declares("30 12 * * *"), "rollback", tmp_path) as cluster:
        await cluster.idle()
        epoch = await cluster.epoch()
        for _ in range(2):
            await cluster.crash("p1")
            cluster._crashed["p1"] = (Bell("a"), Other("a"))
            cluster._kinds = {"bell": Bell, "other": Other}
            cluster.clock.move_to(cluster.clock.now() + 2 * 3600 * 10**9)
            await cluster.restore(epoch, elapsed=7200)
            await cluster.advance("1h")
            assert done == ["13:00"]


async def test_a_subclass_ends_a_schedule_and_a_handler_cannot():
    class Quiet(declares("1h"), kind="quiet"):
        bell = None

    async with Cluster(declares("1h")("a"), Quiet("a"), now=FRIDAY) as cluster:
        assert "declares the schedule 'bell'" in await cluster.call("bell/a", Cancel("bell"))
        await cluster.send("quiet/a", Ring())
        await cluster.advance("90m")
        assert cluster["bell/a"].rung == ["ring Fri 13:00"]
        assert cluster["quiet/a"].rung == ["ring"]


async def listed(capsys, folder, *words):
    assert await asyncio.to_thread(run, ["timers", "list", "--json", "--dir", str(folder), *words]) == 0
    return json.loads(capsys.readouterr().out)


@pytest.mark.thorough(but=["2-turn"])
@pytest.mark.parametrize(("filed_at", "durability"), [(2, "turn"), (2, "epoch"), (512, "turn"), (512, "epoch")])
async def test_sleeping_agents_get_schedule_changes_and_their_timers_are_listed(
    tmp_path, monkeypatch, capsys, filed_at, durability
):
    monkeypatch.setattr(writer, "EncodingLimits", partial(writer.EncodingLimits, filed_at=filed_at, page_bytes=600))
    names = [f"bell/{number}" for number in range(7)]

    async def asleep(team, woken, exact=True):
        wanted = {"agents_asleep": 7, "agents_woken": woken, "agents_filed": 6 if filed_at == 2 else 0}
        await until(lambda: all(team.statistics()[name] >= count for name, count in wanted.items()))
        assert not exact or team.statistics()["agents_woken"] == woken

    def start(cls):
        return Participant(hosts=[cls], folder=tmp_path, durability=durability, idle_after=0.02)

    async with start(Plain) as team:
        await asyncio.gather(*(team.call(name, Ring()) for name in names))
        await asleep(team, 0, exact=False)  # agents may fall asleep while their replies wait for an epoch
    for cls, woken, shown in (
        (declares("0 9 1 1 *"), 7, "0 9 1 1 * UTC"),
        (declares("2h"), 7, "7200s"),
        (declares("2h"), 0, "7200s"),
        (Plain, 7, ""),
    ):
        async with start(cls) as team:
            await asleep(team, woken)
            live = await listed(capsys, tmp_path)
            first = await listed(capsys, tmp_path, "--limit", "2")
            one = await listed(capsys, tmp_path, "--agent", "bell/5")
            await asleep(team, woken)
        rows = live["timers"]
        found = sorted((row["agent"], row["key"], row["every"], row["set_by"], row["type"]) for row in rows)
        assert found == [(name, "bell", shown, "class", "Ring") for name in names if shown]
        assert [row["at_ms"] for row in first["timers"]] == sorted(row["at_ms"] for row in rows)[:2]
        assert first["more"] == bool(shown)
        assert live["more"] is False
        assert one["timers"] == [row for row in rows if row["agent"] == "bell/5"]
        assert (await listed(capsys, tmp_path))["timers"] == rows


async def test_a_sleeping_agent_keeps_the_schedule_that_on_start_set(tmp_path, capsys, caplog):
    async with Participant(hosts=[starts("1h")], folder=tmp_path, idle_after=0.02) as team:
        await team.call("bell/a", Ring())
        await until(lambda: team.statistics()["agents_asleep"])
    async with Participant(hosts=[starts("1h")], folder=tmp_path):
        assert "keeps the schedule" not in caplog.text
    async with Participant(hosts=[starts("2h")], folder=tmp_path) as team:
        assert caplog.text.count("bell/a keeps the schedule 'bell' as '3600s'") == 1
        await team.call("bell/b", Ring())
        assert await asyncio.to_thread(run, ["timers", "list", "--dir", str(tmp_path)]) == 0
    lines = [line.split()[-5:] for line in capsys.readouterr().out.splitlines()[1:]]
    assert lines == [["bell/a", "bell", "3600s", "on_start", "Ring"], ["bell/b", "bell", "7200s", "on_start", "Ring"]]


SHOP = """
import asyncio, dataclasses
from cleancut import Agent, Context, Participant, every, handler

OLD = __name__ == "__main__"

@dataclasses.dataclass
class Ring: ...

@dataclasses.dataclass
class Knock: ...

class Door(Agent, kind="door"):
    if OLD:
        knock = every("1h", Knock())

        @handler
        def on_knock(self, ctx: Context, knock: Knock) -> None: ...

    def on_start(self, ctx: Context) -> None:
        ctx.every("1d", Ring(), key="same")
        ctx.every("1h" if OLD else "2h", Ring(), key="other")

    @handler
    def on_ring(self, ctx: Context, ring: Ring) -> None: ...

agents = [Door("a")]

async def main():
    async with Participant(*agents, folder="shop") as team:
        await team.call("door/a", Ring())

if OLD:
    asyncio.run(main())
"""


def test_check_passes_a_schedule_that_is_removed_with_its_handler(tmp_path):
    (tmp_path / "doors.py").write_text(SHOP)
    do = partial(
        subprocess.run, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(ROOT)}, capture_output=True, text=True
    )
    do([sys.executable, "doors.py"], check=True)
    done = do([sys.executable, "-m", "cleancut", "check", "--app", "doors:agents", "--dir", "shop"])
    assert done.returncode == 0, done.stdout + done.stderr
