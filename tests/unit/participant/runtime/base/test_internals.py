"""The private names of Python and of libraries that the runtime relies on still exist, and mean the same."""

from __future__ import annotations

import asyncio
import inspect
import threading
from concurrent.futures import ThreadPoolExecutor

import aiomqtt
import pytest

from participant.runtime.base import asyncio_internals, pool_internals
from participant.runtime.network.transports.mqtt_client import MqttClient
from participant.state.refcounts import UNSHARED, reference_counts
from tests.support.waiting import PATIENCE


async def test_a_blocked_task_shows_its_future_and_frames():
    future = asyncio.get_running_loop().create_future()

    async def innermost():
        await future

    async def generator():
        yield await innermost()

    async def outermost():
        return [item async for item in generator()]

    task = asyncio.create_task(outermost())
    assert asyncio_internals.awaited_future(task) is None
    await asyncio.sleep(0)
    assert asyncio_internals.awaited_future(task) is future
    names = [frame.f_code.co_name for frame in asyncio_internals.coroutine_frames(task)]
    assert [name for name in names if name != "<listcomp>"] == ["outermost", "generator", "innermost"]
    future.set_result(None)
    await task
    assert not list(asyncio_internals.coroutine_frames(task))


async def test_an_error_is_unretrieved_until_it_is_read():
    async def fail():
        raise ValueError

    task = asyncio.create_task(fail())
    await asyncio.wait({task})
    assert asyncio_internals.has_unretrieved_error(task)
    task.exception()
    assert not asyncio_internals.has_unretrieved_error(task)


async def test_ready_callbacks_are_visible():
    loop = asyncio.get_running_loop()
    await asyncio.sleep(0)
    assert not asyncio_internals.may_have_ready_callbacks(loop)
    loop.call_soon(int)
    assert asyncio_internals.may_have_ready_callbacks(loop)


async def test_only_the_loop_thread_has_a_running_loop():
    assert asyncio_internals.running_loop_or_none() is asyncio.get_running_loop()
    assert await asyncio.to_thread(asyncio_internals.running_loop_or_none) is None


async def test_the_callback_of_a_timeout_can_be_replaced():
    async def wait():
        async with asyncio.timeout(2 * PATIENCE) as timeout:
            original = asyncio_internals.timeout_handle(timeout)
            asyncio_internals.expire_with_timer(timeout, 0)
            assert original.cancelled()
            await asyncio.sleep(PATIENCE)

    with pytest.raises(TimeoutError):
        await wait()


async def test_the_pool_of_asyncio_is_distinguished_from_an_application_pool():
    loop = asyncio.get_running_loop()
    assert asyncio_internals.default_executor(loop) is None
    await asyncio.to_thread(int)
    assert pool_internals.is_asyncio_default(asyncio_internals.default_executor(loop))
    assert not pool_internals.is_asyncio_default(ThreadPoolExecutor())


def test_an_exempt_thread_lets_queued_work_run_in_a_full_pool():
    ran = threading.Event()

    def wait_for_queued_work():
        pool.submit(ran.set)
        with pool_internals.exempt_from_limit(pool):
            return ran.wait(PATIENCE)

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(wait_for_queued_work).result()
        assert pool._max_workers == 1


def test_each_holder_adds_one_reference():
    objects = [[], {}]
    holders = [objects[1], objects[1]]
    assert reference_counts(objects) == [UNSHARED, UNSHARED + 2]
    holders.clear()
    assert reference_counts(objects) == [UNSHARED, UNSHARED]


async def test_the_private_names_of_aiomqtt_and_paho_exist():
    client = MqttClient("127.0.0.1")  # never connected
    assert client.socket() is None
    assert client.bytes_remaining == 0
    client._queue.put_nowait("message")
    assert client.take_waiting() == ["message"]

    # Overriding or assigning a name that is gone raises nothing, so check that the libraries still use these.
    paho = client._client
    assert paho.on_connect == client._on_connect
    assert paho.on_publish == client._on_publish
    paho._max_inflight_messages = 7
    assert paho.max_inflight_messages == 7
    assert ".loop_read()" in inspect.getsource(aiomqtt.Client)
