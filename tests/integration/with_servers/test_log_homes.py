"""What `LogHome` promises, in a folder and in PostgreSQL; and participants whose hosts and database fail."""

import asyncio
import itertools
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import msgspec
import psycopg
import pytest

from cleancut import Agent, Context, Participant, handler, value
from participant.logs.parts import Extent, Life, PartName, Run
from participant.logs.recovery import LogIdentity
from participant.logs.segment import CorruptLog
from participant.runtime.disk.folder import LocalFolder
from participant.runtime.disk.log_files import LogFiles
from participant.runtime.postgres import database as database_module
from participant.runtime.postgres import log_rows
from participant.runtime.postgres.folder import DatabaseFolder
from participant.runtime.steps import archiver
from protocol.errors import ConfigError, FencedError, SnapshotError, StoreError
from tests import databases
from tests.integration.fleet import Fleet, end_abruptly
from tests.waiting import until

INPUTS, TURNS, EFFECTS = PartName
PASSWORD = "hunter2"
_schemas = itertools.count()


@pytest.fixture(scope="module")
def server():
    with databases.postgresql_server() as running:
        yield running


def sql(url, statement):
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else None


@pytest.fixture
def url(server):
    schema = f"test{next(_schemas)}"
    found = f"postgresql://postgres:{PASSWORD}@127.0.0.1:{server.port}/postgres?options=-csearch_path%3D{schema}"
    sql(found, f"CREATE SCHEMA {schema}")
    return found


@pytest.fixture
def in_database(url):
    """Makes the folder of one more process."""
    with ExitStack() as stack:
        yield lambda name="p1", at=url: stack.enter_context(
            closing(DatabaseFolder(at, None, cluster="shop", participant=name))
        )


@pytest.fixture(params=["folder", "postgres"])
def process(request, tmp_path, monkeypatch):
    """Makes the folder and the home of one more process."""
    monkeypatch.setattr(log_rows, "PAGE_ROWS", 3)
    with ExitStack() as stack:

        def make(life=None, name="p1"):
            if request.param == "postgres":
                folder = request.getfixturevalue("in_database")(name)
                home = folder.home
            else:
                folder = stack.enter_context(closing(LocalFolder(tmp_path, name)))
                files = LogFiles(folder.files("log"), LogIdentity("shop", name), owner=folder, segment_bytes=1)
                home = stack.enter_context(closing(files))
            home.open()
            if life is not None:
                home.begin(life)
            return folder, home

        yield make


def run(first, *records, anew=False):
    return Run(first, len(records), b"".join(map(msgspec.msgpack.encode, records)), anew)


def records(home, part, after=0):
    batches = home.read(part, after)
    numbered = (each for batch in batches for each in enumerate(msgspec.msgpack.decode(batch.body), batch.first))
    return [record for number, record in numbered if number > after]


# --- both homes -------------------------------------------------------------------------------------------------------


def test_the_next_process_finds_each_part_with_its_own_numbers(process):
    _, home = process(Life(1, 1))
    assert [home.extent(part) for part in PartName] == [Extent()] * 3
    home.write({INPUTS: run(1, 1, 2), TURNS: run(1, 7)}, sync=False)
    for number in range(3, 11):
        home.write({INPUTS: run(number, number)}, sync=True)
    home.write({}, sync=True)
    for each in (home, process()[1], process(Life(1, 2))[1]):
        assert [each.extent(part) for part in PartName] == [Extent(1, 11, 10), Extent(1, 2, 1), Extent()]
        assert [records(each, part) for part in PartName] == [list(range(1, 11)), [7], []]
        assert (records(each, INPUTS, 1), records(each, INPUTS, 10)) == (list(range(2, 11)), [])
        with pytest.raises(CorruptLog, match="end with record 10"):
            records(each, INPUTS, 11)
    assert process(name="p2")[1].extent(INPUTS) == Extent()


@pytest.mark.parametrize("newer", [Life(1, 2), Life(1, 3), Life(2, 1)])
def test_a_replaced_writer_gets_nothing_acknowledged_and_drops_nothing(process, newer):
    folder, old = process(Life(1, 2))
    next_folder, new = process()
    old.write({EFFECTS: run(1, "after the next one has looked")}, sync=True)
    new.begin(newer)
    new.write({EFFECTS: run(2, "new")}, sync=True)
    for act in (lambda: old.write({EFFECTS: run(2, "old")}, sync=True), lambda: old.drop(EFFECTS, 9), folder.check):
        with pytest.raises(FencedError):
            act()
    with pytest.raises(FencedError):
        process(Life(1, 1))
    new.begin(Life(1, 1))
    assert next_folder.highest() == newer
    assert records(process()[1], EFFECTS) == ["after the next one has looked", "new"]


@pytest.mark.parametrize("first", [1, 3, 9])
def test_a_part_begins_anew_at_any_number(process, first):
    _, home = process(Life(1, 1))
    home.write({INPUTS: run(1, 1, 2), TURNS: run(1, 7)}, sync=True)
    home.write({INPUTS: run(first, 5, 6, anew=True), TURNS: run(2, 8)}, sync=True)
    for each in (home, process()[1]):
        assert each.extent(INPUTS) == Extent(first, first + 2, 2)
        assert (records(each, INPUTS, first - 1), records(each, TURNS)) == ([5, 6], [7, 8])


def test_dropped_records_go_and_the_numbers_go_on(process):
    _, home = process(Life(1, 1))
    for number in range(1, 11):
        home.write({INPUTS: run(number, number), TURNS: run(number, number)}, sync=True)
    home.drop(INPUTS, 8)
    for each in (home, process()[1]):
        assert each.extent(INPUTS) == Extent(8, 11, 3)
        assert (records(each, INPUTS, 7), records(each, TURNS)) == ([8, 9, 10], list(range(1, 11)))
        with pytest.raises(CorruptLog, match="record 8; 7 is needed"):
            records(each, INPUTS, 6)
    home.drop(INPUTS, 99)
    assert process()[1].extent(INPUTS) == Extent(10, 11, 1)


@pytest.mark.parametrize("life", [None, Life(1, 1)])
def test_files_beside_the_log_reach_the_next_process(process, life):
    folder, _ = process(life)
    for name, data in (("base", b"1"), ("base", b"2"), ("gone", b"")):
        folder.replace(name, data)
    folder.set_aside("turns", without="gone")
    files = folder.files("own")
    for name in "abc":
        files.create(name, name.encode())
    with pytest.raises(FileExistsError):
        files.create("a", b"other")
    files.remove(["b", "never there"])
    folder, _ = process()
    assert (folder.get("base"), folder.get("gone"), folder.has("own"), folder.has("ow")) == (b"2", None, True, False)
    assert (folder.files("own").names(), folder.files("own").read("a")) == (["a", "c"], b"a")


# --- PostgreSQL -------------------------------------------------------------------------------------------------------


def test_many_make_the_tables_at_once(url):
    with ThreadPoolExecutor(6) as pool:
        list(pool.map(lambda name: DatabaseFolder(url, None, cluster="shop", participant=name).close(), "abcdef"))
    assert sql(url, "SELECT count(*) FROM cleancut_logs") == [(6,)]


@pytest.mark.parametrize("offset", range(4))
@pytest.mark.parametrize("arrived", [False, True])
def test_each_statement_may_lose_its_answer_and_its_session(in_database, url, monkeypatch, arrived, offset):
    attempt, turn = database_module.Database._attempt, itertools.count(offset)

    def cut(self, statement, values):
        if next(turn) % 4 == 0:
            if arrived:
                attempt(self, statement, values)
            raise psycopg.OperationalError("cut")
        return attempt(self, statement, values)

    folder = in_database()
    folder.space.may_wait = True
    with monkeypatch.context() as patch:
        patch.setattr(database_module, "_RETRY_SECONDS", 0)
        patch.setattr(database_module.Database, "_attempt", cut)
        folder.home.begin(Life(1, 1))
        folder.home.write({INPUTS: run(1, 1), TURNS: run(1, 1)}, sync=True)
        folder.home.write({INPUTS: run(2, 2), TURNS: run(5, 5, anew=True)}, sync=True)
        folder.home.drop(INPUTS, 2)
        folder.files("own").create("a", b"a")
    assert sql(url, "SELECT part, first FROM cleancut_records ORDER BY 1") == [(0, 2), (1, 5)]
    assert folder.home.extent(INPUTS) == Extent(2, 3, 1)


def test_a_commit_that_was_given_up_is_not_taken_for_the_next_one(in_database, monkeypatch):
    folder, attempt = in_database(), database_module.Database._attempt
    folder.take_over(Life(1, 1))

    def cut(*arguments):
        attempt(*arguments)
        raise psycopg.OperationalError(f"cut, with {PASSWORD}")

    with monkeypatch.context() as patch:
        patch.setattr(database_module.Database, "_attempt", cut)
        with pytest.raises(StoreError, match=r"cut, with \*\*\*"):
            folder.replace("base", b"1")
    with pytest.raises(StoreError):
        folder.home.write({INPUTS: run(1, 1)}, sync=True)


def test_a_replaced_writer_changes_no_file_and_never_comes_back(in_database):
    old, new = in_database(), in_database()
    old.take_over(Life(1, 1))
    new.take_over(Life(1, 1))
    for act in (lambda: old.replace("base", b"old"), lambda: old.take_over(Life(2, 2))):
        with pytest.raises(FencedError):
            act()
    assert (new.get("base"), new.highest()) == (None, Life(1, 1))


@pytest.mark.parametrize(
    ("damage", "named"),
    [
        ("UPDATE cleancut_records SET data = 'x' WHERE first = 2", "another checksum"),
        ("DELETE FROM cleancut_records WHERE first = 2", "record 3; 2 is needed"),
        ("DELETE FROM cleancut_records WHERE first = 3", "are gone"),
    ],
)
def test_damaged_rows_are_named(in_database, url, damage, named):
    home = in_database().home
    home.begin(Life(1, 1))
    for number in (1, 2, 3):
        home.write({TURNS: run(number, number)}, sync=True)
    sql(url, damage)
    with pytest.raises(CorruptLog, match=named):
        records(home, TURNS)


@pytest.mark.parametrize(
    "older",
    [
        "UPDATE cleancut_logs SET commits = commits - 1",
        "UPDATE cleancut_logs SET commits = 0, writer = ''",
        "DELETE FROM cleancut_logs",
    ],
)
def test_a_database_that_came_back_older_takes_no_more(in_database, url, older):
    home = in_database().home
    home.begin(Life(1, 1))
    sql(url, older)
    with pytest.raises(StoreError, match="has come back older"):
        home.write({TURNS: run(1, 1)}, sync=True)
    assert sql(url, "SELECT * FROM cleancut_records") == []


@pytest.mark.parametrize("setting", ["fsync", "synchronous_commit"])
async def test_a_setting_that_loses_commits_is_refused_also_later(in_database, url, setting):
    async def change(to):
        sql(url, f"ALTER SYSTEM SET {setting} = {to}")
        sql(url, "SELECT pg_reload_conf()")
        await until(lambda: sql(url, f"SHOW {setting}") == folder._database.run(f"SHOW {setting}") == [(to,)])

    folder = in_database()
    folder.take_over(Life(1, 1))
    await change("off")
    try:
        with pytest.raises(ConfigError, match=f"{setting}=off"):
            in_database()
        with pytest.raises(StoreError, match=f"{setting}=off"):
            folder.home.write({TURNS: run(1, 1)}, sync=True)
    finally:
        await change("on")


def test_a_standby_is_refused(in_database):
    with databases.postgresql_server("-F") as standby:
        standby.crash()
        (standby.data / "standby.signal").touch()
        standby.start("-F")
        with pytest.raises(StoreError, match="it is a standby"):
            in_database(at=f"postgresql://postgres@127.0.0.1:{standby.port}/postgres")


def test_a_folder_with_a_log_of_its_own_is_refused(url, tmp_path):
    with closing(LocalFolder(tmp_path, "p1")) as folder:
        folder.take_over(Life(1, 1))
    with pytest.raises(ConfigError, match="has a log of its own"):
        DatabaseFolder(url, tmp_path, cluster="shop", participant="p1")


@pytest.mark.parametrize(
    "wrong",
    [
        "mysql://u:{0}@127.0.0.1/db",
        "host=127.0.0.1 password={0}",
        "postgresql://u:a@{0}@127.0.0.1:{1}/db",
        "postgresql://u:{0}/x@127.0.0.1:{1}/db",
        "postgresql://u:{0}%zz@127.0.0.1:{1}/db",
        "postgresql://u:{0}@127.0.0.1:{1}/db?colour=red",
        "postgresql://nobody:{0}@127.0.0.1:{1}/postgres",
        "postgres://127.0.0.1:{1}/missing?user=postgres&password={0}",
    ],
)
async def test_no_message_has_the_password(server, tmp_path, wrong):
    async with Fleet("memory", tmp_path) as fleet:
        with pytest.raises((ConfigError, StoreError)) as raised:
            await fleet.join("a", log=wrong.format(PASSWORD, server.port))
    assert PASSWORD not in "".join(traceback.format_exception(raised.value))


def test_a_program_that_runs_alone_has_no_use_for_it(url, tmp_path):
    with pytest.raises(ConfigError, match="is for a cluster"):
        Participant(folder=tmp_path, log=url)


# --- participants -----------------------------------------------------------------------------------------------------


class Buy(msgspec.Struct):
    order: str


class Till(Agent, kind="till"):
    sales = value(int, default=0)

    def __init__(self, charges, hold=None):
        super().__init__("main")
        self.charges, self.hold = charges, hold

    async def charge(self, order: str) -> int:
        self.charges.append(order)
        return len(self.charges)

    @handler
    async def on_buy(self, ctx: Context, buy: Buy) -> tuple[int, int]:
        receipt = await ctx.step(self.charge, buy.order)
        if self.hold is not None and buy.order == "held":
            await self.hold.wait()
        self.sales += 1
        return self.sales, receipt


async def buy(participant, order):
    return tuple(await participant.call("till/main", Buy(order), token=order))


@pytest.mark.parametrize("since", ["the start", "an epoch", "an own checkpoint"])
async def test_a_host_without_any_disk_of_the_first_goes_on(url, tmp_path, monkeypatch, caplog, since):
    monkeypatch.setattr(archiver, "EFFECTS_RECENT", 2)
    charges, hold = [], asyncio.Event()
    options = {"log": url, "durability": "turn", "own_checkpoints": 2 if since == "an own checkpoint" else False}
    async with Fleet("memory", tmp_path) as fleet:
        first = await fleet.make("a", Till(charges, hold), **options).__aenter__()
        await fleet.coordinator.wait_members("a")
        orders = [f"order-{number}" for number in range(6)]
        replies = [await buy(first, order) for order in orders[:4]]
        if since == "an epoch":
            await fleet.coordinator.epoch()
            await until(lambda: first._driver.log.turns.extent.first > 1, "the turns of the epoch to go")
        replies += [await buy(first, order) for order in orders[4:]]
        await until(lambda: first._driver.checkpoints.taken or since != "an own checkpoint")
        steps = first._driver.log.effects
        before = steps.next
        call = asyncio.ensure_future(buy(first, "held"))
        await until(lambda: "held" in charges and steps.written > before, "the step's end in the log")
        await steps.wait_durable()
        incarnation, disk = first._driver.machine.incarnation, first._driver._folder.path
        await end_abruptly(first)
        with pytest.raises(SnapshotError):
            await call
        assert not disk.exists()

        second = await fleet.join("a", Till(charges), **options)
        assert [await buy(second, order) for order in orders] == replies
        assert (await buy(second, "held"), await buy(second, "new")) == ((7, 7), (8, 8))
        assert charges == [*orders, "held", "new"]
        assert second._driver.machine.incarnation == incarnation
        assert PASSWORD not in caplog.text + repr(second.config)
        assert "of no use" not in caplog.text


async def test_with_epoch_the_next_host_repeats_the_input_and_not_the_steps(url, tmp_path):
    charges = []
    async with Fleet("memory", tmp_path) as fleet:
        first = await fleet.make("a", Till(charges), log=url).__aenter__()
        await fleet.coordinator.wait_members("a")
        epoch = await fleet.coordinator.epoch()
        await first.ingest("till/main", Buy("one"))
        await until(lambda: first.agents[0].sales == 1)
        await end_abruptly(first)
        second = await fleet.join("a", Till(charges), log=url)
        await fleet.coordinator.wait_registered("a")
        await fleet.coordinator.roll_back(epoch)
        await until(lambda: second.agents[0].sales == 1)
        assert charges == ["one"]


async def test_a_start_on_an_older_database_names_it_and_repeats_no_step(url, tmp_path, caplog):
    charges, tables = [], ("cleancut_logs", "cleancut_records", "cleancut_files")
    async with Fleet("memory", tmp_path) as fleet:
        first = await fleet.make("a", Till(charges), log=url, durability="turn").__aenter__()
        await fleet.coordinator.wait_members("a")
        await buy(first, "kept")
        epoch = await fleet.coordinator.epoch()
        sql(url, ";".join(f"CREATE TABLE old_{each} AS TABLE {each}" for each in tables))
        await buy(first, "lost")
        await fleet.coordinator.epoch()
        await end_abruptly(first)
        sql(url, ";".join(f"DELETE FROM {each}; INSERT INTO {each} TABLE old_{each}" for each in tables))
        second = await fleet.join("a", Till(charges), log=url, durability="turn")
        await fleet.coordinator.wait_registered("a")
        await fleet.coordinator.roll_back(epoch)
        assert "#shop/a is an older copy" in caplog.text
        await second.ingest("till/main", Buy("lost"), token="lost")
        await until(lambda: "step charge may have been done before" in caplog.text)
        assert charges == ["kept", "lost"]


async def test_a_participant_waits_out_a_crash_of_the_server(server, url, tmp_path):
    charges = []
    async with Fleet("memory", tmp_path) as fleet:
        host = await fleet.join("a", Till(charges), log=url, durability="turn")
        await fleet.coordinator.wait_members("a")
        assert await buy(host, "before") == (1, 1)
        await asyncio.to_thread(server.crash)
        try:
            call = asyncio.ensure_future(buy(host, "during"))
            await until(lambda: f"127.0.0.1:{server.port}" in host._driver.space.lacking)
            assert (call.done(), charges) == (False, ["before"])
        finally:
            server.start()  # in this thread: the server ends with the thread that has started it
        assert await call == (2, 2)
