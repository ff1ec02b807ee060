"""The store in a table, on a real server."""

import gc
import os
import secrets
import threading
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from protocol.errors import ConfigError, ObjectMissing, StoreError
from protocol.limits import MIB, PACK_TARGET_BYTES
from protocol.ports import PutResult
from protocol.postgres import pool
from protocol.postgres.connection import Connection
from protocol.storage import clusters_in, connect, ensure_format, open_store, table
from protocol.storage.conformance import CHECKS
from protocol.storage.urls import folder_of, shown
from tests.support.servers import databases
from tests.support.waiting import block_until


@pytest.fixture
def sql(postgres):
    with postgres.connect(autocommit=True) as connection:
        yield connection.execute


@pytest.fixture
def role(sql):
    name = f"r{secrets.token_hex(4)}"
    sql(f"CREATE ROLE {name} LOGIN; CREATE SCHEMA AUTHORIZATION {name}")
    return name


@pytest.fixture
def url(postgres, role):
    return f"postgresql://{role}:hunter2@127.0.0.1:{postgres.port}/postgres"


@pytest.fixture
def store(url):
    return connect(url, "shop", writable=True)


@pytest.mark.parametrize("promise", CHECKS)
def test_the_table_store_meets_its_contract_with_an_ordinary_role(store, promise, monkeypatch):
    monkeypatch.setattr(table, "_PAGE_KEYS", 2)
    CHECKS[promise](store)


def test_table_store_meets_its_contract_behind_a_pooler(postgres, role):
    with databases.pgbouncer(postgres, role) as pooled:
        for number, check in enumerate(CHECKS.values()):
            check(connect(pooled, f"shop{number}", writable=True))


def test_processes_that_begin_at_once_make_one_store_and_one_wins_each_key(url):
    together = threading.Barrier(6, timeout=60)

    def begin(number):
        together.wait()
        own = open_store(f"{url}?application_name=w{number}", "shop")
        together.wait()
        return ensure_format(own, "shop"), [n for n in range(30) if own.put(f"fences/{n}", b"") is PutResult.CREATED]

    with ThreadPoolExecutor(6) as threads:
        identities, created = zip(*threads.map(begin, range(6)), strict=True)
    assert len(set(identities)) == 1
    assert sorted(n for numbers in created for n in numbers) == list(range(30))
    assert clusters_in(url) == ["shop"]


def test_a_range_of_a_whole_pack_costs_the_server_a_few_pages(store, url):
    data = os.urandom(16) * (PACK_TARGET_BYTES // 16)
    store.put("packs/a", data)
    assert store.get_range("packs/a", 60 * MIB + 1, 100) == data[1:101]
    assert store.get("packs/a", size_max=len(data)) == data
    values = {"cluster": "shop", "key": "packs/a", "least": 0, "most": len(data), "offset": 60 * MIB, "length": 100}
    with psycopg.connect(url) as own:
        for _ in range(2):  # the first one reads the catalog
            plan = own.execute(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {table._READ}", values).fetchone()[0][0][
                "Plan"
            ]
    assert plan["Shared Hit Blocks"] + plan["Shared Read Blocks"] < 20


def test_an_object_that_no_dump_could_hold_is_refused(store):
    with pytest.raises(StoreError, match="specify a bucket"):
        store.put("a", bytes(512 * MIB))


def test_lost_response_is_resolved_or_reported_as_indefinite(store, monkeypatch):
    execute = Connection.execute
    losing = {table._PUT, table._REPLACE, table._DELETE}

    def lose(connection, statement, values):
        rows = execute(connection, statement, values)
        if statement in losing:
            losing.remove(statement)
            raise psycopg.OperationalError("server closed the connection unexpectedly")
        return rows

    monkeypatch.setattr(Connection, "execute", lose)
    assert store.put("a", b"1") is PutResult.ALREADY_THERE
    for change in (lambda: store.replace("a", b"2"), lambda: store.delete("a")):
        with pytest.raises(StoreError) as failure:
            change()
        assert not failure.value.definite


def test_a_connection_that_was_closed_while_idle_is_not_a_failure(store, sql, role):
    for call in (lambda: store.put("a", b"1"), lambda: store.replace("a", b""), lambda: store.size("a")):
        sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = %s", [role])
        call()


def test_a_process_takes_two_connections_and_reads_while_its_writes_wait(url, sql, role, monkeypatch):
    def wait_for(count, condition="true"):
        while sql(f"SELECT FROM pg_stat_activity WHERE usename = '{role}' AND {condition}").rowcount != count:
            sql("SELECT pg_sleep(0.01), pg_stat_clear_snapshot()")

    sql(f"ALTER ROLE {role} CONNECTION LIMIT 2")
    stores = [open_store(url, f"shop{n}") for n in range(8)]
    with ThreadPoolExecutor(16) as threads:
        sql(f"BEGIN; LOCK {role}.cleancut_objects IN SHARE MODE")
        puts = threads.map(lambda each: each.put("a", b""), stores)
        wait_for(1, "wait_event_type = 'Lock'")
        assert all(threads.map(lambda each: each.size("format.json"), stores))
        sql("COMMIT")
        assert set(puts) == {PutResult.CREATED}
    monkeypatch.setattr(pool, "SPARE_CONNECTION_SECONDS", 0)
    stores[0].size("a")
    wait_for(1)
    stores.clear()
    gc.collect()
    wait_for(0)


def test_a_table_that_cannot_be_read_does_not_look_like_a_missing_object(store, sql, role):
    sql(f"ALTER TABLE {role}.cleancut_objects OWNER TO postgres")
    with pytest.raises(StoreError, match=r"GRANT SELECT.* ON cleancut_objects") as failure:
        store.size("a")
    assert not isinstance(failure.value, ObjectMissing)
    assert "hunter2" not in f"{failure.value} {store.url}"


def test_an_unsupported_setup_is_refused_before_a_table_is_created(url, sql, role):
    with pytest.raises(ConfigError, match="synchronous_commit=on"):
        open_store(f"{url}?options=-csynchronous_commit%3Doff", "shop")
    with pytest.raises(ConfigError, match="has no table"):
        open_store(url, "shop", writable=False)
    assert clusters_in(url) == []
    open_store(url, "shop")
    sql(f"CREATE SCHEMA {role}_new AUTHORIZATION {role}")
    with pytest.raises(ConfigError, match=f"schema={role} to use it"):
        open_store(f"{url}?options=-csearch_path%3D{role}_new,{role}", "shop")


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("postgres://ann:hunter2@db:5432/team?schema=a", "postgres://ann@db:5432/team?schema=a"),
        ("postgresql+psycopg://ann:hun@t/er?2@db/team", "postgresql+psycopg://ann@db/team"),
        ("postgresql://ann:hun@ter/2@db", "postgresql://ann@db"),
        ("jdbc:postgresql://db:1/team?password=h@2&user=a@b&sslpassword=x", "jdbc:postgresql://db:1/team?user=a@b"),
        ("postgresql://[::1]:1,b:2/team?user=a@b", "postgresql://[::1]:1,b:2/team?user=a@b"),
        (r"host=db password = 'hun\' ter=2' dbname=team", "host=db dbname=team"),
    ],
)
def test_a_url_is_shown_without_its_password(given, expected):
    assert shown(given) == expected
    assert folder_of(given) is None


def test_a_folder_may_have_a_name_like_a_keyword():
    assert [folder_of(name) for name in ("env=prod", "host=a/store")] == ["env=prod", "host=a/store"]


def test_waiting_reads_of_the_history_do_not_queue_ahead_of_other_reads(store, monkeypatch):
    store.put("history/turns/a", b"turns")
    store.put("packs/a", b"state")
    run = store._pool.run
    at_the_pool = []
    released = threading.Event()

    def held(statement, **values):
        if values["key"].startswith("history/"):
            at_the_pool.append(None)
            released.wait(60)
        return run(statement, **values)

    monkeypatch.setattr(store._pool, "run", held)
    with ThreadPoolExecutor(10) as threads:
        reads = [threads.submit(store.get, "history/turns/a", size_max=100) for _ in range(10)]
        block_until(lambda: len(at_the_pool) >= 2 and all(read.running() for read in reads))
        assert store.get("packs/a", size_max=100) == b"state"
        ahead = len(at_the_pool)
        released.set()
    assert ahead == 2
    assert {read.result() for read in reads} == {b"turns"}
