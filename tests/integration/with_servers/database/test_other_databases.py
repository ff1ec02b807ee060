"""The log in databases as people have them: other encodings, roles, providers, and URLs made for other clients."""

from contextlib import closing

import psycopg
import pytest
from msgspec.structs import replace

from participant import Participant
from participant.logs.parts import WriterId
from participant.runtime.persistence.disk.log import Log
from participant.runtime.persistence.ledgers.postgres_ledger import PostgresEffects
from protocol.errors import ConfigError, StoreError
from protocol.outputs.output import FencingToken
from tests.conformance.effect_entries import entry
from tests.integration.with_servers.database.log_rig import sql
from tests.support.waiting import until


@pytest.fixture
def schema(log_url):
    return log_url.rpartition("%3D")[2]


@pytest.fixture
def role(log_url, schema):
    sql(log_url, f"CREATE ROLE role_{schema} LOGIN")
    return f"role_{schema}"


@pytest.mark.thorough(but=["SQL_ASCII"])
@pytest.mark.parametrize("encoding", ["SQL_ASCII", "LATIN1", "EUC_JP"])
async def test_a_database_of_any_encoding_takes_any_name(postgres, log_url, in_database, encoding):
    sql(log_url, f"CREATE DATABASE {encoding} ENCODING '{encoding}' TEMPLATE template0")
    folder = in_database(at=f"postgresql://postgres@127.0.0.1:{postgres.port}/{encoding.lower()}")
    log = Log(folder.home)
    fence = FencingToken("p1", 1, 1)
    names = ["desk/李雷🙂", "desk/é", "desk/\\xe9"]
    effects = PostgresEffects(folder, log, identity=lambda: "one")
    effects.prepare()
    await effects.open(fence)
    for number, name in enumerate(names):
        await effects.claim(replace(entry(number, fence=fence), agent=name), fence)
    assert [[row.agent for row in effects._rows().newest(2**62, name)] for name in names] == [[x] for x in names]
    await log.close()


async def test_fsync_may_be_off_where_the_provider_syncs(log_url, in_database):
    async def fsync(to):
        sql(log_url, f"ALTER SYSTEM SET fsync = {to}")
        sql(log_url, "SELECT pg_reload_conf()")
        await until(lambda: sql(log_url, "SHOW fsync") == [(to,)])

    await fsync("off")
    try:
        in_database(at=f"{log_url}%20-cneon.timeline_id%3D0123").take_over(WriterId(1, 1))
        with pytest.raises(ConfigError, match="synchronous_commit=off"):
            in_database(at=f"{log_url}%20-cneon.timeline_id%3D0123%20-csynchronous_commit%3Doff")
    finally:
        await fsync("on")


def test_a_commit_does_not_read_the_versions_that_an_open_snapshot_keeps(log_url, in_database):
    database = in_database(at=f"{log_url}%20-csynchronous_commit%3Dlocal").database
    database.take_over(WriterId(1, 1))
    blocks = (
        "SELECT pg_stat_get_blocks_fetched(r) + pg_stat_get_xact_blocks_fetched(r) FROM to_regclass('cleancut_logs') r"
    )

    def read_by(commits):
        before = database.run(blocks)[0][0]
        for _ in range(commits):
            database.commit()
        return database.run(blocks)[0][0] - before

    with psycopg.connect(log_url) as dump:
        dump.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        first = read_by(100)
        _ = read_by(500)
        sql(log_url, "ANALYZE cleancut_logs")  # as autovacuum does each minute
        last = read_by(100)
    assert 0 < last < 1.5 * first < 1000


def test_a_writer_continues_when_its_row_has_moved(log_url, in_database):
    folder = in_database()
    folder.take_over(WriterId(1, 1))
    in_database("p2").take_over(WriterId(1, 1))
    sql(log_url, "VACUUM FULL cleancut_logs")
    folder.replace("base", b"1")
    assert sql(log_url, "SELECT log FROM cleancut_files") == [("shop/p1",)]


@pytest.mark.parametrize(
    "pasted",
    [
        "postgresql+psycopg://postgres@127.0.0.1:{port}/postgres?options=-csearch_path%3D{schema}",
        "postgresql+asyncpg://postgres@127.0.0.1:{port}/postgres?ssl=disable&schema={schema}",
        " 'POSTGRES://postgres:a?b@127.0.0.1:{port}/postgres?schema={schema}&connection_limit=1'\n",
        "jdbc:postgresql://127.0.0.1:{port}/postgres?user=postgres&currentSchema={schema}",
        "host=127.0.0.1 port={port} user=postgres password='a@b ://' options=-csearch_path={schema}",
        "postgresql://",
        "postgresql://?pgbouncer=true&schema={schema}",
    ],
)
def test_common_connection_string_formats_are_accepted(postgres, log_url, schema, in_database, monkeypatch, pasted):
    variables = {"HOST": "127.0.0.1", "PORT": str(postgres.port), "USER": "postgres", "DATABASE": "postgres"}
    for name, text in (variables | {"OPTIONS": f"-csearch_path={schema}"}).items() if "{port}" not in pasted else ():
        monkeypatch.setenv(f"PG{name}", text)
    url = pasted.format(port=postgres.port, schema=schema)
    config = Participant(
        id="p1", cluster="shop", store="memory:a", secret=bytes(range(32)), coordinators=["127.0.0.1:1"], log=url
    ).config
    assert in_database(at=config.log).home.where.startswith(f"postgresql://127.0.0.1:{postgres.port}/")
    assert sql(log_url, "SELECT log FROM cleancut_logs") == [("shop/p1",)]


def test_a_schema_may_have_any_name(postgres, log_url, in_database):
    sql(log_url, 'CREATE SCHEMA "My \\team"')
    in_database(at=f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres?schema=My%20%5Cteam")
    assert sql(log_url, 'SELECT log FROM "My \\team".cleancut_logs') == [("shop/p1",)]


@pytest.mark.parametrize(
    ("wrong", "named"),
    [
        (":99999/postgres", "ports go from 1 to 65535"),
        (":0/postgres", "ports go from 1 to 65535"),
        (":{port}/postgres?service=none", "not found"),
        (":{port}/postgres?colour=red", "the option colour"),
        (":{port}/postgres?schema=none", 'CREATE SCHEMA "none" AUTHORIZATION "postgres"'),
        (":{port}/postgres?schema={schema}&pgbouncer=true", 'ALTER ROLE "postgres" SET search_path'),
        (":{port}/postgres?options=-csearch_path%3Dnone", "CREATE SCHEMA"),
    ],
)
def test_a_start_fails_fast_on_permanent_errors(postgres, schema, in_database, wrong, named):
    with pytest.raises((ConfigError, StoreError), match=named) as raised:
        in_database(at="postgresql://postgres@127.0.0.1" + wrong.format(port=postgres.port, schema=schema))
    assert getattr(raised.value, "errno_name", None) is None


@pytest.mark.parametrize("made", [False, True])
def test_a_role_without_its_rights_is_told_the_grant_that_helps(log_url, schema, role, in_database, made):
    sql(log_url, f"GRANT USAGE ON SCHEMA {schema} TO {role}")
    if made:
        in_database("p2")
    url = log_url.replace("//postgres:", f"//{role}:")
    with pytest.raises(StoreError, match="GRANT") as raised:
        in_database(at=url)
    assert raised.value.errno_name is None
    assert "CREATE TABLE" not in str(raised.value)
    sql(log_url, "GRANT" + str(raised.value).partition("GRANT")[2].partition(" TO ")[0] + f" TO {role}")
    with closing(in_database(at=url)) as folder:
        folder.take_over(WriterId(1, 1))
