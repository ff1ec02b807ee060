"""The thread of a sink that blocks. SQLite ends the process if one thread closes a connection that another uses."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

from participant.sinks.threads import OwnThread
from tests.support.waiting import until


async def test_a_call_after_close_waits_for_the_call_that_still_runs(monkeypatch):
    thread = OwnThread("sink")
    may_end = threading.Event()
    joins = threading.Event()
    done = []
    shutdown = ThreadPoolExecutor.shutdown

    def watched(pool, wait=True, **settings):
        if wait:
            joins.set()
        shutdown(pool, wait, **settings)

    def first():
        done.append("first begins")
        may_end.wait()
        done.append("first ends")

    monkeypatch.setattr(ThreadPoolExecutor, "shutdown", watched)
    calls = [asyncio.create_task(thread.run(first))]
    await until(lambda: done)
    thread.close()
    calls.append(asyncio.create_task(thread.run(lambda: done.append("second"))))
    await until(lambda: joins.is_set() or calls[1].done())
    may_end.set()
    await asyncio.gather(*calls)
    thread.close()
    assert done == ["first begins", "first ends", "second"]
