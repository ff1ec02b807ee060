"""`RedisSource` on a real server."""

import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest
from redis import Redis

from cleancut import Client
from cleancut.streams import RedisSource
from simulations.processes.demo.ports import free_ports
from tests.integration.streams.source_cli import cleancut
from tests.support.clusters.cli_cluster import ROOT
from tests.support.prerequisites import program
from tests.support.programs.stream_shop import PAID, route, skip_deleted, splits_of, until_booked, until_state, worker
from tests.support.servers.brokers import Server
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
        # The payments of the deleted records never return.
        await shop.client.accept_code(await until(lambda: shop.client.blocked_turns(cause="undone")))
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


@contextmanager
def batch_process(folder, url):
    command = [sys.executable, "-m", "tests.support.programs.batch_program", folder, url]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "ready\n"
            yield process
        finally:
            process.kill()


async def test_a_shortened_batch_finishes_after_a_kill_and_pays_once(redis_server, redis, tmp_path):
    where = ("--dir", tmp_path / "shop")

    async def has_dead_letter():
        return "deleted 1 of the records" in await cleancut("dead-letters", "list", *where)

    add(redis, 0)
    with batch_process(tmp_path, redis_server.url) as process:
        async with Client(folder=tmp_path / "shop") as client:
            await until_booked(client, [0])
            await cleancut("epoch", "trigger", "--name", "before", *where)
            with redis.pipeline() as atomic:
                add(atomic, 1, 2, 3)
                ids = atomic.execute()
            await until_booked(client, [0, 1, 2, 3])
        redis.xdel("shop:orders", ids[0])
        await cleancut("epoch", "restore", "before", "--yes", *where)
        await until(has_dead_letter)
        (tmp_path / "crash").touch()
        await cleancut("dead-letters", "retry", "--all", *where)
        assert await until(process.poll) == -signal.SIGKILL
    with batch_process(tmp_path, redis_server.url):
        await cleancut("dead-letters", "retry", "--all", *where)  # the kill may have come before the retry was logged
        async with Client(folder=tmp_path / "shop") as client:
            await until_booked(client, [0, 2, 3])
    assert (tmp_path / "paid").read_text().split() == ["0", "1", "2", "3"]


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


async def test_missing_commands_of_a_read_only_user_are_named(redis_server, redis, tmp_path):
    redis.execute_command("ACL SETUSER", "ann", "on", ">hunter2", "~*", "+@read")
    add(redis, 0)
    async with start(tmp_path, redis_server.url.replace("//", "//ann:hunter2@")) as shop:
        assert "+multi +exec" in (await until_state(shop, "unavailable")).detail
        redis.execute_command("ACL SETUSER", "ann", "-@all", "+xinfo", "+xrange", "+xread", "+multi", "+exec")
        await until_booked(shop, [0])


def redis_process(folder, port, *options):
    config = folder / f"{port}.conf"
    config.write_text(f"port {port}\nbind 127.0.0.1\ndir {folder}\n")
    return Server([program("redis-server"), str(config), *map(str, options)], port)


async def test_a_sentinel_is_named(tmp_path):
    (port,) = free_ports(1)
    with redis_process(tmp_path, port, "--sentinel"):
        async with start(tmp_path, f"redis://127.0.0.1:{port}") as shop:
            assert "Sentinel" in (await until_state(shop, "unavailable")).detail


async def test_a_stream_on_another_node_of_a_cluster_is_named_and_stops_no_other(tmp_path):
    port, bus, other_port, other_bus = free_ports(4)
    with ExitStack() as stack:

        def start_node(port, bus):
            options = ["--cluster-enabled", "yes", "--cluster-port", bus, "--cluster-config-file", f"{port}.nodes"]
            stack.enter_context(redis_process(tmp_path, port, *options, "--cluster-require-full-coverage", "no"))
            return stack.enter_context(Redis("127.0.0.1", port))

        node = start_node(port, bus)
        other = start_node(other_port, other_bus)
        for owner, stream in ((node, "shop:orders"), (other, "refunds")):
            owner.cluster("ADDSLOTS", owner.cluster("KEYSLOT", stream))
        node.cluster("MEET", "127.0.0.1", other_port, other_bus)
        await until(lambda: node.cluster("INFO")["cluster_state"] == "ok")
        add(node, 0)

        source = RedisSource("orders", f"redis://127.0.0.1:{port}", streams=["refunds", "shop:orders"], route=route)
        async with worker(tmp_path / "shop", source) as shop:
            await until_booked(shop, [0])
            cause = f"stream refunds is on node 127.0.0.1:{other_port}"
            await until(lambda: any(cause in split.detail for split in splits_of(shop)))
