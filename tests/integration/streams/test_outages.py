"""An outage of a sink, or of a service that `route` uses, is waited for. An error about the record is not."""

import bz2
import errno
import gzip
import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from urllib.error import HTTPError, URLError

import pytest

from cleancut.sinks import MemorySink, SinkError, SqlSink
from cleancut.streams import MemorySource, Record
from cleancut.testing import Cluster
from protocol.outages import OutageJudge
from tests.support.programs.stream_shop import PAID, Account, Deposit, ListQueue, route, splits_of
from tests.support.waiting import until


def throw(error, cause=None):
    raise error from cause


def http_error(status):
    error = HTTPError("http://registry", status, "", {}, None)
    error.close()
    return error


class Registry:
    """A route whose second record meets `problem`, until that is None."""

    def __init__(self, problem):
        self.problem = problem

    def __call__(self, record):
        if self.problem is not None and record.value == b"1":
            self.problem()
        return route(record)


def source_of(kind, registry):
    if kind == "queue":
        return ListQueue(*(Record(None, b"%d" % number, position=number) for number in range(3)), route=registry)
    return MemorySource("orders", range(3), route=registry, batch=kind == "batch")


def shop(source, tmp_path):
    return Cluster(hosts=[Account], sources=[source], sinks=[MemorySink("receipts")], local=str(tmp_path))


OUTAGES = {
    "refused": lambda: throw(ConnectionRefusedError()),
    "bare": lambda: throw(OSError("the registry is down")),
    "timeout": lambda: throw(TimeoutError()),
    "url": lambda: throw(URLError("no route")),
    "firewall": lambda: throw(PermissionError(errno.EPERM, "Operation not permitted")),
    "503": lambda: throw(http_error(503)),
    "wrapped": lambda: throw(RuntimeError("the client has failed"), ConnectionResetError()),
}
BAD_RECORDS = {
    "404": lambda: throw(http_error(404)),
    "gzip": lambda: gzip.decompress(b"not compressed"),
    "bz2": lambda: bz2.decompress(b"not compressed"),
    "no file": lambda: throw(FileNotFoundError()),
    "forbidden": lambda: throw(PermissionError("this tenant is suspended")),
    "protected file": lambda: throw(PermissionError(errno.EACCES, "Permission denied", "upload.pdf")),
    "long name": lambda: Path("x" * 5000).read_bytes(),
    "nanoseconds": lambda: datetime.fromtimestamp(1e18, UTC),
    "declared": lambda: throw(ValueError("a bad record"), ConnectionResetError()),
}


@pytest.mark.parametrize(
    ("kind", "outage"), [*(("log", name) for name in OUTAGES), ("batch", "refused"), ("queue", "refused")]
)
async def test_records_wait_in_order_through_an_outage(kind, outage, tmp_path):
    registry = Registry(OUTAGES[outage])
    async with shop(source_of(kind, registry), tmp_path) as cluster:
        await cluster.advance("2m")
        (split,) = splits_of(*cluster.participants.values())
        assert split.state == "unavailable"
        assert PAID == []
        assert cluster.dead_letters == ()
        assert "raise ValueError" in split.detail
        registry.problem = None
        await cluster.advance(3)
        (split,) = splits_of(*cluster.participants.values())
        assert split.state == "reading"
        assert PAID == [0, 1, 2]
        assert cluster.dead_letters == ()


@pytest.mark.parametrize("problem", BAD_RECORDS)
async def test_error_about_the_record_is_a_dead_letter_even_if_it_is_an_os_error(problem, tmp_path):
    async with shop(source_of("log", Registry(BAD_RECORDS[problem])), tmp_path) as cluster:
        await cluster.advance(2)
        assert PAID == [0, 2]
        assert len(cluster.dead_letters) == 1


@pytest.mark.parametrize("kind", ["log", "queue"])
async def test_restore_during_an_outage_waits_too(kind, tmp_path):
    registry = Registry(None)
    async with shop(source_of(kind, registry), tmp_path) as cluster:
        await cluster.advance(2)
        registry.problem = OUTAGES["refused"]
        await cluster.restore(None)
        await cluster.advance(30)
        assert [split.state for split in splits_of(*cluster.participants.values())] == ["unavailable"]
        registry.problem = None
        await cluster.advance(3)
        assert cluster["account/ann"].numbers == [0, 1, 2]
        assert PAID == [0, 1, 2]
        assert cluster.dead_letters == ()


def numbered_source(kind, damaged):
    """Six records, of which those in `damaged` raise."""

    def check(record):
        if int(record.value) in damaged:
            raise OSError("bad checksum")
        return record

    records = [Record(None, b"%d" % number, position=number) for number in range(6)]
    if kind == "token":
        source = ListQueue(*records, route=route)
        source.token_of = lambda record: str(check(record).position)
        return source
    if kind == "queue":
        return ListQueue(*records, route=lambda record: route(check(record)))
    return MemorySource("orders", range(6), route=lambda record: route(check(record)), batch=kind == "batch")


@pytest.mark.parametrize("kind", ["log", "batch", "queue", "token"])
async def test_records_with_a_bare_error_are_dead_letters_after_one_wait(kind, tmp_path):
    damaged = {1, 2, 4}
    async with shop(numbered_source(kind, damaged), tmp_path) as cluster:
        await cluster.advance(310)
        assert PAID == [0, 3, 5]
        assert len(cluster.dead_letters) == 3
        assert "bad checksum" in cluster.dead_letters[0].reason
        damaged.clear()
        await cluster.retry_dead_letters()
        await cluster.advance(2)
        assert PAID == [0, 3, 5, 1, 2, 4]


async def test_a_long_outage_with_a_bare_error_loses_nothing(tmp_path):
    damaged = set()
    source = numbered_source("log", damaged)
    async with shop(source, tmp_path) as cluster:
        await cluster.advance(2)
        damaged.update(range(7))  # now the route fails for the earlier records too
        source.append(b"6")
        await cluster.advance(620)
        damaged.clear()
        await cluster.advance(2)
        assert PAID == [0, 1, 2, 3, 4, 5, 6]


async def test_without_any_good_record_each_one_gets_the_whole_wait(tmp_path):
    async with shop(numbered_source("log", {0, 1}), tmp_path) as cluster:
        await cluster.advance(310)
        assert not cluster.dead_letters
        await cluster.advance(300)
        assert PAID == [2, 3, 4, 5]


@pytest.mark.parametrize(
    ("problem", "waits"),
    [
        (lambda: throw(OSError("bad checksum"), KeyError("crc")), False),
        (lambda: throw(OSError("no schema"), ConnectionResetError()), True),
        (lambda: throw(OSError(errno.ENETUNREACH, "unreachable")), True),
        (OUTAGES["url"], True),
    ],
)
def test_only_the_wait_for_a_bare_error_is_limited(problem, waits):
    with pytest.raises(OSError) as raised:  # noqa: PT011 - each has another text
        problem()
    assert OutageJudge(attempts=1).must_wait(raised.value, route, "record") == waits


async def test_an_output_with_a_bare_error_does_not_block_its_sink(tmp_path):
    def row(number):
        if number == 1:
            raise OSError("bad checksum")
        return (number,)

    path = tmp_path / "receipts.db"
    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE receipts (number)")
        sink = SqlSink("receipts", lambda: sqlite3.connect(path), "INSERT INTO receipts VALUES (?)", row=row)
        async with Cluster(hosts=[Account], sinks=[sink]) as cluster:
            for number in range(3):
                await cluster.send("account/ann", Deposit(number))
            await cluster.wait_quiet()
            await cluster.advance("4m")
            assert not cluster.dead_letters
            await cluster.advance("2m")
            assert len(cluster.dead_letters) == 1
        assert database.execute("SELECT number FROM receipts").fetchall() == [(0,), (2,)]


class UnreachableSink(MemorySink):
    is_down = True
    error: Exception

    async def deliver(self, writer, outputs):
        if self.is_down:
            raise self.error
        return await super().deliver(writer, outputs)


@pytest.mark.parametrize(
    "error", [ConnectionError("no route to the archive"), SinkError("receipts", "no route to the archive")]
)
async def test_a_sink_has_an_alert_from_15_seconds_of_failures_until_it_recovers(error):
    sink = UnreachableSink("receipts")
    sink.error = error
    async with Cluster(hosts=[Account], sinks=[sink]) as cluster:
        (participant,) = cluster.participants.values()
        alerts = participant._driver.output_delivery.alerts
        await cluster.send("account/ann", Deposit(1))
        await cluster.wait_quiet()
        await until(lambda: participant.statistics()["outputs_failures"])
        await cluster.advance(5)
        assert alerts() == []
        await cluster.advance(11)
        (alert,) = alerts()
        assert alert.kind == "sink-failing"
        assert alert.detail == "sink receipts: no route to the archive"
        sink.is_down = False
        await cluster.advance(31)
        assert sink.values == [1]
        assert alerts() == []
