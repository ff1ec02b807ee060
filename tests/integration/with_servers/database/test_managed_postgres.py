"""What a provider's PostgreSQL brings: one URL for everything, a pooler, and passwords that are rotated."""

import asyncio
import os
import secrets
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import msgspec
import psycopg
import pytest

from cleancut import ConfigError, Participant, WorkflowContext, transaction, workflow
from cleancut.sinks import FencingToken, SinkOutput, SqlSink
from cleancut.streams import PostgresInbox
from participant.runtime.lifecycle import refused_login
from protocol.errors import StoreError
from protocol.postgres.connector import Connector
from tests.support.prerequisites import program
from tests.support.servers import databases
from tests.support.waiting import block_until, until

INSERT = "INSERT INTO lines VALUES (%s)"
LINES = 8
"""psycopg prepares a statement at its sixth use."""


@pytest.fixture(scope="module")
def server():
    with databases.postgresql_server() as running:
        rules = "host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n"
        (running.data / "pg_hba.conf").write_text(rules)
        sql(running, "SELECT pg_reload_conf()")
        yield running


def sql(server, statement):
    with server.connect() as connection:
        connection.autocommit = True
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else []


@pytest.fixture
def name(server):
    """Of a new role with the password week1, and of its schema, which has the table `lines`."""
    name = f"shop_{secrets.token_hex(4)}"
    sql(server, f"CREATE ROLE {name} LOGIN PASSWORD 'week1'; CREATE SCHEMA AUTHORIZATION {name}")
    sql(server, f"CREATE TABLE {name}.lines (number integer)")
    return name


@pytest.fixture(params=["pooler", "declared pooler", "other notation"])
def url(request, server, name):
    if request.param == "other notation":
        yield f"postgresql+asyncpg://postgres@127.0.0.1:{server.port}/postgres?schema={name}&connection_limit=1\n"
        return
    with databases.pgbouncer(server, name) as pooled:
        yield pooled if request.param == "pooler" else f"{pooled}?pgbouncer=true&schema={name}"


def count_lines(server, name):
    return sql(server, f"SELECT count(*) FROM {name}.lines")[0][0]


async def test_transactions_take_the_url_of_the_fleet(server, name, url):
    @transaction(url)
    def book(connection):
        connection.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        for number in range(LINES):
            connection.execute(INSERT, (number,))

    @transaction(url)
    async def book_async(connection):
        await connection.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        for number in range(LINES):
            await connection.execute(INSERT, (number,))

    for _ in range(3):
        book()
        await book_async()
    assert count_lines(server, name) == 6 * LINES


async def write_through_three_connections(connect, **settings):
    for number in range(3):
        sink = SqlSink("lines", connect, INSERT, row=lambda value: (value,), **settings)
        output = SinkOutput(f"{number:032x}", "shop/a", msgspec.msgpack.encode(number))
        await sink.deliver(FencingToken("a", 1, 1), [output])
        await sink.close()


async def test_a_sink_takes_the_url_of_the_fleet(server, name, url):
    await write_through_three_connections(url)
    assert count_lines(server, name) == 3


async def test_a_sink_with_its_own_psycopg_connection_works_through_a_pooler(server, name):
    with databases.pgbouncer(server, name) as pooled:
        await write_through_three_connections(lambda: psycopg.connect(pooled), paramstyle="format")
    assert count_lines(server, name) == 3


def test_an_inbox_takes_the_url_of_the_fleet(server, name, url):
    PostgresInbox("orders", url).create_table()
    assert sql(server, f"SELECT count(*) FROM {name}.cleancut_inbox") == [(0,)]


def test_a_transaction_does_not_write_to_another_schema_than_its_url_names(server, name):
    with databases.pgbouncer(server, name) as pooled:
        book = transaction(f"{pooled}?pgbouncer=true&schema=staging")(lambda db: db.execute(INSERT, (1,)))
        with pytest.raises(ConfigError, match="SET search_path"):
            book()
    assert count_lines(server, name) == 0


def test_a_transaction_has_keepalives_unless_the_user_has_other_settings(server, monkeypatch):
    monkeypatch.setenv("PGAPPNAME", "billing")
    url = f"postgresql://postgres@127.0.0.1:{server.port}/postgres?keepalives_count=9"
    settings = transaction(url)(lambda db: db.info.get_parameters())()
    assert settings["keepalives_idle"] == "5"
    assert settings["keepalives_count"] == "9"
    assert settings["application_name"] == "billing"


@pytest.mark.parametrize("url", ["sqlite:///hunter2.db", "postgresql://ann:hunter2@x@127.0.0.1/shop"])
def test_a_sink_refuses_a_wrong_url_without_showing_it(url):
    with pytest.raises(ConfigError, match="must have the form") as refusal:
        SqlSink("lines", url, INSERT, row=tuple)
    assert "hunter2" not in str(refusal.value)


# --- rotated passwords ------------------------------------------------------------------------------------------------


@workflow
async def echo(ctx: WorkflowContext, number: int) -> int:
    return number


def disconnect(server, name):
    sql(server, f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{name}'")


@pytest.mark.thorough(but=["a transaction"])
@pytest.mark.parametrize("first_refused", ["the log", "a transaction"])
async def test_a_worker_whose_login_stays_refused_ends(server, name, monkeypatch, first_refused):
    monkeypatch.setattr(refused_login, "REFUSED_SECONDS", 0.5)
    url = f"postgresql://{name}:week1@127.0.0.1:{server.port}/postgres"
    worker = Participant(hosts=[echo], database=url)
    running = asyncio.create_task(worker.run())
    await until(worker._lifetime.member.is_set)

    sql(server, f"ALTER ROLE {name} PASSWORD 'week2'")
    if first_refused == "the log":
        disconnect(server, name)
    else:
        with pytest.raises(psycopg.OperationalError):
            transaction(url)(lambda _: None)()
    with pytest.raises(StoreError, match=r"password authentication failed.*passfile") as failure:
        await running
    assert "week1" not in str(failure.value)


@pytest.mark.thorough
async def test_a_worker_continues_with_a_password_that_reaches_its_passfile_late(server, name, tmp_path, caplog):
    passfile = tmp_path / "pgpass"
    passfile.touch(0o600)
    passfile.write_text("*:*:*:*:week1\n")
    url = f"postgresql://{name}@127.0.0.1:{server.port}/postgres?passfile={passfile}"
    async with Participant(hosts=[echo], database=url) as worker:
        await worker.wait_member()
        sql(server, f"ALTER ROLE {name} PASSWORD 'week2'")
        disconnect(server, name)
        await until(lambda: "authentication failed" in caplog.text)
        passfile.write_text("*:*:*:*:week2\n")
        run = await worker.client.start(echo, "after", 7)
        assert await run.result(30) == 7


@pytest.mark.parametrize(
    ("change", "is_refusal"),
    [
        ("PASSWORD 'week2'", True),
        ("VALID UNTIL '2001-01-01'", True),
        ("NOLOGIN", True),
        ("CONNECTION LIMIT 0", False),
        ("LOGIN", False),
    ],
)
def test_wrong_credentials_count_as_a_refused_login_and_a_limit_does_not(server, name, change, is_refusal):
    connector = Connector(f"postgresql://{name}:week1@127.0.0.1:{server.port}/postgres", "database")
    sql(server, f"ALTER ROLE {name} {change}")
    assert bool(connector.try_login()) == is_refusal


def test_a_missing_database_counts_as_a_refused_login_and_a_closed_one_does_not(server, name):
    connector = Connector(f"postgresql://{name}:week1@127.0.0.1:{server.port}/{name}", "database")
    assert "does not exist" in connector.try_login()
    sql(server, f"CREATE DATABASE {name} ALLOW_CONNECTIONS false")
    assert not connector.try_login()


@pytest.mark.parametrize(
    ("reason", "is_refusal"),
    [
        ("The password that was provided for the role shop is wrong.", True),
        (
            "This RDS proxy has no credentials for the role shop. Check the credentials for this role and try again.",
            True,
        ),
        ("The IAM authentication failed for the role shop. Check the IAM token for this role and try again.", True),
        ("Tenant or user not found", True),
        ('no pg_hba.conf entry for host "10.0.0.7", user "timeout", database "too many", no encryption', True),
        ('server login has been failing, cached error: password authentication failed for user "shop"', True),
        ("the database system is starting up", False),
        ("the database system is not yet accepting connections", False),
        ("the database system is in recovery mode", False),
        ("the database system is shutting down", False),
        ("terminating connection due to administrator command", False),
        ("sorry, too many clients already", False),
        ("remaining connection slots are reserved for non-replication superuser connections", False),
        ("no more connections allowed (max_client_conn)", False),
        ("server login has been failing, try again later (server_login_retry)", False),
        ("client_login_timeout (server down)", False),
        ("pgbouncer cannot connect to server", False),
        ("Max client connections reached", False),
        ("Couldn't connect to compute node", False),
        ("Timed-out waiting to acquire database connection", False),
        ("Rate of connection to proxy exceeded 100", False),
    ],
)
def test_any_error_of_a_proxy_is_a_refusal_unless_it_passes_by_itself(reason, is_refusal):
    fields = f"SFATAL\0M{reason}\0\0".encode()

    def refuse():
        with listener.accept()[0] as connection:
            connection.recv(65_536)
            connection.sendall(b"E" + (len(fields) + 4).to_bytes(4) + fields)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        pool.submit(refuse)
        url = f"postgresql://shop@127.0.0.1:{listener.getsockname()[1]}/shop?sslmode=disable&gssencmode=disable"
        assert bool(Connector(url, "database").try_login()) == is_refusal


# --- TLS --------------------------------------------------------------------------------------------------------------

USES_TLS = """
import encodings.idna, os, sys
from protocol.postgres.connector import Connector
if os.getuid() == 0:
    os.setuid(65534)
print(Connector(sys.argv[1], "database").connect().pgconn.ssl_in_use)
"""


def test_a_home_that_may_not_be_entered_does_not_turn_tls_off(server, tmp_path):
    key = server.data / "server.key"
    request = ["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=db", "-keyout", key]
    subprocess.run([program("openssl"), *request, "-out", server.data / "server.crt"], check=True, capture_output=True)
    os.chown(key, server.data.stat().st_uid, -1)
    sql(server, "ALTER SYSTEM SET ssl = on")
    sql(server, "SELECT pg_reload_conf()")
    block_until(lambda: sql(server, "SHOW ssl") == [("on",)])

    home = tmp_path / "home"
    home.mkdir(0)
    command = [sys.executable, "-c", USES_TLS, f"postgresql://postgres@127.0.0.1:{server.port}/postgres"]
    try:
        assert subprocess.check_output(command, env=os.environ | {"HOME": str(home)}, text=True) == "True\n"
    finally:
        home.rmdir()
