"""The thread of a log: in order, with errors, and gone with its owner."""

import asyncio
import gc
import os
import threading

import pytest

from participant.runtime.base.threads import LowLatencyThread, SerialThread
from tests.support.waiting import until


def run(thread, function, *arguments):
    return asyncio.get_running_loop().run_in_executor(thread, function, *arguments)


async def test_work_is_done_in_order_and_an_error_goes_to_its_own_caller():
    thread = SerialThread("test log")
    done = []
    ends = [run(thread, done.append, 1), run(thread, divmod, 1, 0), run(thread, done.append, 2), run(thread, len, done)]
    *_, error, _, count = await asyncio.gather(*ends, return_exceptions=True)
    assert done == [1, 2]
    assert type(error) is ZeroDivisionError
    assert count == 2
    thread.shutdown()
    with pytest.raises(RuntimeError, match="test log has ended"):
        await run(thread, int)


async def test_work_that_is_cancelled_continues_only_if_it_has_begun():
    thread = SerialThread("test log")
    begun = threading.Event()
    proceed = threading.Event()
    done = []
    first = run(thread, lambda: (begun.set(), proceed.wait(), done.append("first")))
    second = run(thread, done.append, "second")
    await until(begun.is_set)
    first.cancel()
    second.cancel()
    proceed.set()
    assert await run(thread, list, done) == ["first"]
    thread.shutdown()


async def test_thread_exits_when_it_is_no_longer_referenced():
    thread = SerialThread("test log")
    real = await run(thread, threading.current_thread)
    del thread
    gc.collect()
    await until(lambda: not real.is_alive())


def no_descriptor_is_left(*_):
    raise OSError(24, "Too many open files")


@pytest.mark.parametrize("system", ["as it is", "without eventfd", "without a free descriptor"])
async def test_low_latency_thread_results_reach_the_loop_in_order(system, monkeypatch):
    if system == "without eventfd":
        monkeypatch.delattr(os, "eventfd", raising=False)
    elif system == "without a free descriptor":
        monkeypatch.setattr(os, "eventfd", no_descriptor_is_left, raising=False)
    thread = LowLatencyThread("test log")
    outcomes = []

    def then(future):
        outcomes.append((type(future.exception() or future.result()), threading.current_thread()))
        if len(outcomes) == 2:
            thread.run(str, then)

    thread.run(int, then)
    thread.run(lambda: 1 / 0, then)
    await until(lambda: len(outcomes) == 3)
    assert outcomes == [(outcome_type, threading.current_thread()) for outcome_type in (int, ZeroDivisionError, str)]
    assert await run(thread, len, outcomes) == 3
    thread.shutdown()


@pytest.mark.skipif(not hasattr(os, "eventfd"), reason="only Linux has eventfd")
@pytest.mark.parametrize("end", ["shutdown", "forgotten"])
async def test_low_latency_thread_bypasses_the_loops_socket_and_leaks_no_descriptor(end, monkeypatch):
    made = []
    closed = []
    eventfd = os.eventfd
    close = os.close
    monkeypatch.setattr(os, "eventfd", lambda *arguments: made.append(eventfd(*arguments)) or made[-1])
    monkeypatch.setattr(os, "close", lambda descriptor: close(descriptor) or closed.append(descriptor))
    thread = LowLatencyThread("test log")
    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "call_soon_threadsafe", None)
        assert await asyncio.wait_for(run(thread, int), 60) == 0
    if end == "shutdown":
        thread.shutdown()
    else:
        del thread
        gc.collect()
    await until(lambda: made[0] in closed)
