"""`@transaction` with each library, on SQLite and a real PostgreSQL."""

import asyncio
import contextlib
from dataclasses import dataclass

import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker
from sqlalchemy.pool import NullPool

from cleancut import CallFailed, ConfigError, DeadLetter, Participant, WorkflowContext, transaction, workflow
from cleancut.testing import Cluster
from participant.runtime.execution.steps import attempts
from participant.runtime.execution.transactions.registry import TABLES

LIBRARIES = ["engine", "session", "async engine", "async session"]
SETUPS = [(database, name) for database in ("sqlite", "postgresql") for name in LIBRARIES]
SETUPS += [("postgresql", "psycopg"), ("postgresql", "async psycopg")]


@dataclass
class Booking:
    number: int


class Books:
    """An application's database, and a transaction that inserts into it."""

    def __init__(self, database, library, location):
        plain_driver, async_driver = ("", "+aiosqlite") if database == "sqlite" else ("+psycopg", "+psycopg")
        self.engine = sqlalchemy.create_engine(f"{database}{plain_driver}://{location}", poolclass=NullPool)
        async_engine = create_async_engine(f"{database}{async_driver}://{location}", poolclass=NullPool)
        targets = [self.engine, sessionmaker(self.engine), async_engine, async_sessionmaker(async_engine)]
        target = dict(zip(LIBRARIES, targets, strict=True)).get(library, f"postgresql://{location}")
        statement = str if "psycopg" in library else sqlalchemy.text
        with self.engine.begin() as connection:
            connection.exec_driver_sql("DROP TABLE IF EXISTS cleancut_steps")
            connection.exec_driver_sql("DROP TABLE IF EXISTS bookings")
            connection.exec_driver_sql("CREATE TABLE bookings (number INTEGER CHECK (number > 0))")

        def book(connection, number: int, commits: bool = False) -> Booking:
            connection.execute(statement(f"INSERT INTO bookings VALUES ({number})"))
            if commits:
                connection.commit()
            return Booking(number)

        async def book_async(connection, number: int, commits: bool = False) -> Booking:
            await connection.execute(statement(f"INSERT INTO bookings VALUES ({number})"))
            if commits:
                await connection.commit()
            return Booking(number)

        self.book = transaction(target)(book_async if library.startswith("async") else book)

    def column(self, query="SELECT number FROM bookings"):
        with self.engine.connect() as connection:
            return sorted(connection.exec_driver_sql(query).scalars())


@pytest.fixture(params=SETUPS, ids=" ".join)
def books(request, tmp_path):
    database, library = request.param
    location = f"/{tmp_path}/books.db"
    if database == "postgresql":
        location = f"postgres@127.0.0.1:{request.getfixturevalue('postgres').port}/postgres"
    yield Books(database, library, location)
    TABLES.clear()


one_setup = pytest.mark.parametrize("books", [("sqlite", "engine")], indirect=True, ids=" ".join)


@contextlib.asynccontextmanager
async def running(body):
    @workflow(failure=DeadLetter())
    async def job(ctx: WorkflowContext):
        return await body(ctx)

    async with Cluster(hosts=[job], durability="turn", strict=True) as cluster:
        await cluster.idle()
        yield cluster, await cluster.client.start(job, "1")


async def test_a_crash_right_after_the_commit_writes_once(books, monkeypatch):
    committed = asyncio.Event()

    async def never_recorded(*_):
        committed.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(attempts.StepCaller, "_record", never_recorded)
    async with running(lambda ctx: ctx.step(books.book, 7)) as (cluster, run):
        await committed.wait()
        await cluster.crash("p1")
        monkeypatch.undo()
        await cluster.resume()
        assert await run.result() == Booking(7)
    assert books.column() == [7]


async def test_a_violated_constraint_and_a_commit_are_ordinary_errors(books):
    async def body(ctx):
        with pytest.raises(Exception, match=r"(?i)check constraint"):
            await ctx.step(books.book, -1)
        with pytest.raises(Exception, match="commit"):
            await ctx.step(books.book, 2, commits=True)
        await ctx.step(books.book, 3)
        return len(await ctx.in_doubt())

    async with running(body) as (_, run):
        assert await run.result() == 0
    assert books.column() == [3]


@one_setup
async def test_a_commit_whose_confirmation_is_lost_counts(books, monkeypatch):
    commit = books.engine.dialect.do_commit

    def commit_and_disconnect(connection):
        commit(connection)
        if books.column():
            monkeypatch.undo()
            raise ConnectionError

    monkeypatch.setattr(books.engine.dialect, "do_commit", commit_and_disconnect)
    async with running(lambda ctx: ctx.step(books.book, 7)) as (_, run):
        assert await run.result() == Booking(7)
    assert books.column() == [7]


async def test_a_record_is_deleted_with_its_step(books):
    async def expire(oldest_epoch):
        steps.expire(oldest_epoch)
        await steps._expiring_records
        return books.column("SELECT agent FROM cleancut_steps")

    async with running(lambda ctx: ctx.step(books.book, 7)) as (cluster, run):
        await run.result()
        steps = cluster.participants["p1"]._running().steps
        assert await expire(0) == ["job/1"]
        await cluster.epoch()
        assert await expire((await cluster.epoch()).number) == []


@one_setup
async def test_erasing_a_workflow_deletes_only_its_records(books, tmp_path):
    @workflow
    async def job(ctx: WorkflowContext, number: int) -> None:
        await ctx.step(books.book, number)

    async with Participant(hosts=[job], folder=tmp_path / "data") as participant:
        team = participant.client
        for number in (1, 2):
            await (await team.start(job, str(number), number)).result()
        await team.forget_agents("job/1")
        await team.erase_agents("job/1")
    assert books.column("SELECT agent FROM cleancut_steps") == ["job/2"]
    assert books.column() == [1, 2]


@one_setup
async def test_a_direct_call_works_outside_a_turn_only(books):
    async def body(_):
        books.book(2)

    assert books.book(1) == Booking(1)
    async with running(body) as (_, run):
        with pytest.raises(CallFailed, match=r"ctx.step\(book"):
            await run.result()
    assert books.column() == [1]


@one_setup
def test_an_unsuitable_database_is_refused(books):
    async def book(connection): ...

    with pytest.raises(ConfigError, match="must be a plain def"):
        transaction(books.engine)(book)
    with pytest.raises(ConfigError, match="create_engine"):
        transaction("sqlite:///books.db")(book)
    with books.engine.connect() as connection, pytest.raises(ConfigError, match="its own connection"):
        transaction(connection)(book)
    with pytest.raises(ConfigError, match="AUTOCOMMIT"):
        transaction(books.engine.execution_options(isolation_level="AUTOCOMMIT"))(lambda connection: None)()
