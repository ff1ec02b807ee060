"""``cleancut log move``: all arrives, whenever it is killed, and only one home can be used at any time."""

import asyncio
import itertools
import json
import shutil
from contextlib import aclosing, closing, contextmanager

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from cleancut import Context, handler
from coordinator.cli.commands.recovery.log import log
from participant.effects.entries import State
from participant.logs.parts import Extent, PartName, WriterId
from participant.logs.recovery import LogIdentity
from participant.runtime.offline.log_move import move_folder
from participant.runtime.persistence.disk.folder import LocalFolder
from participant.runtime.persistence.disk.log_files import LogFiles
from participant.runtime.persistence.ledgers import archiver
from participant.runtime.persistence.ledgers.local_ledger import LocalEffects
from participant.runtime.persistence.ledgers.redis_ledger import RedisEffects
from participant.runtime.persistence.postgres.database import Database
from participant.runtime.persistence.postgres.folder import DatabaseFolder
from participant.runtime.persistence.postgres.step_rows import StepRows
from protocol.errors import ConfigError, Refused, SnapshotError, StoreError
from protocol.outputs.output import FencingToken
from tests.conformance.effect_entries import entry
from tests.golden.three_logs import GOLDEN
from tests.integration.fleet import Fleet, end_abruptly
from tests.integration.with_servers.database.log_rig import PASSWORD, Buy, Till, buy, records, run, sql
from tests.support.servers.redis_server import RedisServer
from tests.support.waiting import until


class Desk(Till, kind="till"):
    @handler
    async def on_buy(self, ctx: Context, buy: Buy) -> tuple[int, int]:
        receipt = await ctx.step(self.charge, buy.order, key=buy.order)
        if buy.order == "large":
            receipt += await ctx.ask("a tip?", answer=int)
        self.sales += 1
        return self.sales, receipt


class Killed(BaseException):
    pass


def move(*words):
    result = CliRunner().invoke(log, ["move", "--json", "--cluster", "shop", *map(str, words)], catch_exceptions=False)
    assert PASSWORD not in result.output
    return json.loads(result.stdout)["moved"]


@contextmanager
def killed_after(changes, monkeypatch):
    """The process ends when it has made so many changes, in the database or in the folder."""
    made = itertools.count(1)

    def mortal(function, is_a_change):
        def call(*arguments):
            result = function(*arguments)
            if is_a_change(arguments[1]) and next(made) == changes:
                raise Killed
            return result

        return call

    with monkeypatch.context() as patch:
        patch.setattr(Database, "_attempt", mortal(Database._attempt, lambda text: "WITH" in text or "AS old" in text))
        patch.setattr(LocalFolder, "replace", mortal(LocalFolder.replace, bool))
        yield


def starts(open_home):
    try:
        with closing(open_home()) as folder:
            return folder.highest() is not None
    except SnapshotError:
        return False


@pytest.fixture
def redis_url(request, tmp_path):
    if request.param == "local":
        yield ""
        return
    server = RedisServer(tmp_path)
    server.start()
    yield server.url
    server.stop()


@pytest.mark.thorough(but=["local-turn"])
@pytest.mark.parametrize(
    ("redis_url", "durability"), [("local", "turn"), ("local", "epoch"), ("redis", "turn")], indirect=["redis_url"]
)
async def test_a_participant_continues_in_the_database(log_url, tmp_path, monkeypatch, caplog, redis_url, durability):
    monkeypatch.setattr(archiver, "EFFECTS_RECENT", 3)
    charges = []
    local = tmp_path / "local"
    orders = [f"order-{number}" for number in range(6)]
    old = {"local": str(local), "durability": durability, "effects": redis_url}
    words = ["--to", log_url, "--local", local, *(["--redis", redis_url] if redis_url else [])]
    async with Fleet("memory", tmp_path) as fleet:
        first = await fleet.make("a", Desk(charges), **old).__aenter__()
        await fleet.coordinator.wait_members("a")
        for order in [*orders, "large"]:
            send = first.call if (durability, order) == ("turn", "order-4") else first.ingest
            await send("till/main", Buy(order), token=order)
            await until(lambda order=order: order in charges)
            if order == "order-2":
                epoch = await fleet.coordinator.epoch()
        await until(lambda: first.questions() and (redis_url or first.statistics()["effects_archived"]))
        (question,) = first.questions()
        await end_abruptly(first)

        def move_until_it_lives(*words):
            kills = 0
            while True:
                try:
                    with killed_after(kills + 1, monkeypatch):
                        move(*words)
                        return kills
                except Killed:
                    kills += 1
                    if starts(lambda: DatabaseFolder(log_url, None, cluster="shop", participant="a")):
                        assert not starts(lambda: LocalFolder(local, "a"))
                        assert sql(log_url, "SELECT count(*) FROM cleancut_files WHERE name = 'moved'") == [(1,)]

        assert await asyncio.to_thread(move_until_it_lives, *words[:4]) > 10
        await asyncio.to_thread(move_until_it_lives, *words)
        with pytest.raises(StoreError, match=r"its log is in postgresql://127.0.0.1:\d+/postgres#shop/a"):
            await fleet.join("a", Desk(charges), **old)

        second = await fleet.join("a", Desk(charges), log=log_url, local=str(local), durability=durability)
        if durability == "epoch":
            await fleet.coordinator.wait_registered("a")
            await fleet.coordinator.roll_back(epoch)
        await until(second.questions)
        await second.answer(question.token, 100)
        for order, token in (("order-5", "order-5"), ("order-0", "again"), ("new", "new")):
            await second.ingest("till/main", Buy(order), token=token)
        await until(lambda: "new" in charges and second.agents[0].sales == 9)
        assert charges == [*orders, "large", "new"]
        assert (second._driver.machine.incarnation == 1) == (durability == "turn")
        assert "older" not in caplog.text
        assert "turn log is unusable" not in caplog.text
        assert "turn log is unusable" not in caplog.text
        assert all("steps" not in line for line in await asyncio.to_thread(move, *words)), "it was there already"
        if durability == "turn":
            assert await buy(second, "order-4") == (5, 5)
        if redis_url:
            stale = RedisEffects(redis_url, cluster="shop", identity=second._driver.core.cluster_identity)
            async with aclosing(stale):
                with pytest.raises(StoreError, match="ledger's steps were moved to postgresql://"):
                    await stale.open(FencingToken("b", 99, 99))


def folder_with(root, name="p1", cluster="shop"):
    folder = LocalFolder(root, name)
    home = LogFiles(folder.files("log"), LogIdentity(cluster, name), owner=folder, segment_bytes=1)
    home.begin(WriterId(2, 5))
    for part, number in ((PartName.TURNS, 1), (PartName.INPUTS, 1), (PartName.INPUTS, 2)):
        home.write({part: run(number, number)}, sync=True)
    return folder, home


def test_a_move_fences_a_running_participant_and_preserves_record_numbers(log_url, tmp_path, in_database):
    folder, home = folder_with(tmp_path)
    with closing(folder), closing(home):
        home.drop(PartName.TURNS, 2)
        assert move("--to", log_url, "--local", tmp_path / "p1")[0] | {"to": ""} == {
            "from": str(tmp_path / "p1"),
            "to": "",
            "inputs": 2,
            "turns": 0,
            "steps": 0,
        }
        with pytest.raises(StoreError, match="its log is in postgresql://"):
            home.write({PartName.INPUTS: run(3, 3)}, sync=True)
    new = in_database()
    assert new.highest() == WriterId(2, 5)
    new.home.begin(WriterId(2, 6))
    assert records(new.home, PartName.INPUTS) == [1, 2]
    assert new.home.extent(PartName.TURNS) == Extent(2, 2)
    for number in (2, 3):
        new.home.write({PartName.TURNS: run(number, number)}, sync=True)
    new.home.drop(PartName.TURNS, 3)
    later = in_database().home
    later.open()
    assert later.extent(PartName.TURNS) == Extent(3, 4, 1)


def test_no_move_replaces_a_log_or_makes_a_second_one(log_url, tmp_path, in_database):
    for name, cluster in (("p1", "shop"), ("p2", "shop"), ("p3", "other")):
        for resource in folder_with(tmp_path, name, cluster):
            resource.close()
    in_database("p2").take_over(WriterId(1, 1))
    with pytest.raises(Refused, match="has a log already"):
        move_folder(tmp_path / "p2", log_url, "shop")
    with pytest.raises(StoreError, match="other"):
        move_folder(tmp_path / "p3", log_url, "shop")
    assert all(starts(lambda name=name: LocalFolder(tmp_path, name)) for name in ("p2", "p3"))
    move_folder(tmp_path / "p1", log_url, "shop")
    sql(log_url, "DELETE FROM cleancut_files; DELETE FROM cleancut_logs")
    with pytest.raises(Refused, match="does not have it"):
        move_folder(tmp_path / "p1", log_url, "shop")
    with pytest.raises(ConfigError, match="does not have it"):
        DatabaseFolder(log_url, tmp_path, cluster="shop", participant="p1")


def test_legacy_three_log_folder_can_be_moved_only_as_part_of_a_cluster(log_url, tmp_path):
    shutil.copytree(GOLDEN, tmp_path / "alone")
    with pytest.raises(ConfigError, match="keys init"):
        move("--to", log_url, "--dir", tmp_path / "alone")
    (tmp_path / "alone/local").rename(tmp_path / "local")
    (moved,) = move("--to", log_url, "--local", tmp_path / "local", "--cluster", "three-logs")
    assert min(moved["inputs"], moved["turns"]) > 0
    assert sql(log_url, "SELECT state, count(*) FROM cleancut_steps GROUP BY 1 ORDER BY 1") == [
        ("claimed", 1),
        ("done", 3),
    ]


@pytest.mark.parametrize("names", ["ab", "ba"])
async def test_merging_ledgers_keeps_the_entry_that_repeats_nothing(log_url, tmp_path, in_database, names):
    states = {"a": (State.DONE, State.RELEASED, State.DONE), "b": (State.CLAIMED, State.CLAIMED, None)}
    for name in names:
        with closing(LocalFolder(tmp_path, name)) as folder:
            effects = LocalEffects(folder, cluster="shop", participant=name)
            fence = FencingToken(name, 1, 1)
            await effects.open(fence)
            for number, state in enumerate(states[name]):
                each = replace(entry(number), claimed_at=ord(name) * (-1) ** number)
                if state is not None:
                    await effects.claim(each, fence)
                if state in {State.DONE, State.RELEASED}:
                    await effects.end(each.token, fence, b"one", state)
                    await effects.spare([each.token][: number // 2], fence)
                    await effects.close_turn([each.token], 4, fence)
            await effects.aclose()
        move_folder(tmp_path / name, log_url, "shop")
    found = [StepRows(in_database().database, "shop").get(entry(number).token) for number in range(3)]
    assert [(stored.state, stored.closed_after) for stored in found] == [("done", -1), ("claimed", -1), ("done", 4)]
    assert sql(log_url, "SELECT token FROM cleancut_steps WHERE lasts = 2") == [(entry(2).token,)]
