"""An outage of a service that `route` uses is waited for, and an error about the record is not."""

import bz2
import gzip
from urllib.error import HTTPError, URLError

import pytest

from cleancut.sinks import MemorySink
from cleancut.streams import MemorySource, Record
from cleancut.testing import Cluster
from tests.support.programs.stream_shop import PAID, Account, ListQueue, route, splits_of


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
    return Cluster(hosts=[Account], sources=[source], sinks=[MemorySink("receipts")], local=str(tmp_path), strict=True)


OUTAGES = {
    "refused": lambda: throw(ConnectionRefusedError()),
    "timeout": lambda: throw(TimeoutError()),
    "url": lambda: throw(URLError("no route")),
    "503": lambda: throw(http_error(503)),
    "wrapped": lambda: throw(RuntimeError("the client has failed"), ConnectionResetError()),
}
BAD_RECORDS = {
    "404": lambda: throw(http_error(404)),
    "gzip": lambda: gzip.decompress(b"not compressed"),
    "bz2": lambda: bz2.decompress(b"not compressed"),
    "no file": lambda: throw(FileNotFoundError()),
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
        assert (split.state, PAID, cluster.dead_letters) == ("unavailable", [], ())
        assert "raise ValueError" in split.detail
        registry.problem = None
        await cluster.advance(3)
        (split,) = splits_of(*cluster.participants.values())
        assert (split.state, PAID, cluster.dead_letters) == ("reading", [0, 1, 2], ())


@pytest.mark.parametrize("problem", BAD_RECORDS)
async def test_error_about_the_record_is_a_dead_letter_even_if_it_is_an_os_error(problem, tmp_path):
    async with shop(source_of("log", Registry(BAD_RECORDS[problem])), tmp_path) as cluster:
        await cluster.advance(2)
        assert (PAID, len(cluster.dead_letters)) == ([0, 2], 1)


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
        assert (cluster["account/ann"].numbers, PAID, cluster.dead_letters) == ([0, 1, 2], [0, 1, 2], ())
