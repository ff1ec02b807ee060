"""Each condition that fences a log in PostgreSQL, in the one order of events where no other condition helps."""

import asyncio

import psycopg
import pytest

from participant.logs.parts import PartName, RecordRun, WriterId
from participant.runtime.persistence.disk.log import Log
from participant.runtime.persistence.ledgers.postgres_ledger import PostgresEffects
from participant.runtime.persistence.postgres.database import _TAKE_OVER
from protocol.errors import FencedError, StoreError
from protocol.outputs.output import FencingToken
from tests.support.waiting import until

RECORD = {PartName.INPUTS: RecordRun(1, 1, b"\x01")}


def before_takeover(folder, act):
    """`act` gets a function that sends the statement which makes this process the writer."""
    run = folder.database.run

    def intercepted(statement, **values):
        if statement is _TAKE_OVER:
            del folder.database.run
            act(lambda: run(statement, **values))
        return run(statement, **values)

    folder.database.run = intercepted


def records(folder):
    return folder.database.run("SELECT count(*) FROM cleancut_records")[0][0]


def test_replaced_writer_is_refused_even_if_the_counter_repeats_its_number(in_database):
    old = in_database()
    new = in_database()
    old.home.begin(WriterId(1, 1))
    ((commits,),) = old.database.run("SELECT commits FROM cleancut_logs")
    new.database.run("UPDATE cleancut_logs SET commits = 0")  # the database has lost recent data
    new.home.begin(WriterId(1, 2))
    assert new.database.run("SELECT commits FROM cleancut_logs") == [(commits,)]
    with pytest.raises(StoreError, match="lost recent data"):
        old.home.write(RECORD, sync=True)
    assert records(new) == 0


def test_takeover_fails_if_a_newer_writer_appeared_since_the_read(in_database):
    writer = in_database()
    late = in_database()
    writer.home.begin(WriterId(1, 1))
    before_takeover(late, lambda _: writer.take_over(WriterId(2, 1)))
    with pytest.raises(FencedError):
        late.take_over(WriterId(1, 2))
    writer.home.write(RECORD, sync=True)


def test_a_takeover_that_arrives_once_more_on_a_dead_connection_is_not_mistaken_for_a_commit(in_database):
    folder = in_database()
    copies = []
    before_takeover(folder, copies.append)
    folder.home.begin(WriterId(1, 1))
    copies[0]()
    folder.home.write(RECORD, sync=True)
    assert records(folder) == 1


def test_a_replaced_writer_removes_no_file(in_database):
    old = in_database()
    new = in_database()
    old.take_over(WriterId(1, 1))
    old.replace("base", b"kept")
    new.take_over(WriterId(1, 2))
    with pytest.raises(FencedError):
        old.remove(["base"])
    assert new.get("base") == b"kept"


async def test_step_fence_is_raised_only_after_commits_under_the_old_fence_end(in_database, log_url):
    folder = in_database()
    log = Log(folder.home)
    steps = PostgresEffects(folder, log, identity=lambda: "shop")
    steps.prepare()
    await steps.open(FencingToken("p1", 1, 1))
    with psycopg.connect(log_url) as slow:  # Its transaction is open until the end of this block.
        slow.execute("SELECT FROM cleancut_change_steps('shop/p2', 'shop', false, '[]')")
        rising = asyncio.create_task(steps.open(FencingToken("p1", 2, 2)))
        waits = "SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
        await until(lambda: rising.done() or slow.execute(waits).fetchall())
        assert not rising.done()
    await rising
    await log.close()
