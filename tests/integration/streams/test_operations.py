"""Sources as an operator sees them: commands, metrics, forks, fleets of real processes, and the example."""

import json
import signal
import subprocess
import sys
from contextlib import closing

import aiohttp
import pytest
from redis import Redis

from cleancut import Client, Participant
from cleancut.sinks import MemorySink
from cleancut.streams import MemorySource, PostgresInbox, QueueSource, Record
from cleancut.testing import Cluster
from protocol.keys import ClusterKeys, read_secret
from tests.integration.streams.mqtt_rig import broker, publish
from tests.integration.streams.source_cli import cleancut
from tests.support.clusters.cli_cluster import ROOT, CliCluster
from tests.support.programs.stream_program import STREAMS
from tests.support.programs.stream_shop import (
    PAID,
    Account,
    Deposit,
    ListQueue,
    route,
    splits_of,
    until_booked,
    until_state,
    worker,
)
from tests.support.servers.databases import postgresql_server
from tests.support.waiting import until

__all__ = ["broker"]  # Imported fixtures.


APP = [Account, MemorySource("orders", route=route)]
AGENTS = [Account]


async def test_commands_show_position_and_lag_and_continue_a_stopped_split(tmp_path):
    source = MemorySource("orders", route=route)
    source.append(0, split="eu/1")
    where = ("--dir", tmp_path / "shop")
    async with worker(tmp_path / "shop", source, http="127.0.0.1:0") as shop:
        await until_booked(shop, [0])
        source.append(1, split="eu/1")
        source.append(2, split="eu/1")
        source.trim(2, split="eu/1")

        async def is_listed():
            return "orders eu/1 0 1 2 stopped" in await cleancut("sources", *where)

        await until(is_listed)
        status = await cleancut("status", *where)
        assert "lag 2; 0 at -1; eu/1 at 0" in status
        assert "cleancut sources continue source.orders/eu%2F1" in status
        token = ClusterKeys.from_secret(read_secret(shop.config.secret_file)).token("viewer")
        headers = {"Authorization": f"Bearer {token}"}
        async with aiohttp.request("GET", f"http://{shop.http_address}/metrics", headers=headers) as metrics:
            assert 'cleancut_source_lag{split="orders/eu/1"} 2' in await metrics.text()
        assert "continues" in await cleancut("sources", "continue", "source.orders/eu%2F1", *where)
        await until_booked(shop, [0, 2])
    assert "orders eu/1 2 2" in await cleancut("epoch", "show", "latest", *where)


@pytest.mark.thorough
async def test_check_loads_the_readers_of_a_source(tmp_path):
    async with worker(tmp_path / "shop", MemorySource("orders", [0], route=route)) as shop:
        await until_booked(shop, [0])
    app = "tests.integration.streams.test_operations:APP"
    report = json.loads(await cleancut("check", "--app", app, "--dir", tmp_path / "shop", "--json"))
    assert report["findings"] == []


async def test_check_without_a_source_asks_for_it_and_restore_check_states_its_limit(tmp_path):
    where = ("--dir", tmp_path / "shop")
    source = MemorySource("orders", [0], route=route)
    async with worker(tmp_path / "shop", source) as shop:
        await until_booked(shop, [0])
        await cleancut("epoch", "trigger", "--name", "saved", *where)
        source.append(1)
        await until_booked(shop, [0, 1])
        said = await cleancut("check", "--app", "tests.integration.streams.test_operations:AGENTS", *where)
        assert "add the source orders to that list" in said
        assert "forget" not in said
        assert "GIVE_UP" not in said
        assert "no broker was asked" in await cleancut("epoch", "restore", "saved", "--check", *where)


async def test_erasure_removes_the_raw_records_of_only_its_agent(tmp_path):
    folder = tmp_path / "shop"
    queue = ListQueue(Record(b"ann", b"1111111111", position="a"), Record(b"bob", b"2222222222", position="b"))
    async with worker(folder, queue) as shop:
        await until_booked(shop, [2222222222], "account/bob")
        await shop.client.forget_agents("account/a*")
        await shop.client.erase_agents("account/a*")
    stored = b"".join(file.read_bytes() for file in folder.rglob("*.log"))
    assert b"1111111111" not in stored
    assert b"2222222222" in stored


async def test_queue_record_that_a_new_route_moves_is_not_paid_again(tmp_path):
    queue = ListQueue(Record(b"Ann", b"1", position="a"))
    async with Cluster(
        hosts=[Account], sources=[queue], sinks=[MemorySink("receipts")], local=str(tmp_path)
    ) as cluster:
        await until(lambda: PAID)
        queue.route = lambda _: ("account/ann", Deposit(1))
        await cluster.restore(None)
        await cluster.wait_quiet()
        assert PAID == [1]
        assert "reroute=True" in str(cluster.dead_letters)


class CountedQueue(QueueSource):
    connections = 0

    async def connect(self, host):
        self.connections += 1
        raise ConnectionError


@pytest.mark.thorough
@pytest.mark.parametrize("live", [False, True])
async def test_fork_never_connects_to_a_queue_and_reads_a_log_only_in_a_dry_run(tmp_path, live):
    log = MemorySource("orders", [0], route=route, batch=True)
    queue = CountedQueue("queue", route=route)
    settings = {"hosts": [Account], "sources": [log, queue], "sinks": [MemorySink("receipts")]}
    async with Participant(folder=tmp_path / "shop", **settings) as shop:
        await until_booked(shop, [0])
    if live:
        print(await cleancut("epoch", "export", "latest", "-o", tmp_path / "saved", "--dir", tmp_path / "shop"))
        print(await cleancut("epoch", "import", tmp_path / "saved", "--live", "--trust", "--into", tmp_path / "trial"))
    else:
        print(await cleancut("epoch", "fork", "latest", "--into", tmp_path / "trial", "--dir", tmp_path / "shop"))
    log.append(1)
    queue.connections = 0
    async with Participant(folder=tmp_path / "trial", **settings) as fork:
        expected = [("fork", 0) if live else ("reading", 2), ("fork", 0)]
        await until(lambda: [(split.state, split.records) for split in splits_of(fork)] == expected)
        queue.in_fork = fork.config.cluster
    assert queue.connections == 0
    assert PAID == [0]
    async with Participant(folder=tmp_path / "trial", **settings) as fork:
        await until_state(fork, "unavailable" if live else "fork")


@pytest.mark.thorough
@pytest.mark.timeout(300)
@pytest.mark.parametrize("mode", ["database", "raft"])
async def test_fleet_reads_all_sources_once_through_a_kill_and_a_scale_down(
    mode, tmp_path, redis_server, broker, kafka
):
    with (
        postgresql_server() as server,
        Redis.from_url(redis_server.url) as redis,
        closing(CliCluster(tmp_path / "cluster", 1)) as cluster,
    ):
        url = f"postgresql://postgres@127.0.0.1:{server.port}/postgres"
        topic = kafka.topic()
        servers = {"redis": redis_server.url, "inbox": url, "mqtt": broker.url, "kafka": kafka.servers, "topic": topic}
        place = {"database": url} if mode == "database" else {"folder": str(cluster.folder)}
        flags = ("--database", url) if mode == "database" else ("--dir", cluster.folder)

        def start(name):
            own = {} if mode == "database" else {"id": name, "effects": redis_server.url}
            command = [sys.executable, "-m", "tests.support.programs.stream_program", json.dumps(servers | place | own)]
            cluster.run(name, command, until="ready")

        async def produce(numbers):
            kafka.produce(topic, numbers, key="kafka")
            await publish(broker, numbers)
            with server.connect() as connection:
                inbox = PostgresInbox("inbox", url)
                for number in numbers:
                    inbox.enqueue(connection, "account/inbox", Deposit(number))
                    for stream in STREAMS:
                        redis.xadd(stream, {"key": stream, "value": number})

        async def is_spread():
            splits = json.loads(await cleancut("sources", "--json", *flags))["splits"]
            reading = [split["participant"] for split in splits if split["state"] == "reading"]
            return len(reading) == 9 and len(set(reading)) == 2

        if mode == "raft":
            cluster.start("c1")
        start("a")
        start("b")
        await until(is_spread)
        await produce(range(20))
        cluster.end("a", signal.SIGKILL)
        await produce(range(20, 40))
        start("a")
        await until(is_spread)
        await produce(range(40, 60))
        assert cluster.end("b") == 0
        await produce(range(60, 70))
        async with Client(**place) as client:
            for name in ("kafka", "mqtt", "inbox", *STREAMS):
                await until_booked(client, range(70), f"account/{name}")


@pytest.mark.thorough
@pytest.mark.parametrize("fixture", ["kafka", "redis_server"])
def test_example_reads_again_from_a_savepoint_without_a_second_charge(request, fixture):
    server = request.getfixturevalue(fixture)
    command = [sys.executable, "examples/payments.py", server.servers if fixture == "kafka" else server.url]
    output = subprocess.check_output(command, cwd=ROOT, text=True, timeout=100)
    assert "with the bug: 501 points, charges [100, 200, 300], new receipts: 2" in output
    assert "read again: 6 points, charges [100, 200, 300], new receipts: 0" in output
