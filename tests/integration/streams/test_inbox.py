"""`PostgresInbox` on a real server."""

import json
import re

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from cleancut.streams import PostgresInbox
from tests.support.prerequisites import ROOT
from tests.support.programs.stream_shop import Deposit, route, splits_of, until_booked, until_state, worker
from tests.support.servers.databases import postgresql_server
from tests.support.waiting import until


@pytest.fixture(scope="module")
def server():
    with postgresql_server("-F") as server:
        server.uri = f"postgresql+psycopg://postgres@127.0.0.1:{server.port}/postgres"
        yield server


async def test_only_committed_messages_arrive_from_each_library_although_no_worker_ran(server, tmp_path):
    inbox = PostgresInbox("orders", server.uri)
    with server.connect() as late, server.connect() as connection:
        inbox.enqueue(connection, "account/ann", Deposit(-1))
        connection.rollback()
        inbox.enqueue(late, "account/ann", Deposit(4))
        for _ in range(2):
            inbox.enqueue(connection, "account/ann", Deposit(0), token="it's 100% once")
        connection.commit()
        with Session(create_engine(server.uri, poolclass=NullPool)) as session, session.begin():
            inbox.enqueue(session, "account/ann", Deposit(1))
        async with AsyncSession(create_async_engine(server.uri, poolclass=NullPool)) as session, session.begin():
            await inbox.enqueue_async(session, "account/ann", Deposit(2))
        async with await psycopg.AsyncConnection.connect(server.uri.replace("+psycopg", "")) as awaited:
            with pytest.raises(TypeError, match="enqueue_async"):
                inbox.enqueue(awaited, "account/ann", Deposit(-2))
            await inbox.enqueue_async(awaited, "account/ann", Deposit(3))
        async with worker(tmp_path / "shop", inbox) as shop:
            await until_booked(shop, range(4))
            late.commit()
            await until_booked(shop, range(5))
            await until(lambda: connection.execute("SELECT count(*) FROM cleancut_inbox").fetchone() == (0,))


@pytest.mark.thorough
async def test_raw_rows_are_routed_after_an_outage(server, tmp_path):
    inbox = PostgresInbox("raw", server.uri, route=route, table="public.Order")
    async with worker(tmp_path / "shop", inbox) as shop:
        await until_state(shop, "reading")
        server.crash()
        await until_state(shop, "unavailable")
        server.start("-F")
        with server.connect() as connection:
            connection.execute("""INSERT INTO "Order" (source, value) VALUES ('raw', NULL), ('raw', '0')""")
            inbox.enqueue(connection, "ann", 1)
        await until_booked(shop, [0, 1])
        await until(lambda: [(split.lag, split.records) for split in splits_of(shop)] == [(0, 3)])
        assert len(shop.dead_letters) == 1


async def test_documented_insert_keeps_the_backslashes_of_json(server):
    statement = re.search(r"INSERT INTO cleancut_inbox[^`]*", (ROOT / "docs/reference/streams.md").read_text())[0]
    texts = [json.dumps({"name": name}) for name in ("Zo\u00eb", 'Ann "A" Lee', "C:\\temp", "\\101")]
    inbox = PostgresInbox("signups", server.uri, route=route)
    inbox.create_table()
    with server.connect() as connection:
        for text in texts:
            connection.execute(re.sub(r"'\{.*\}'", "%s", statement), (text,))
            inbox.enqueue(connection, "ann", text)
    queue = await inbox.connect(None)
    try:
        assert [record.value.decode() for record in await queue.receive()] == [text for text in texts for _ in range(2)]
    finally:
        await queue.close()


@pytest.mark.parametrize("password", ["hunter2%zz", "hunter2 x"])
def test_malformed_url_does_not_show_its_password(server, password):
    with pytest.raises(ConnectionError) as failure:
        PostgresInbox("orders", server.uri.replace("postgres@", f"nobody:{password}@")).create_table()
    assert "hunter2" not in str(failure.value)
