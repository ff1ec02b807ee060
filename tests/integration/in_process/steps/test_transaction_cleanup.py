"""A shutdown may cancel the cleanup of ``@transaction`` records at any moment."""

import asyncio
import gc
import warnings

import sqlalchemy

from cleancut import transaction
from participant.runtime.base import threads
from participant.runtime.execution.transactions.registry import TABLES


async def test_a_cleanup_that_is_cancelled_before_it_gets_a_thread_does_not_warn(monkeypatch, tmp_path):
    busy_pool = threads.DaemonThreads(0, "busy")
    monkeypatch.setattr(threads, "_threads", busy_pool)
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/books.db")

    @transaction(engine)
    def book(connection) -> None: ...

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        cleanup = asyncio.create_task(TABLES[engine, False].expire("ledger", is_needed=None))
        await asyncio.sleep(0)
        assert cleanup.cancel()
        await asyncio.wait([cleanup])
        del cleanup
        busy_pool.reset()
        gc.collect()
    assert [str(warning.message) for warning in caught] == []
