"""`RedisSource` on a real server."""

import pytest
from redis import Redis

from cleancut.streams import RedisSource
from tests.integration.streams.test_operations import cleancut
from tests.support.programs.stream_shop import PAID, route, skip_deleted, until_booked, until_state, worker
from tests.support.waiting import until


@pytest.fixture
def redis(redis_server):
    with Redis.from_url(redis_server.url) as client:
        yield client


def add(redis, *numbers):
    return [redis.xadd("shop:orders", {"value": number}) for number in numbers]


def start(tmp_path, url, **settings):
    return worker(tmp_path / "shop", RedisSource("orders", url, streams=["shop:orders"], route=route, **settings))


async def test_restore_after_xdel_and_trimming_repeats_no_batch(redis_server, redis, tmp_path):
    ids = []
    async with start(tmp_path, redis_server.url, batch=True) as shop:
        await until_state(shop, "reading")
        await cleancut("epoch", "trigger", "--name", "before", "--dir", tmp_path / "shop")
        for first in range(0, 12, 3):
            with redis.pipeline() as atomic:
                add(atomic, first, first + 1, first + 2)
                ids += atomic.execute()
            await until_booked(shop, range(first + 3))
        redis.xtrim("shop:orders", minid=ids[3], approximate=False)
        redis.xdel("shop:orders", ids[6])
        await cleancut("epoch", "restore", "before", "--yes", "--dir", tmp_path / "shop")
        await skip_deleted(shop)
        add(redis, 12)
        await until_booked(shop, [3, 4, 5, 9, 10, 11, 12])
        await until(lambda: shop.dead_letters)
        await shop.retry_dead_letters()
        await until_booked(shop, [3, 4, 5, 9, 10, 11, 12, 7, 8])
        await until(lambda: len(shop.dead_letters) == 2)
        where = ("--dir", tmp_path / "shop")
        assert "retried 0" in await cleancut("dead-letters", "retry", "--all", *where)
        assert "cleancut.output 7 sink receipts may already have" in await cleancut("dead-letters", "list", *where)
        assert (await shop.drop_dead_letters()).count == 2
    assert list(range(13)) == PAID


async def test_only_the_loss_of_unread_entries_stops_a_stream(redis_server, redis, tmp_path):
    async with start(tmp_path, redis_server.url) as shop:
        await until_state(shop, "reading")
        add(redis, 0, 1)
        await until_booked(shop, [0, 1])
        redis.xtrim("shop:orders", 0, approximate=False)
        add(redis, 2)
        await until_booked(shop, [0, 1, 2])
        with redis.pipeline() as atomic:
            add(atomic, 3, 4, 5)
            atomic.xtrim("shop:orders", 1, approximate=False).execute()
        assert "2 of the entries" in await skip_deleted(shop)
        await until_booked(shop, [0, 1, 2, 5])
        redis.delete("shop:orders")
        add(redis, 6)
        assert "deleted" in await skip_deleted(shop)
        await until_booked(shop, [0, 1, 2, 5, 6])


@pytest.mark.thorough
async def test_outage_and_crash_lose_nothing_and_show_no_password(redis_server, redis, tmp_path, caplog):
    redis_server._options = ("--user", "ann", "on", ">hunter2", "~*", "+@all")
    url = redis_server.url.replace("//", "//ann:hunter2@")
    add(redis, *range(40))
    async with start(tmp_path, url) as shop:
        assert "password" in (await until_state(shop, "unavailable")).detail
        redis_server.kill()
        redis_server.start()
        await until_booked(shop, range(40))
        redis_server.kill()
        await until_state(shop, "unavailable")
        redis_server.start()
        await until_state(shop, "reading")
        await shop.abort()
    add(redis, 40)
    async with start(tmp_path, url) as shop:
        await until_booked(shop, range(41))
    assert list(range(41)) == PAID
    assert "hunter2" not in caplog.text
    assert not [path for path in (tmp_path / "shop").rglob("*") if path.is_file() and b"hunter2" in path.read_bytes()]
