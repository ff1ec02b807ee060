"""A real coordinator loses its data, or PostgreSQL its last commits. What is whole continues, and the rest is told."""

import asyncio
import json
import os
import shutil
import signal
from dataclasses import dataclass
from functools import partial

import pytest

from coordinator.cli.root import run
from participant import Agent, Context, DidNotHappen, handler
from tests.integration.with_servers.database.log_rig import sql
from tests.integration.with_servers.effects.redis_rig import tell
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until

TABLES = ("logs", "records", "files", "ledgers", "steps")
POLICY = {"durability": "turn", "kind": "manual", "recovery": "auto", "pause_ms": 0}


@dataclass
class Pay:
    order: str
    findable: bool = True


class Till(Agent, kind="till"):
    def __init__(self, name, book):
        super().__init__(name)
        self._book = book
        self.open = asyncio.Event()
        self.open.set()

    async def charge(self, order: str, *, token: str) -> str:
        self._book.append((order, token))
        if order == "hangs":
            await asyncio.Event().wait()
        return token

    async def find(self, token: str) -> str | DidNotHappen:
        return token if token in dict(self._book).values() else DidNotHappen()

    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> str:
        await self.open.wait()
        await ctx.step(self.charge, pay.order, resolve=self.find if pay.findable else None)
        return os.urandom(4).hex()


class Rig:
    def __init__(self, world, capsys, **home):
        self.world = world
        self.made = world.made
        self.book = []
        self._capsys = capsys
        self._home = home

    async def start(self):
        self.till = Till("main", self.book)
        self.host = await self.world.join("p1", self.till, **self._home)

    async def pay(self, order, **more):
        return await self.host.call("till/main", Pay(order, **more), token=order)

    async def command(self, *words, code=0):
        place = ("--coordinators", self.made.c1.http, "--secret-file", str(self.made.secret_file))
        self._capsys.readouterr()
        ended = await asyncio.to_thread(run, [*words, "--json", *(() if "--config" in words else place)])
        said = self._capsys.readouterr()
        assert ended == code, said
        return json.loads(said.out)

    async def lose_coordinator(self):
        await self.made.c1.end(signal.SIGKILL)
        await self.world.crash("p1")
        shutil.rmtree(self.made.folder / "c1")

    async def recover(self):
        told = await self.command("recover", "--config", str(self.made.c1.config))
        await self.made.c1.start()
        await self.start()
        return told

    async def epoch(self):
        async def taken():
            return (await self.world.call("POST", "/v1/epochs", {"wait": True}))[1].get("state") == "committed"

        await until(taken)

    async def alerts(self, kind):
        return [row for row in (await self.made.get("/v1/status"))["alerts"]["listed"] if row["kind"] == kind]

    async def close_gap(self, *options):
        (alert,) = await until(partial(self.alerts, "gap"))
        assert alert["gap"] in json.dumps(await self.command("doctor", code=1))
        assert (await self.command("steps", "close-gap", "another", code=3))["error"]["code"] == "no-gap"
        await self.command("steps", "close-gap", alert["gap"], *options)

        async def is_closed():
            return not await self.alerts("gap")

        await until(is_closed)
        return alert["gap"]

    @property
    def charged(self):
        return [order for order, _ in self.book]


def dump(url):
    """Returns what puts it back."""
    sql(url, ";".join(f"CREATE TABLE old_{table} AS TABLE cleancut_{table}" for table in TABLES))
    back = (f"TRUNCATE cleancut_{table} CASCADE; INSERT INTO cleancut_{table} TABLE old_{table}" for table in TABLES)
    return partial(sql, url, ";".join(back))


async def test_recover_undoes_nothing_that_the_database_has_and_repeats_no_step_that_it_lacks(
    tmp_path, log_url, capsys
):
    """The coordinator is lost, and the database is restored from a dump that lacks two payments.

    The resolver finds one of them at the bank. The other must wait for an operator instead of being charged again.
    """
    async with shop(tmp_path, **POLICY) as world:
        rig = Rig(world, capsys, log=log_url)
        await rig.start()
        await rig.epoch()
        await rig.command("epoch", "pin", "latest", "gold")  # this waits for the store's copy of the ledger
        kept = await rig.pay("kept")
        put_back = dump(log_url)
        await rig.pay("found")
        await rig.pay("doubted", findable=False)
        await rig.lose_coordinator()
        put_back()

        told = await rig.recover()
        assert await rig.pay("kept") == kept
        assert rig.host.incarnation == 1
        await rig.pay("found")
        await rig.pay("new")
        doubted = asyncio.ensure_future(rig.pay("doubted", findable=False))
        (step,) = await world.in_doubt()
        assert await rig.close_gap() == told["gap"]
        await rig.command("steps", "settle", step["token"], "--result", '"seen"')
        await doubted
        await rig.pay("after", findable=False)
        assert rig.charged == ["kept", "found", "doubted", "new", "after"]
        await rig.epoch()
        assert not await rig.alerts("undone-calls")


@pytest.mark.thorough(but=["database"])
@pytest.mark.parametrize("home", ["database", "folder"])
async def test_another_worker_takes_over_from_one_that_never_returns_after_recover(tmp_path, log_url, capsys, home):
    """The coordinator and its ledger copy are lost, together with a worker that has acknowledged input.

    A worker with another id must take over, and handle that input if the log is in the database.
    """
    async with shop(tmp_path, **POLICY) as world:
        rig = Rig(world, capsys, **({"log": log_url} if home == "database" else {}))
        await rig.start()
        await rig.epoch()
        rig.till.open.clear()
        await rig.host.ingest("till/main", Pay("acknowledged"))
        await rig.lose_coordinator()
        (rig.made.folder / "store" / "shop" / "ledger.json").unlink()

        await rig.command("recover", "--config", str(rig.made.c1.config))
        await rig.made.c1.start()

        async def sets_takeover_delay():
            status, _ = await world.call("PUT", "/v1/policy", {"takeover_after_ms": 1})
            return status == 200

        await until(sets_takeover_delay)
        rig.host = await world.join("p2", takes={"till": partial(Till, book=rig.book)}, log=log_url)
        await rig.host.ingest("till/main", Pay("new"))
        # A log on the lost worker's disk is out of reach, and looking for it must not block the takeover.
        expected = ["acknowledged", "new"] if home == "database" else ["new"]
        await until(lambda: sorted(rig.charged) == expected)


@pytest.mark.thorough
@pytest.mark.parametrize("home", ["folder", "database"])
async def test_a_rollback_after_recover_names_the_calls_that_no_coordinator_knows_of(tmp_path, log_url, capsys, home):
    """Two calls are answered after the last epoch. Then the coordinator and its ledger copy are lost.

    The rollback changes both replies, so an alert must name the calls. No charge may be repeated.
    """
    async with shop(tmp_path, **POLICY) as world:
        rig = Rig(world, capsys, **({"log": log_url} if home == "database" else {}))
        await rig.start()
        await rig.pay("saved")
        rig.till.open.clear()
        await rig.host.ingest("till/main", Pay("in-the-epoch"), token="in-the-epoch", call=True)
        await rig.epoch()
        rig.till.open.set()
        replies = [await rig.pay(order) for order in ("in-the-epoch", "later")]
        await rig.lose_coordinator()
        (rig.made.folder / "store" / "shop" / "ledger.json").unlink()

        assert bool((await rig.recover())["gap"]) == (home == "database"), "it sees the folder, which is no copy"
        assert not {await rig.pay(order) for order in ("in-the-epoch", "later")} & {*replies}
        await rig.pay("new")

        async def are_named():
            return [alert["detail"] for alert in await rig.alerts("undone-calls")] == ["tokens in-the-epoch, later"]

        await until(are_named)
        assert rig.charged == ["saved", "in-the-epoch", "later", "new"]


@pytest.mark.thorough(but=["database"])
@pytest.mark.parametrize("home", ["database", "redis", "folder"])
async def test_a_gap_is_an_alert_before_any_step_waits_and_a_command_closes_it(tmp_path, request, capsys, home):
    """The effect ledger loses entries: in a folder, in PostgreSQL or in Redis.

    Any new step might repeat a lost one, so it waits. The operator must learn of the gap before that happens.
    """
    async with shop(tmp_path, **POLICY) as world:
        settings = {}
        lose = partial(shutil.rmtree, world.local)
        if home == "database":
            settings = {"log": request.getfixturevalue("log_url")}
        if home == "redis":
            server = request.getfixturevalue("start")()
            settings = {"effects": server.url}
            lose = partial(tell, server, "FLUSHALL")
        rig = Rig(world, capsys, **settings)
        await rig.start()
        await rig.pay("first")
        if home == "database":
            lose = dump(settings["log"])
        await rig.pay("second")
        await rig.epoch()
        await world.crash("p1")
        lose()
        await rig.start()
        await until(partial(rig.alerts, "gap"))
        blocked = asyncio.ensure_future(rig.pay("blocked", findable=False))
        await world.in_doubt()
        await rig.close_gap("--release")
        await blocked
        await rig.pay("third", findable=False)
        assert rig.charged == ["first", "second", "blocked", "third"]


async def test_a_blocked_step_is_released_after_a_restart_but_not_once_it_has_begun(tmp_path, log_url, capsys):
    """Two gaps block a step that has never run, and it is released only when both are closed.

    It then charges and is interrupted. That doubt is real, so another release must not run it again.
    """
    async with shop(tmp_path, **POLICY) as world:
        rig = Rig(world, capsys, log=log_url)
        await rig.start()
        await rig.epoch()
        await rig.lose_coordinator()
        gap = (await rig.recover())["gap"]
        release = partial(rig.command, "steps", "close-gap", gap, "--release")
        await rig.host.ingest("till/main", Pay("hangs", findable=False))
        (step,) = await world.in_doubt()
        assert step["gaps"] == [gap]
        await world.crash("p1")
        sql(log_url, "UPDATE cleancut_ledgers SET gap = 'postgresql/other'")
        await rig.start()

        async def both_are_open():
            return len(await rig.alerts("gap")) == 2

        await until(both_are_open)
        await world.in_doubt()
        assert (await release(code=6))["error"]["code"] == "gap-open"
        assert (await rig.command("steps", "close-gap", "postgresql/other", "--release"))["released"] == []
        assert (await release())["released"] == [step["token"]]
        await until(lambda: rig.charged)

        await world.crash("p1")
        await rig.start()
        await world.in_doubt()
        assert (await release())["released"] == []
        assert rig.charged == ["hangs"]


async def test_each_restore_of_an_older_epoch_names_all_calls_since_then_once(tmp_path, capsys, caplog):
    """The same old epoch is restored twice, with more calls each time.

    The alert must name every call whose reply was undone, whether or not a later epoch had it, and no plain input.
    """
    async with shop(tmp_path, **POLICY) as world:
        rig = Rig(world, capsys)
        await rig.start()
        await rig.pay("before")
        rig.till.open.clear()
        await rig.host.ingest("till/main", Pay("open"), token="open", call=True)
        await rig.epoch()
        older = (await rig.made.get("/v1/epochs/latest"))["epoch"]
        rig.till.open.set()
        undone = ["open", "saved", "left-out"]
        for order in undone:
            await rig.pay(order)
        await rig.host.ingest("till/main", Pay("no-call"), token="no-call")

        async def are_named():
            details = [alert["detail"] for alert in await rig.alerts("undone-calls")]
            return details == [f"tokens {', '.join(undone)}"]

        for number in range(2):
            await rig.epoch()
            await rig.pay(f"unsaved-{number}")
            undone.append(f"unsaved-{number}")
            caplog.clear()
            await rig.command("epoch", "restore", str(older), "--leave-out", "left-out", "--yes")
            await rig.pay(f"new-{number}")
            await until(are_named)
            assert all(repr(order) in caplog.text for order in undone)
            assert f"new-{number}" not in caplog.text
            undone.append(f"new-{number}")


async def test_a_reordering_restore_is_refused_while_no_worker_runs(tmp_path, capsys):
    async with shop(tmp_path, **POLICY) as world:
        rig = Rig(world, capsys)
        await rig.start()
        await rig.epoch()
        older = (await rig.made.get("/v1/epochs/latest"))["epoch"]
        await rig.host.ingest("till/main", Pay("later"))
        await rig.host.leave()

        _, plan = await world.call("POST", f"/v1/epochs/{older}/check", {})
        assert plan["late_input"]
        _, answer = await world.call("POST", f"/v1/epochs/{older}/restore", {})
        assert "input-reordered" in str(answer)
