"""A shutdown cancels the task that polls the ledger, and then waits for it."""

import asyncio

from participant.runtime.persistence.ledgers.redis_client import RedisClient


async def test_a_request_ends_its_task_whenever_it_is_cancelled(redis):
    client = RedisClient(redis.url, "return {0}")
    try:
        for iterations in range(8):
            await client.run([], [])
            request = asyncio.create_task(client.run([], []))
            for _ in range(iterations):
                await asyncio.sleep(0)
            was_running = request.cancel()
            await asyncio.wait([request])
            assert request.cancelled() == was_running, f"after {iterations} iterations of the event loop"
    finally:
        await client.redis.aclose()
