"""A database's format number rises only when no worker of an earlier release is left in it."""

from contextlib import closing

import pytest

from coordinator.cli.root import run as cleancut
from coordinator.runtime.database.rows import LedgerRows
from coordinator.runtime.database.stopped import lock_out_earlier_release
from participant.clients.database_discovery import DatabaseDiscovery
from protocol.data_format import DATA_FORMAT
from protocol.errors import Refused
from protocol.postgres import earlier_release
from protocol.postgres.cluster import create_cluster
from protocol.postgres.earlier_release import EarlierRelease
from protocol.postgres.pool import Pool

URL = "https://127.0.0.1:1"


@pytest.fixture
def pool(log_url):
    with closing(Pool(log_url)) as opened:
        create_cluster(opened)
        opened.run("UPDATE cleancut_cluster SET format = format - 1")
        yield opened


def stored_format(pool):
    return pool.run("SELECT format FROM cleancut_cluster")[0][0]


def test_the_format_rises_after_the_last_seat_is_given_up(pool):
    release = EarlierRelease()
    LedgerRows(pool).renew_seat("w1.boot", URL)
    assert "(w1): they have data format" in release.lock_out(pool)
    assert stored_format(pool) == DATA_FORMAT - 1
    LedgerRows(pool).delete_seat("w1.boot")
    assert release.lock_out(pool) == ""
    assert stored_format(pool) == DATA_FORMAT
    LedgerRows(pool).renew_seat("w2.boot", URL)
    assert EarlierRelease().lock_out(pool) == ""


def test_a_worker_that_starts_between_the_poll_and_the_write_prevents_it(pool):
    class Overtaken(EarlierRelease):
        def has_stopped(self, traces):
            LedgerRows(pool).renew_seat("w1.boot", URL)
            return super().has_stopped(traces)

    assert Overtaken().lock_out(pool)
    assert stored_format(pool) == DATA_FORMAT - 1


def test_a_command_that_would_lead_is_refused_while_such_a_worker_writes(pool, log_url, monkeypatch):
    run = Pool.run

    def renew_before_each_poll(self, statement, **values):
        if statement == earlier_release.READ_TRACES:
            LedgerRows(pool).renew_seat("w1.boot", URL)
        return run(self, statement, **values)

    monkeypatch.setattr(Pool, "run", renew_before_each_poll)
    with pytest.raises(Refused, match="Use the command of their version"):
        lock_out_earlier_release(log_url)
    assert stored_format(pool) == DATA_FORMAT - 1


async def test_a_client_finds_the_workers_of_a_later_format(pool, log_url):
    LedgerRows(pool).renew_seat("w1.boot", URL)
    pool.run("UPDATE cleancut_cluster SET format = 99")
    assert (await DatabaseDiscovery(log_url, "database").find()).urls == (URL,)


@pytest.mark.parametrize("command", ["epoch list", "store gc", "keys change-secret"])
def test_a_command_does_not_use_the_rows_of_a_later_format(pool, log_url, command, capsys):
    pool.run("UPDATE cleancut_cluster SET format = 99")
    assert cleancut([*command.split(), "--database", log_url]) != 0
    assert "has format 99" in capsys.readouterr().err
