"""The thread of a log: in order, with errors, and gone with its owner."""

import asyncio
import gc
import threading

import pytest

from participant.runtime.base.threads import SerialThread
from tests.waiting import until


def run(thread, function, *arguments):
    return asyncio.get_running_loop().run_in_executor(thread, function, *arguments)


async def test_work_is_done_in_order_and_an_error_goes_to_its_own_caller():
    thread, done = SerialThread("test log"), []
    ends = [run(thread, done.append, 1), run(thread, divmod, 1, 0), run(thread, done.append, 2), run(thread, len, done)]
    *_, error, _, count = await asyncio.gather(*ends, return_exceptions=True)
    assert (done, type(error), count) == ([1, 2], ZeroDivisionError, 2)
    thread.shutdown()
    with pytest.raises(RuntimeError, match="test log has ended"):
        await run(thread, int)


async def test_work_that_is_cancelled_goes_on_only_if_it_has_begun():
    thread, begun, go_on, done = SerialThread("test log"), threading.Event(), threading.Event(), []
    first = run(thread, lambda: (begun.set(), go_on.wait(), done.append("first")))
    second = run(thread, done.append, "second")
    await until(begun.is_set)
    first.cancel()
    second.cancel()
    go_on.set()
    assert await run(thread, list, done) == ["first"]
    thread.shutdown()


async def test_the_thread_ends_when_nobody_has_it_any_more():
    thread = SerialThread("test log")
    real = await run(thread, threading.current_thread)
    del thread
    gc.collect()
    await until(lambda: not real.is_alive())
