"""What `LogBackend` promises, in a folder and in PostgreSQL; and participants whose hosts and database fail."""

import asyncio
import itertools
import subprocess
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing

import psycopg
import pytest

from cleancut import Participant
from participant.logs.parts import Extent, PartName, WriterId
from participant.logs.recovery import LogIdentity
from participant.logs.segment import CorruptLog
from participant.runtime.persistence.disk.folder import LocalFolder
from participant.runtime.persistence.disk.log_files import LogFiles
from participant.runtime.persistence.postgres import database as database_module
from participant.runtime.persistence.postgres import log_rows
from participant.runtime.persistence.postgres.database import Database
from participant.runtime.persistence.postgres.folder import DatabaseFolder
from protocol.errors import ConfigError, FencedError, SnapshotError, StoreError
from simulations.processes.demo.cluster import LocalCluster
from tests.integration.fleet import Fleet, end_abruptly
from tests.integration.with_servers.database.log_rig import PASSWORD, Buy, Till, buy, records, run, sql
from tests.support.servers import databases
from tests.support.waiting import until

INPUTS, TURNS, EFFECTS = PartName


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


# --- both homes -------------------------------------------------------------------------------------------------------


def test_the_next_process_finds_each_part_with_its_own_numbers(process):
    _, home = process(WriterId(1, 1))
    assert [home.extent(part) for part in PartName] == [Extent()] * 3
    home.write({INPUTS: run(1, 1, 2), TURNS: run(1, 7)}, sync=False)
    for number in range(3, 11):
        home.write({INPUTS: run(number, number)}, sync=True)
    home.write({}, sync=True)
    for log in (home, process()[1], process(WriterId(1, 2))[1]):
        assert [log.extent(part) for part in PartName] == [Extent(1, 11, 10), Extent(1, 2, 1), Extent()]
        assert [records(log, part) for part in PartName] == [list(range(1, 11)), [7], []]
        assert records(log, INPUTS, 1) == list(range(2, 11))
        assert records(log, INPUTS, 10) == []
        with pytest.raises(CorruptLog, match="end with record 10"):
            records(log, INPUTS, 11)
    assert process(name="p2")[1].extent(INPUTS) == Extent()


@pytest.mark.thorough(but=["folder-newer0", "postgres-newer0", "postgres-newer2"])
@pytest.mark.parametrize("newer", [WriterId(1, 2), WriterId(1, 3), WriterId(2, 1)])
def test_a_replaced_writer_gets_nothing_acknowledged_and_drops_nothing(process, newer):
    folder, old = process(WriterId(1, 2))
    next_folder, new = process()
    old.write({EFFECTS: run(1, "after the next one has looked")}, sync=True)
    new.begin(newer)
    new.write({EFFECTS: run(2, "new")}, sync=True)
    for act in (lambda: old.write({EFFECTS: run(2, "old")}, sync=True), lambda: old.drop(EFFECTS, 9), folder.check):
        with pytest.raises(FencedError):
            act()
    with pytest.raises(FencedError):
        process(WriterId(1, 1))
    new.begin(WriterId(1, 1))
    assert next_folder.highest() == newer
    assert records(process()[1], EFFECTS) == ["after the next one has looked", "new"]


@pytest.mark.parametrize("first", [1, 3, 9])
def test_a_part_restarts_at_any_number(process, first):
    _, home = process(WriterId(1, 1))
    home.write({INPUTS: run(1, 1, 2), TURNS: run(1, 7)}, sync=True)
    home.write({INPUTS: run(first, 5, 6, anew=True), TURNS: run(2, 8)}, sync=True)
    for log in (home, process()[1]):
        assert log.extent(INPUTS) == Extent(first, first + 2, 2)
        assert records(log, INPUTS, first - 1) == [5, 6]
        assert records(log, TURNS) == [7, 8]


def test_dropped_records_are_deleted_and_numbering_continues(process):
    _, home = process(WriterId(1, 1))
    for number in range(1, 11):
        home.write({INPUTS: run(number, number), TURNS: run(number, number)}, sync=True)
    home.drop(INPUTS, 8)
    for log in (home, process()[1]):
        assert log.extent(INPUTS) == Extent(8, 11, 3)
        assert records(log, INPUTS, 7) == [8, 9, 10]
        assert records(log, TURNS) == list(range(1, 11))
        with pytest.raises(CorruptLog, match="record 8, so record 7 is missing"):
            records(log, INPUTS, 6)
    home.drop(INPUTS, 99)
    assert process()[1].extent(INPUTS) == Extent(10, 11, 1)


@pytest.mark.parametrize("life", [None, WriterId(1, 1)])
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
    assert folder.get("base") == b"2"
    assert folder.get("gone") is None
    assert folder.has("own") is True
    assert folder.has("ow") is False
    assert folder.files("own").names() == ["a", "c"]
    assert folder.files("own").read("a") == b"a"


# --- PostgreSQL -------------------------------------------------------------------------------------------------------


def test_concurrent_processes_can_create_the_tables(log_url):
    with ThreadPoolExecutor(6) as pool:
        list(pool.map(lambda name: DatabaseFolder(log_url, None, cluster="shop", participant=name).close(), "abcdef"))
    assert sql(log_url, "SELECT count(*) FROM cleancut_logs") == [(6,)]


@pytest.mark.parametrize("offset", range(4))
@pytest.mark.parametrize("arrived", [False, True])
def test_each_statement_may_lose_its_answer_and_its_session(in_database, log_url, monkeypatch, arrived, offset):
    attempt = database_module.Database._attempt
    turn = itertools.count(offset)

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
        folder.home.begin(WriterId(1, 1))
        folder.home.write({INPUTS: run(1, 1), TURNS: run(1, 1)}, sync=True)
        folder.home.write({INPUTS: run(2, 2), TURNS: run(5, 5, anew=True)}, sync=True)
        folder.home.drop(INPUTS, 2)
        folder.files("own").create("a", b"a")
    assert sql(log_url, "SELECT part, first FROM cleancut_records ORDER BY 1") == [(0, 2), (1, 5)]
    assert folder.home.extent(INPUTS) == Extent(2, 3, 1)


def test_a_commit_that_was_given_up_is_not_mistaken_for_the_next_one(in_database, monkeypatch):
    folder = in_database()
    attempt = database_module.Database._attempt
    folder.take_over(WriterId(1, 1))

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
    old = in_database()
    new = in_database()
    old.take_over(WriterId(1, 1))
    new.take_over(WriterId(1, 1))
    for act in (lambda: old.replace("base", b"old"), lambda: old.take_over(WriterId(2, 2))):
        with pytest.raises(FencedError):
            act()
    assert new.get("base") is None
    assert new.highest() == WriterId(1, 1)


@pytest.mark.parametrize(
    ("damage", "named"),
    [
        ("UPDATE cleancut_records SET data = 'x' WHERE first = 2", "checksum mismatch"),
        ("DELETE FROM cleancut_records WHERE first = 2", "record 3, so record 2 is missing"),
        ("DELETE FROM cleancut_records WHERE first = 3", "are missing"),
    ],
)
def test_damaged_rows_are_reported(in_database, log_url, damage, named):
    home = in_database().home
    home.begin(WriterId(1, 1))
    for number in (1, 2, 3):
        home.write({TURNS: run(number, number)}, sync=True)
    sql(log_url, damage)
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
def test_database_restored_to_an_older_state_accepts_no_writes(in_database, log_url, older):
    home = in_database().home
    home.begin(WriterId(1, 1))
    sql(log_url, older)
    with pytest.raises(StoreError, match="has lost recent data"):
        home.write({TURNS: run(1, 1)}, sync=True)
    assert sql(log_url, "SELECT * FROM cleancut_records") == []


@pytest.mark.parametrize("setting", ["fsync", "synchronous_commit"])
async def test_a_setting_that_loses_commits_is_refused_also_later(in_database, log_url, setting):
    async def change(to):
        sql(log_url, f"ALTER SYSTEM SET {setting} = {to}")
        sql(log_url, "SELECT pg_reload_conf()")
        await until(lambda: sql(log_url, f"SHOW {setting}") == folder.database.run(f"SHOW {setting}") == [(to,)])

    folder = in_database()
    folder.take_over(WriterId(1, 1))
    await change("off")
    try:
        with pytest.raises(ConfigError, match=f"{setting}=off"):
            in_database()
        with pytest.raises(StoreError, match=f"{setting}=off"):
            folder.home.write({TURNS: run(1, 1)}, sync=True)
    finally:
        await change("on")


def test_another_isolation_level_is_refused(in_database, log_url):
    with pytest.raises(ConfigError, match="default_transaction_isolation"):
        in_database(at=f"{log_url}%20-cdefault_transaction_isolation%3Dserializable")


def test_a_folder_with_a_log_of_its_own_is_refused(log_url, tmp_path):
    with closing(LocalFolder(tmp_path, "p1")) as folder:
        folder.take_over(WriterId(1, 1))
    with pytest.raises(ConfigError, match="has a log of its own"):
        DatabaseFolder(log_url, tmp_path, cluster="shop", participant="p1")


@pytest.mark.parametrize(
    "wrong",
    [
        "mysql://u:{0}@127.0.0.1/db",
        "host=127.0.0.1 port={1} user=nobody password={0}",
        "host=127.0.0.1 port={1} password=a {0}",
        "postgresql://u:a/b?{0}=c@127.0.0.1:{1}/db",
        "postgresql://u:a@{0}@127.0.0.1:{1}/db",
        "postgresql://u:{0}/x@127.0.0.1:{1}/db",
        "postgresql://u:{0}%zz@127.0.0.1:{1}/db",
        "postgresql://u:{0}@127.0.0.1:{1}/db?colour=red",
        "postgresql://nobody:{0}@127.0.0.1:{1}/postgres",
        "postgres://127.0.0.1:{1}/missing?user=postgres&password={0}",
    ],
)
async def test_no_message_has_the_password(postgres, tmp_path, wrong):
    async with Fleet("memory", tmp_path) as fleet:
        with pytest.raises((ConfigError, StoreError)) as raised:
            await fleet.join("a", log=wrong.format(PASSWORD, postgres.port))
    assert PASSWORD not in "".join(traceback.format_exception(raised.value))


def test_folder_mode_refuses_a_log_url(log_url, tmp_path):
    with pytest.raises(ConfigError, match="is for a cluster"):
        Participant(folder=tmp_path, log=log_url)


# --- participants -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("since", ["the start", "an epoch"])
async def test_a_host_without_any_disk_of_the_first_continues(log_url, tmp_path, caplog, since):
    charges = []
    hold = asyncio.Event()
    options = {"log": log_url, "durability": "turn"}
    async with Fleet("memory", tmp_path) as fleet:
        first = await fleet.make("a", Till(charges, hold), **options).__aenter__()
        await fleet.coordinator.wait_members("a")
        orders = [f"order-{number}" for number in range(6)]
        replies = [await buy(first, order) for order in orders[:4]]
        if since == "an epoch":
            await fleet.coordinator.epoch()
            await until(lambda: first._driver.log.turns.extent.first > 1, "the turns of the epoch to go")
        replies += [await buy(first, order) for order in orders[4:]]
        call = asyncio.ensure_future(buy(first, "held"))
        done = "SELECT count(*) FROM cleancut_steps WHERE state = 'done'"
        await until(lambda: sql(log_url, done) == [(7,)], "the step's end in the database")
        incarnation = first._driver.machine.incarnation
        disk = first._driver._folder.path
        await end_abruptly(first)
        with pytest.raises(SnapshotError):
            await call
        assert not disk.exists()

        second = await fleet.join("a", Till(charges), **options)
        assert [await buy(second, order) for order in orders] == replies
        assert await buy(second, "held") == (7, 7)
        assert await buy(second, "new") == (8, 8)
        assert charges == [*orders, "held", "new"]
        assert second._driver.machine.incarnation == incarnation
        assert PASSWORD not in caplog.text + repr(second.config)
        assert "turn log is unusable" not in caplog.text


async def test_with_epoch_durability_the_next_host_replays_input_but_not_steps(log_url, tmp_path):
    charges = []
    async with Fleet("memory", tmp_path) as fleet:
        first = await fleet.make("a", Till(charges), log=log_url).__aenter__()
        await fleet.coordinator.wait_members("a")
        epoch = await fleet.coordinator.epoch()
        await first.ingest("till/main", Buy("one"))
        await until(lambda: first.agents[0].sales == 1)
        await end_abruptly(first)
        second = await fleet.join("a", Till(charges), log=log_url)
        await fleet.coordinator.wait_registered("a")
        await fleet.coordinator.roll_back(epoch)
        await until(lambda: second.agents[0].sales == 1)
        assert charges == ["one"]


async def test_a_start_on_an_older_database_names_it_and_repeats_no_step(log_url, tmp_path, caplog):
    charges = []
    tables = [f"cleancut_{log}" for log in ("logs", "records", "files", "ledgers", "steps")]
    async with Fleet("memory", tmp_path) as fleet:
        first = await fleet.make("a", Till(charges), log=log_url, durability="turn").__aenter__()
        await fleet.coordinator.wait_members("a")
        await buy(first, "kept")
        epoch = await fleet.coordinator.epoch()
        sql(log_url, ";".join(f"CREATE TABLE old_{table} AS TABLE {table}" for table in tables))
        await buy(first, "lost")
        await fleet.coordinator.epoch()
        await end_abruptly(first)
        sql(log_url, ";".join(f"DELETE FROM {table}; INSERT INTO {table} TABLE old_{table}" for table in tables))
        second = await fleet.join("a", Till(charges), log=log_url, durability="turn")
        await fleet.coordinator.wait_registered("a")
        await fleet.coordinator.roll_back(epoch)
        assert "#shop/a is an older copy" in caplog.text
        await second.ingest("till/main", Buy("lost"), token="lost")
        await until(lambda: "`charge` may have been done before" in caplog.text)
        assert charges == ["kept", "lost"]


def alerts_of(participant):
    return {row.kind: row.detail for row in participant._driver.alerts.collect().listed}


async def test_participants_wait_out_a_crash_of_the_server_also_at_their_start(postgres, log_url, tmp_path, caplog):
    charges = []
    async with Fleet("memory", tmp_path) as fleet:
        host = await fleet.join("a", Till(charges), log=log_url, durability="turn")
        await fleet.coordinator.wait_members("a")
        assert await buy(host, "before") == (1, 1)
        await asyncio.to_thread(postgres.crash)
        try:
            call = asyncio.ensure_future(buy(host, "during"))
            start = asyncio.ensure_future(fleet.join("b", log=log_url, durability="turn"))
            await until(lambda: f"127.0.0.1:{postgres.port}" in alerts_of(host).get("database-away", ""))
            await until(lambda: "the database is unavailable, and startup is waiting" in caplog.text)
            assert not call.done()
            assert not start.done()
            assert charges == ["before"]
        finally:
            postgres.start()  # in this thread: the server ends with the thread that has started it
        assert await call == (2, 2)
        await start
        await fleet.coordinator.wait_members("a", "b")


@pytest.mark.thorough
async def test_a_failover_to_a_synchronous_standby_loses_nothing(
    postgres, log_url, in_database, tmp_path, monkeypatch, caplog
):
    def commits_wait_for(standbys):
        sql(log_url, f"ALTER SYSTEM SET synchronous_standby_names = '{standbys}'")
        sql(log_url, "SELECT pg_reload_conf()")

    def standby_is(state):
        return until(lambda: sql(log_url, "SELECT sync_state FROM pg_stat_replication") == [(state,)])

    charges = []
    primary = f"127.0.0.1:{postgres.port}"
    with databases.postgresql_server(standby_of=postgres) as standby, ExitStack() as afterwards:
        other = log_url.replace(primary, f"127.0.0.1:{standby.port}")
        both = log_url.replace(primary, f"127.0.0.1:{standby.port},{primary}")
        with closing(Database(other, "shop", reads_only=True)) as reader:
            assert reader.run("SELECT pg_is_in_recovery()") == [(True,)]
        with pytest.raises(StoreError, match="it is a standby") as refused:
            in_database(at=other)
        assert refused.value.errno_name is None, "a start does not wait for it"
        await standby_is("async")
        in_database(at=both)
        assert "set synchronous_standby_names" in caplog.text
        monkeypatch.setattr("participant.runtime.execution.steps.gaps.POLL_SECONDS", 0.1)
        async with Fleet("memory", tmp_path) as fleet:
            first = await fleet.make("a", Till(charges), log=both, durability="turn").__aenter__()
            await fleet.coordinator.wait_members("a")
            await until(lambda: "async-standby" in alerts_of(first))
            afterwards.callback(commits_wait_for, "")
            commits_wait_for("*")
            await standby_is("sync")
            await until(lambda: "async-standby" not in alerts_of(first))
            caplog.clear()
            in_database(at=both)
            assert await buy(first, "before") == (1, 1)
            assert "set synchronous_standby_names" not in caplog.text

            monkeypatch.setattr(database_module, "SILENT_SECONDS", 0.1)
            standby.crash()
            call = asyncio.ensure_future(buy(first, "during"))
            await until(lambda: "synchronous standby" in alerts_of(first).get("database-away", ""))
            await asyncio.to_thread(postgres.crash)  # with a commit that the standby never gets
            afterwards.callback(postgres.start)
            standby.start()
            assert not call.done()
            assert charges == ["before"]
            sql(other, "SELECT pg_promote()")
            assert await call == (2, 2)

            await end_abruptly(first)
            second = await fleet.join("a", Till(charges), log=both, durability="turn")
            assert [await buy(second, order) for order in ("before", "during", "after")] == [(1, 1), (2, 2), (3, 3)]
            assert "older" not in caplog.text


async def test_participants_share_two_connections_of_pgbouncer(postgres, log_url, tmp_path):
    charges = []
    orders = [f"order-{number}" for number in range(10)]
    with databases.pgbouncer(postgres, log_url.rpartition("%3D")[2]) as url:
        async with Fleet("memory", tmp_path) as fleet:
            first = await fleet.make("a", Till(charges), log=url, durability="turn").__aenter__()
            doors = [await fleet.join(name, log=url, durability="turn") for name in "bc"]
            await fleet.coordinator.wait_members("a", "b", "c")
            replies = await asyncio.gather(*(buy(first, order) for order in orders))
            await asyncio.gather(*(door.ingest("till/main", Buy(door.id)) for door in doors))
            await fleet.coordinator.epoch()
            await end_abruptly(first)
            second = await fleet.join("a", Till(charges), log=url, durability="turn")
            assert [await buy(second, order) for order in orders] == replies
            await until(lambda: second.agents[0].sales == 12)
    assert sorted(charges) == ["b", "c", *orders]


@pytest.mark.thorough
async def test_commands_name_the_database(postgres, log_url, tmp_path):
    def cleancut(*words):
        command = [sys.executable, "-m", "coordinator.cli", *map(str, words), "--dir", cluster.folder]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert PASSWORD not in done.stdout + done.stderr
        return done.stdout + done.stderr

    async def is_told():
        return "it does not answer" in str(await cluster.call("GET", "/v1/status"))

    cluster = LocalCluster(tmp_path / "shop", "shop", 1)
    await asyncio.to_thread(cluster.prepare, {"durability": "turn"})
    async with AsyncExitStack() as stack:
        stack.push_async_callback(cluster.stop)
        await cluster.start_coordinators()
        host = await stack.enter_async_context(Participant(Till([]), id="a", folder=cluster.folder, log=log_url))
        await host.wait_member()
        said = await asyncio.to_thread(cleancut, "backup", tmp_path / "backup")
        assert "without the logs and steps of a: they are in PostgreSQL" in said
        said = await asyncio.to_thread(cleancut, "questions", "list", "--local", cluster.folder / "local")
        assert f"its log is in postgresql://127.0.0.1:{postgres.port}/postgres#shop/a" in said

        with psycopg.connect(log_url) as blocker, pytest.MonkeyPatch.context() as patch:
            patch.setattr(database_module, "SILENT_SECONDS", 0.1)
            blocker.execute("LOCK cleancut_logs")
            call = asyncio.ensure_future(buy(host, "waits"))
            await until(is_told)
            said = await asyncio.to_thread(cleancut, "doctor")
        assert await call == (1, 1)
    assert f"postgresql://127.0.0.1:{postgres.port}" in said
    assert "restart PostgreSQL" in said
    assert "failing disk" not in said
