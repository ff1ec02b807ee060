"""A worker notices a database whose link drops packets, although no statement fails."""

import asyncio
import itertools
from concurrent.futures import Future
from types import SimpleNamespace

from coordinator.ledger import Ledger
from coordinator.runtime.database import group
from tests.support.waiting import until

BEAT_NS = 1_000_000


def hanging_group(monkeypatch, now):
    """Return a group whose first statement never ends, and the task that waits for it."""
    monkeypatch.setattr(group, "LEAD_BEAT_NS", BEAT_NS)
    statement = Future()
    rows = group.RowGroup(
        SimpleNamespace(where="postgresql://db", read=None),
        Ledger("shop"),
        holder="w1.00",
        now=now,
        thread=SimpleNamespace(submit=lambda *_: statement),
        applied=print,
        leadership=lambda *_: None,
        candidate=True,
    )
    return rows, asyncio.create_task(rows.catch_up())


async def test_a_statement_that_hangs_makes_the_worker_unready(monkeypatch):
    rows, reading = hanging_group(monkeypatch, now=lambda: 0)
    await until(lambda: rows.last_error)
    assert rows.last_error == "postgresql://db does not answer"
    assert rows.lacks_database
    assert rows.unready == ("the database cannot be used",)
    reading.cancel()


async def test_time_in_which_the_process_could_not_run_is_not_held_against_the_database(monkeypatch):
    readings = itertools.count()
    # Each reading of the clock is ten beats later, so every timer is late.
    rows, reading = hanging_group(monkeypatch, now=lambda: next(readings) * 10 * BEAT_NS)
    await until(lambda: next(readings) > 200)
    assert not rows.lacks_database
    reading.cancel()
