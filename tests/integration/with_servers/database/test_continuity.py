"""What a process finds out about its database, after each thing that operators do to real servers."""

import time
from contextlib import ExitStack, closing

import pytest
from click.testing import CliRunner

from coordinator.cli.commands.operations.database_doctor import describe_server
from coordinator.cli.commands.recovery.recover import recover
from coordinator.election import Election
from coordinator.runtime.database.recovery import recover_if_older
from coordinator.runtime.database.rows import LedgerRows, read_ledger
from participant.logs.parts import WriterId
from participant.runtime.persistence.postgres.database import Database
from protocol.errors import ConfigError, FencedError, StoreError
from protocol.postgres import continuity
from protocol.postgres.cluster import TABLES, create_cluster, read_cluster, require_complete_tables
from protocol.postgres.pool import Pool
from protocol.postgres.receipts import Receipts
from protocol.postgres.switchover import END_OF_RECOVERY, RECORD_HEADER, SHUTDOWN_CHECKPOINT, follows_shutdown
from protocol.postgres.witness import Member
from protocol.storage import open_store
from tests.support.servers import backups, databases
from tests.support.servers.backups import sql, thorough, url_of

COPIED = "restored from a dump, or is a copy.*recover --database.*--copy"
ROLL_CALL = "waiting for one to confirm"


class Coordinator:
    def __init__(self, url):
        self.url = url
        self.pool = Pool(url)
        self.cluster = create_cluster(self.pool)
        self.receipts = Receipts(self.cluster.name)
        self.rows = LedgerRows(self.pool, self.cluster, member=Member("one", self.receipts))
        self.election = Election("one.boot")
        self.look()

    def look(self):
        self.election.polled(self.rows.read(None), 0, 0)

    def write(self):
        write = self.election.take(0, above=0)
        assert self.rows.write(write)
        self.election.confirmed(write, 0)


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


@pytest.fixture(scope="module")
def server():
    with databases.postgresql_server() as running:
        yield running


def newcomer(url):
    with closing(Pool(url)) as pool:
        return read_cluster(pool)


def gap_after_a_start(url):
    with closing(Pool(url)) as pool:
        cluster = read_cluster(pool)
        recover_if_older(pool, cluster, open_store(url, cluster.name), at=time.time_ns())
        return read_ledger(pool, cluster.name).state.gaps.open


def recover_lossless(url, *options):
    return CliRunner().invoke(recover, ["--database", url, "--lossless", *options])


def test_maintenance_and_restarts_raise_no_alarm(server):
    name = backups.new_database(server)
    old = Coordinator(url := url_of(name, server))

    def shut_down():
        sql(server, "SELECT pg_switch_wal()")  # as with archive_mode
        server.shut_down()

    upkeep = (
        "VACUUM FULL",
        "VACUUM FREEZE",
        "CLUSTER cleancut.cleancut_mark USING cleancut_mark_one_key",
        "REINDEX SCHEMA cleancut",
    )
    for operation in (*upkeep, server.crash, shut_down):
        if isinstance(operation, str):
            sql(server, operation, name)
        else:
            operation()
            server.crash()
            server.start()
        assert gap_after_a_start(url) is None
        old.write()
    assert gap_after_a_start(url.replace("127.0.0.1", "localhost")) is None
    old.write()


@pytest.mark.thorough(but=["--clean"])
@pytest.mark.parametrize("way", ["--clean", "--data-only", "new database"])
def test_dump_restored_in_place_is_detected_by_all_workers(server, way):
    name = backups.new_database(server)
    old = Coordinator(url := url_of(name, server))
    dumped = backups.dump(url)
    old.write()
    if way == "new database":
        sql(server, f"DROP DATABASE {name} (FORCE)")
        sql(server, f"CREATE DATABASE {name} OWNER team")
    elif way == "--data-only":
        sql(server, f"SET search_path = cleancut; TRUNCATE {', '.join(TABLES)}", name)
    backups.restore(url, dumped, *[way] * way.startswith("-"))
    for attempt in (old.look, old.write):
        with pytest.raises(FencedError, match="recover --database"):
            attempt()
    with pytest.raises(ConfigError, match=COPIED):
        newcomer(url)


def test_copies_are_noticed_and_their_original_continues(server):
    name = backups.new_database(server)
    Coordinator(url := url_of(name, server)).pool.close()
    with pytest.raises(ConfigError, match=COPIED):
        newcomer(url_of(backups.new_database(server, f"TEMPLATE {name}"), server))
    with backups.base_backup(server) as copy:
        copy.start()
        sql(copy, "CHECKPOINT")
        with pytest.raises(StoreError, match=f"may be a copy.*{server.port}"):
            newcomer(url_of(name, copy))
    assert gap_after_a_start(url) is None


@pytest.mark.parametrize(
    "removal",
    ["REVOKE EXECUTE ON FUNCTION pg_control_system FROM public", "ALTER FUNCTION pg_control_recovery RENAME TO gone"],
)
@pytest.mark.parametrize("cluster_exists", [False, True])
def test_without_the_control_functions_a_cluster_runs_and_notices_a_dump(server, removal, cluster_exists):
    name = backups.new_database(server)
    url = url_of(name, server)
    if cluster_exists:
        Coordinator(url).write()
    sql(server, removal, name)
    Coordinator(url).write()
    assert gap_after_a_start(url) is None
    assert "goes unnoticed" in describe_server(Pool(url))["database failover"]
    backups.restore(url, backups.dump(url, "--no-acl"), "--clean")
    with pytest.raises(ConfigError, match=COPIED):
        newcomer(url)


def test_another_neon_branch_opens_a_gap_at_the_known_address_and_is_refused_elsewhere(server):
    name = backups.new_database(server)
    url = url_of(name, server)

    def restart_on(branch):
        sql(server, f"ALTER DATABASE {name} SET neon.timeline_id = '{branch}'")
        server.crash()
        server.start()

    Coordinator(url)  # as in data format 4, its mark names no branch
    restart_on("first")
    assert gap_after_a_start(url) is None
    restart_on("second")
    with pytest.raises(StoreError, match=r"may be a copy.*provider's maintenance.*cleancut recover"):
        newcomer(url.replace("127.0.0.1", "localhost"))
    assert gap_after_a_start(url)


def test_an_operator_can_declare_a_dump_lossless(server):
    dumped = backups.dump(Coordinator(url_of(backups.new_database(server), server)).url)
    url = url_of(backups.new_database(server), server)
    backups.restore(url, dumped)
    assert recover_lossless(url, "--copy").exit_code == 2
    assert recover_lossless(url).exit_code == 0
    assert gap_after_a_start(url) is None


def test_an_asynchronous_standby_is_an_alert_only_if_the_url_names_a_failover_target(server, stack):
    name = backups.new_database(server)
    replica = stack.enter_context(databases.postgresql_server(standby_of=server))
    pool = Coordinator(url_of(name, server)).pool
    backups.await_standby(server, replica)
    assert "asynchronous replica" in describe_server(pool)["database failover"]
    for hosts, alerts in (([server], False), ([server, replica], True)):
        with closing(Database(url_of(name, *hosts), "cleancut/one")) as log:
            assert log.losses(()) == ("", alerts)


def test_nothing_starts_on_a_partly_restored_database(server):
    dumped = backups.dump(Coordinator(url_of(backups.new_database(server), server)).url)
    with closing(Pool(url := url_of(backups.new_database(server), server))) as pool:
        for section in ("pre-data", "data"):
            backups.restore(url, dumped, f"--section={section}")
            with pytest.raises(StoreError, match="let the restore finish"):
                create_cluster(pool)
        backups.restore(url, dumped, "--section=post-data")
        require_complete_tables(pool)


@pytest.mark.parametrize("until", ["", *thorough("noon")])
def test_a_restored_base_backup_is_detected_by_the_roll_call(server, until):
    old = Coordinator(url := url_of(backups.new_database(server), server))
    old.write()
    with backups.base_backup(server) as backup:
        old.write()
        sql(server, "SELECT pg_create_restore_point('noon')")
        old.write()
        backups.put_files_back(server, backup, until=until)
    with pytest.raises(StoreError, match=ROLL_CALL):
        gap_after_a_start(url)
    with pytest.raises(FencedError):
        old.look()
    assert recover_lossless(url).exit_code != 0, "a witness knows better"
    assert gap_after_a_start(url)


@pytest.mark.thorough
def test_restored_older_server_is_detected_behind_a_pooler(server):
    with databases.pgbouncer(server, "public") as url:
        old = Coordinator(url)
        with backups.base_backup(server) as backup:
            old.write()
            backups.put_files_back(server, backup)
        with pytest.raises(FencedError):
            old.look()
        assert gap_after_a_start(url)


@pytest.mark.thorough
def test_a_returning_coordinator_detects_a_file_restore_mistaken_for_a_restart(server):
    old = Coordinator(url := url_of(backups.new_database(server), server))
    with backups.base_backup(server) as backup:
        old.write()
        backups.put_files_back(server, backup)
    sql(server, "CHECKPOINT")
    new = Coordinator(url)
    for _ in range(3):
        new.write()
    for operation in (old.look, new.write):
        with pytest.raises(FencedError):
            operation()
    gap = gap_after_a_start(url)
    with pytest.raises(FencedError):
        old.look()
    assert gap_after_a_start(url) == gap is not None, "one loss is recovered once"


@pytest.mark.parametrize("standby_was", ["synchronous", *thorough("asynchronous", "let go")])
def test_only_a_failover_that_loses_commits_leaves_a_gap(stack, standby_was):
    primary = stack.enter_context(databases.postgresql_server())
    name = backups.new_database(primary)
    standby = stack.enter_context(databases.postgresql_server(standby_of=primary))
    if standby_was != "asynchronous":
        backups.make_synchronous(primary)
    old = Coordinator(url := url_of(name, primary, standby))
    old.write()
    backups.await_standby(primary, standby)
    backups.promote(standby)
    if standby_was == "let go":
        sql(primary, "ALTER SYSTEM RESET synchronous_standby_names")
        sql(primary, "SELECT pg_reload_conf()")
        old.write()
    primary.crash()
    with pytest.raises(StoreError, match=ROLL_CALL):
        gap_after_a_start(url)
    if standby_was != "let go":
        old.write()
        sql(standby, "CHECKPOINT")
    else:
        with pytest.raises(FencedError):
            old.write()
    assert (gap_after_a_start(url) is None) == (standby_was != "let go")


def test_roll_call_detects_lost_commits_after_the_last_heartbeat(stack, monkeypatch):
    primary = stack.enter_context(databases.postgresql_server())
    names = {lost: backups.new_database(primary) for lost in ("nothing", "log commit", "object", "member")}
    standby = stack.enter_context(databases.postgresql_server(standby_of=primary))
    members = {lost: Coordinator(url_of(name, primary, standby)) for lost, name in names.items()}
    logs = {}
    stores = {}
    for lost, member in members.items():
        member.write()
        stack.enter_context(closing(member.receipts)).collect(member.url)
        logs[lost] = stack.enter_context(closing(Database(member.url, "cleancut/one")))
        logs[lost].take_over(WriterId(1, 1))
        stores[lost] = open_store(member.url, member.cluster.name)
        stores[lost].put("probes/collected", b"data")
        member.write()
        member.pool.run("DELETE FROM cleancut_objects WHERE key = 'probes/collected'")  # by another worker
        stores[lost].put("probes/kept", b"data")
        stores[lost].put("probes/deleted", b"data")
        stores[lost].delete("probes/deleted")
    backups.await_standby(primary, standby)
    backups.promote(standby)
    logs["log commit"].commit()
    stores["object"].put("probes/lost", b"data")
    primary.crash()

    members["nothing"].write()
    assert gap_after_a_start(members["nothing"].url) is None
    for lost in ("log commit", "object"):
        with pytest.raises(FencedError):
            members[lost].look()
        assert gap_after_a_start(members[lost].url)
    monkeypatch.setattr(continuity, "ROLL_CALL_NS", 0)
    with pytest.raises(StoreError, match="may have lost commits"):
        Coordinator(members["member"].url)  # it has the member's id, but cannot answer for it
    assert gap_after_a_start(members["member"].url)


@pytest.mark.parametrize("case", ["planned", *thorough("detached", "crashed")])
def test_without_workers_only_a_streamed_shutdown_avoids_the_gap(stack, case):
    primary = stack.enter_context(databases.postgresql_server())
    permitted = backups.new_database(primary)
    denied = backups.new_database(primary)
    sql(primary, "GRANT EXECUTE ON FUNCTION pg_read_binary_file(text, bigint, bigint, boolean) TO team", permitted)
    standby = stack.enter_context(databases.postgresql_server(standby_of=primary))
    for name in (permitted, denied):
        Coordinator(url_of(name, primary, standby)).pool.close()
    backups.await_standby(primary, standby)
    if case == "detached":
        backups.promote(standby)
        primary.shut_down()
    else:
        if case == "planned":
            primary.shut_down()
        primary.crash()
        backups.promote(standby)
    sql(standby, "CHECKPOINT")
    assert (gap_after_a_start(url_of(permitted, primary, standby)) is None) == (case == "planned")
    assert "may have lost" in gap_after_a_start(url_of(denied, primary, standby)).why


@pytest.mark.parametrize("page_ends_after", [8, 16, 64, 120, 128, 136])
def test_a_page_header_does_not_hide_the_shutdown_record(page_ends_after):
    start = 8192 - page_ends_after
    records = RECORD_HEADER.pack(0, *SHUTDOWN_CHECKPOINT) + bytes(96) + RECORD_HEADER.pack(start, *END_OF_RECOVERY)
    wal = records[:page_ends_after] + b"\xff" * 24 + records[page_ends_after:]
    promoted_at = start + (144 if page_ends_after < 120 else 120)
    assert follows_shutdown(wal, start, promoted_at, 8192)
    assert not follows_shutdown(wal[8:], start + 8, promoted_at, 8192)
    assert not follows_shutdown(bytes(len(wal)), start, promoted_at, 8192)
