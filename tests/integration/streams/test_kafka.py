"""`KafkaSource`, alone and from topic to topic. `conftest.py` starts the broker."""

import asyncio
import re
import secrets
import subprocess
import sys
from contextlib import asynccontextmanager, closing

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import NewPartitions

from cleancut import Agent, ConfigError, Context, Participant, handler
from cleancut.avro import AvroRecord
from cleancut.streams import Batch, Cursor, KafkaSink, KafkaSource, RecordsGone, kafka_log, kafka_topic
from simulations.processes.demo.ports import free_ports
from tests.support.programs.stream_shop import (
    PAID,
    Deposit,
    route,
    skip_deleted,
    splits_of,
    until_booked,
    until_state,
    worker,
)
from tests.support.servers.brokers import kafka_cluster
from tests.support.waiting import until

START = Cursor(-1, -1)


async def cleancut(*arguments):
    await asyncio.to_thread(subprocess.run, [sys.executable, "-m", "cleancut", *arguments], check=True)


@asynccontextmanager
async def open_log(servers, topic, **options):
    log = await KafkaSource("orders", servers, topic=topic, route=route, **options).connect(None)
    try:
        yield log
    finally:
        await log.close()


def open_transaction(kafka, topic, value):
    producer = Producer(kafka.config | {"transactional.id": f"{topic}.{value}"})
    producer.init_transactions(30)
    producer.begin_transaction()
    producer.produce(topic, value)
    producer.flush(30)
    return producer


@pytest.mark.parametrize(
    ("servers", "config", "cause"),
    [
        ("ann:hunter2@127.0.0.1:1", {}, "config="),
        ("127.0.0.1:1", {"sasl_plain_password": "hunter2"}, "sasl_plain_password"),
        ("127.0.0.1:1", {"security.protocol": "SSL", "ssl.ca.location": "/missing"}, "ssl.ca.location"),
        ("127.0.0.1:1", {"auto.offset.reset": "latest"}, "start='latest'"),
    ],
)
def test_wrong_settings_are_refused_without_showing_the_password(servers, config, cause):
    with pytest.raises(ConfigError, match=cause) as refusal:
        KafkaSource("orders", servers, topic="orders", route=route, config=config)
    assert "hunter2" not in str(refusal.value)


def test_tls_and_sasl_settings_reach_the_client():
    config = {"security.protocol": "SASL_SSL", "sasl.mechanism": "PLAIN", "sasl.username": "a", "sasl.password": "pw"}
    source = KafkaSource("orders", "127.0.0.1:1", topic="orders", route=route, config=config)
    assert config.items() <= source._settings.for_consumer("orders", reset="error").items()
    assert source.redactor.describe(OSError("bad pw")) == "OSError: bad ***"


async def test_slow_partition_is_bounded_and_does_not_hold_up_another(kafka, monkeypatch):
    monkeypatch.setattr(kafka_log, "_BUFFERED_RECORDS_MAX", 10)
    monkeypatch.setattr(kafka_log, "_MESSAGES_AT_ONCE", 20)
    topic = kafka.topic(2)
    kafka.produce(topic, range(100))
    kafka.produce(topic, [7], partition=1)
    async with open_log(kafka.servers, topic) as log:
        records, end = await log.read("0", START, 1)
        assert (await log.read("1", START, 5)).records[0].value == b"7"
        assert len(log._buffers[0].records) < 40
        while end.offset < 99:
            more, end = await log.read("0", end, 50)
            records += more
    assert [int(record.value) for record in records] == list(range(100))


async def test_record_has_its_timestamp_and_headers(kafka):
    topic = kafka.topic(config={"retention.ms": "-1"})
    producer = Producer(kafka.config)
    producer.produce(topic, "1", timestamp=1_700_000_000_250, headers={"trace": "a"})
    producer.flush(30)
    async with open_log(kafka.servers, topic) as log:
        (record,) = (await log.read("0", START, 5)).records
    assert record.timestamp == 1_700_000_000.25
    assert record.headers == {"trace": b"a"}


async def test_latest_starts_before_an_open_transaction_which_is_no_lag(kafka, tmp_path, monkeypatch):
    monkeypatch.setattr(kafka_log, "_LONG_TRANSACTION_SECONDS", 60)
    topic = kafka.topic()
    kafka.produce(topic, [0])
    producer = open_transaction(kafka, topic, "1")
    async with worker(tmp_path, KafkaSource("orders", kafka.servers, topic=topic, route=route, start="latest")) as shop:
        await until(lambda: [(split.position, split.lag) for split in splits_of(shop)] == [("0", 0)])
        producer.commit_transaction(30)
        kafka.produce(topic, [2])
        await until_booked(shop, [1, 2])


async def test_a_transaction_that_stays_open_is_shown_with_the_records_behind_it(kafka, tmp_path, monkeypatch):
    monkeypatch.setattr(kafka_log, "_LONG_TRANSACTION_SECONDS", 0.1)
    topic = kafka.topic()
    producer = open_transaction(kafka, topic, "0")
    kafka.produce(topic, [1, 2])
    async with worker(tmp_path, KafkaSource("orders", kafka.servers, topic=topic, route=route)) as shop:
        split = await until_state(shop, "paused")
        assert split.lag == 3
        assert "open transaction" in split.detail
        producer.abort_transaction(30)
        await until_booked(shop, [1, 2])
        await until(lambda: [(split.state, split.lag) for split in splits_of(shop)] == [("reading", 0)])


async def test_position_beyond_an_open_transaction_is_not_taken_for_truncation(kafka):
    topic = kafka.topic()
    producer = open_transaction(kafka, topic, "1")
    async with open_log(kafka.servers, topic) as log:
        await log._require_offset(0, 1)
        with pytest.raises(RecordsGone, match="truncated"):
            await log.read("0", Cursor(1, 1), 5)
    producer.abort_transaction(30)


async def test_missing_topic_is_named_and_read_once_it_exists(kafka, tmp_path):
    topic = f"missing-{secrets.token_hex(4)}"
    async with worker(tmp_path, KafkaSource("orders", kafka.servers, topic=topic, route=route)) as shop:
        assert f"topic {topic}: it does not exist" in (await until_state(shop, "unavailable")).detail
        kafka.produce(kafka.topic(name=topic), [0])
        await until_booked(shop, [0])


@pytest.mark.thorough(but=["plain connection"])
@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        pytest.param({"security.protocol": "PLAINTEXT"}, "expects TLS.* it is PLAINTEXT", id="plain connection"),
        pytest.param({"security.protocol": "SSL"}, "expects TLS or a login.* it is SSL", id="no login"),
        pytest.param({"sasl.password": "wrong"}, "invalid credentials", id="wrong password"),
        pytest.param({"ssl.ca.location": "probe"}, "certificate verify failed", id="unknown authority"),
    ],
)
async def test_wrong_connection_is_named(secure_kafka, monkeypatch, changes, cause):
    monkeypatch.setattr(kafka_topic, "TIMEOUT_SECONDS", 2)
    cluster = secure_kafka.cluster
    async with open_log(cluster.secure_servers, "orders", config=cluster.login("shop") | changes) as log:

        async def is_named():
            with pytest.raises(ConnectionError) as failure:
                await log.splits()
            return re.search(cause, str(failure.value))

        await until(is_named)


async def test_missing_rights_are_named_at_each_attempt_and_the_documented_ones_suffice(secure_kafka):
    kafka = secure_kafka
    cluster = secure_kafka.cluster
    topic = kafka.topic()
    kafka.produce(topic, [0])
    async with open_log(cluster.secure_servers, topic, config=cluster.login("shop")) as log:
        with pytest.raises(ConnectionError, match="Read and Describe"):
            await log.splits()
        kafka.allow("shop", "DESCRIBE", "TOPIC", topic)
        await log.splits()
        for _ in range(2):
            with pytest.raises(ConnectionError, match="Read and Describe"):
                await asyncio.wait_for(log.read("0", START, 5), 30)
    kafka.allow("shop", "READ", "TOPIC", topic)
    # A new consumer reports that it has no right for its group, which must not fail a read.
    async with open_log(cluster.secure_servers, topic, config=cluster.login("shop")) as log:
        records, end = await log.read("0", START, 5)
        kafka.produce(topic, [1])
        records += (await log.read("0", end, 5)).records
    assert [record.value for record in records] == [b"0", b"1"]


async def test_lag_group_gets_the_offsets_once_it_may(secure_kafka, tmp_path, caplog):
    kafka = secure_kafka
    cluster = secure_kafka.cluster
    topic = group = kafka.topic(2)
    kafka.allow("shop", "READ DESCRIBE", "TOPIC", topic)
    kafka.produce(topic, [0, 1])
    login = cluster.login("shop")
    source = KafkaSource("orders", cluster.secure_servers, topic=topic, route=route, config=login, lag_group=group)
    async with worker(tmp_path, source) as shop:
        await until_booked(shop, [0, 1])
        await until(lambda: "Read on the group" in caplog.text)
        kafka.allow("shop", "READ", "GROUP", group)
        await until(lambda: kafka.group_offsets(group, topic) == {0: 2, 1: 0})
        kafka.produce(topic, [2], partition=1)
        await until_booked(shop, [0, 1, 2])
    assert kafka.group_offsets(group, topic) == {0: 2, 1: 1}


@pytest.mark.thorough
async def test_lag_group_is_neither_read_nor_moved_by_a_fork(kafka, tmp_path):
    topic = group = kafka.topic()
    kafka.produce(topic, [0])
    with closing(Consumer(kafka.config | {"group.id": group})) as consumer:
        consumer.commit(offsets=[TopicPartition(topic, 0, 1)], asynchronous=False)
    source = KafkaSource("orders", kafka.servers, topic=topic, route=route, lag_group=group)
    async with worker(tmp_path / "shop", source) as shop:
        await until_booked(shop, [0])
    await cleancut("epoch", "fork", "latest", "--into", tmp_path / "trial", "--dir", tmp_path / "shop")
    kafka.produce(topic, [1])
    async with worker(tmp_path / "trial", source) as fork:
        await until(lambda: [split.records for split in splits_of(fork)] == [2])
    assert kafka.group_offsets(group, topic) == {0: 1}


@pytest.mark.thorough
async def test_lag_group_leaves_the_offsets_of_active_consumers_alone(kafka, tmp_path, caplog):
    topic = group = kafka.topic()
    kafka.produce(topic, [0])
    with closing(Consumer(kafka.config | {"group.id": group, "enable.auto.commit": False})) as consumer:
        consumer.subscribe([topic])
        await until(lambda: consumer.poll(0) or consumer.assignment())
        async with worker(tmp_path, KafkaSource("orders", kafka.servers, topic=topic, route=route, lag_group=group)):
            await until(lambda: "choose an unused name" in caplog.text)
    assert kafka.group_offsets(group, topic) == {}


@pytest.mark.thorough
async def test_lag_group_does_not_hold_up_a_stop_while_the_broker_is_down(caplog):
    (port,) = free_ports(1)
    async with open_log(f"127.0.0.1:{port}", "orders", lag_group="shop") as log:
        await log.advanced("0", Cursor(4, 4))
    assert "has not confirmed the last commit" in caplog.text


@pytest.mark.parametrize("records", [0, 5])
async def test_recreated_topic_is_not_read_or_called_truncated_under_its_old_id(kafka, records):
    topic = kafka.topic()
    kafka.produce(topic, range(3))
    async with open_log(kafka.servers, topic) as log:
        before = (await log.splits())["0"]
        kafka.admin.delete_topics([topic])[topic].result()
        kafka.produce(kafka.topic(name=topic), range(records))
        with pytest.raises(ConnectionError, match="created again"):
            await log.read("0", before.end, 5)
        assert (await log.splits())["0"].identity != before.identity


@pytest.mark.thorough(but=["turn-False"])
@pytest.mark.parametrize(("durability", "batch"), [("turn", False), ("epoch", True)])
async def test_topic_to_topic_once_across_a_crash_and_a_new_partition(kafka, tmp_path, durability, batch):
    orders = kafka.topic()
    receipts = kafka.topic()

    def start():
        source = KafkaSource("orders", kafka.servers, topic=orders, route=route, batch=batch)
        sink = KafkaSink("receipts", kafka.servers, topic=receipts)
        return worker(tmp_path / "shop", source, sink, durability=durability)

    kafka.produce(orders, range(20))
    async with start() as first:
        await until_booked(first, range(20))
        await first.abort()
    kafka.produce(orders, range(20, 30))
    async with start() as second:
        await until_booked(second, range(30))
        kafka.admin.create_partitions([NewPartitions(orders, 2)])[orders].result()
        kafka.produce(orders, [30], partition=1)
        await until_booked(second, range(31))
        await second.wait_quiet()
        await until(lambda: not second.statistics()["outputs_waiting"])
    assert [int(value) for value in kafka.values(receipts)] == PAID == list(range(31))


NUMBER = {"type": "record", "name": "Reading", "fields": [{"name": "number", "type": "int"}]}


class Reading(AvroRecord, schema=NUMBER): ...


@pytest.mark.thorough
@pytest.mark.parametrize("batch", [False, True])
async def test_avro_from_topic_to_topic(kafka, tmp_path, batch):
    class Relay(Agent, kind="relay"):
        @handler
        def on_reading(self, ctx: Context, readings: Reading | Batch[Reading]) -> None:
            for reading in readings if batch else [readings]:
                ctx.emit("copies", reading.encode())

    def decode(record):
        return "relay/a", Reading.decode(record.value)

    readings = kafka.topic()
    copies = kafka.topic()
    producer = Producer(kafka.config)
    producer.produce(readings, Reading(number=700).encode())
    producer.flush(30)
    source = KafkaSource("readings", kafka.servers, topic=readings, route=decode, batch=batch)
    sink = KafkaSink("copies", kafka.servers, topic=copies)
    async with Participant(hosts=[Relay], sources=[source], sinks=[sink], folder=tmp_path / "relay"):
        values = await until(lambda: asyncio.to_thread(kafka.values, copies))
    assert [Reading.decode(value).number for value in values] == [700]


@pytest.mark.thorough
async def test_aborted_records_are_not_read_and_markers_are_no_lag(kafka, tmp_path):
    topic = kafka.topic()
    open_transaction(kafka, topic, "1").commit_transaction(30)
    open_transaction(kafka, topic, "2").abort_transaction(30)
    async with worker(tmp_path / "shop", KafkaSource("orders", kafka.servers, topic=topic, route=route)) as shop:
        await until(lambda: [(split.lag, split.records) for split in splits_of(shop)] == [(0, 1)])
        await until_booked(shop, [1])


@pytest.mark.thorough
async def test_deleted_records_and_a_recreated_topic_stop_the_partition(kafka, tmp_path):
    topic = kafka.topic()
    source = KafkaSource("orders", kafka.servers, topic=topic, route=route)
    kafka.produce(topic, [0])
    async with worker(tmp_path / "shop", source) as shop:
        await until_booked(shop, [0])
    kafka.produce(topic, [1, 2, 3])
    for future in kafka.admin.delete_records([TopicPartition(topic, 0, 3)]).values():
        future.result()
    async with worker(tmp_path / "shop", source) as shop:
        assert "offsets 1 to 2" in await skip_deleted(shop)
        await until_booked(shop, [0, 3])
        kafka.admin.delete_topics([topic])[topic].result()
        kafka.produce(kafka.topic(name=topic), [4])
        await skip_deleted(shop)
        await until_booked(shop, [0, 3, 4])
    assert PAID == [0, 3, 4]


@pytest.mark.thorough
@pytest.mark.parametrize("loss", ["retention", "compaction"])
async def test_restore_past_deleted_records_repeats_no_batch(kafka, tmp_path, loss):
    class Till(Agent, kind="till"):
        @handler
        async def on_batch(self, ctx: Context, numbers: Batch[Deposit]) -> None:
            await ctx.step(pay_all, [deposit.number for deposit in numbers])
            for deposit in numbers:
                ctx.emit("receipts", deposit.number)

    async def pay_all(numbers):
        PAID.extend(numbers)

    async def send_batch(first, keys):
        producer = Producer(kafka.config | {"linger.ms": 1000})
        producer.list_topics(orders, timeout=30)
        for number, key in enumerate(keys, first):
            producer.produce(orders, str(number), key)
        producer.flush(30)
        await until(lambda: first + len(keys) - 1 in PAID)

    compacted = {"cleanup.policy": "compact", "segment.ms": "1", "min.cleanable.dirty.ratio": "0"}
    orders = kafka.topic(config=compacted if loss == "compaction" else {})
    receipts = kafka.topic()
    source = KafkaSource(
        "orders", kafka.servers, topic=orders, route=lambda record: ("till/a", Deposit(int(record.value))), batch=True
    )
    sink = KafkaSink("receipts", kafka.servers, topic=receipts)
    where = ("--dir", tmp_path / "shop")
    async with Participant(hosts=[Till], sources=[source], sinks=[sink], folder=where[1]) as shop:
        await send_batch(0, "z")
        await cleancut("epoch", "trigger", "--name", "before", *where)
        # Compaction removes 1, the first record of its batch, and the whole batch of 4 and 5.
        for first, keys in ((1, "abc"), (4, "de"), (6, "ade"), (9, "f"), (10, "g")):
            await send_batch(first, keys)
        # A restore discards undelivered outputs with their turns. test_deleted_records.py covers that order.
        await until(lambda: b"10" in kafka.values(receipts))
        if loss == "compaction":
            await until(lambda: [int(value) for value in kafka.values(orders)] == [0, 2, 3, *range(6, 11)])
        else:
            for future in kafka.admin.delete_records([TopicPartition(orders, 0, 2)]).values():
                future.result()
        await cleancut("epoch", "restore", "before", "--yes", *where)
        if loss == "retention":
            assert "offsets 1 to 1" in await skip_deleted(shop)
        await send_batch(11, "h")
        await until(lambda: b"11" in kafka.values(receipts))
        (remains,) = shop.dead_letters
        assert "deleted 1 of the records" in remains.reason
    assert [int(value) for value in kafka.values(receipts)] == PAID == list(range(12))


@pytest.mark.thorough
@pytest.mark.timeout(300)
async def test_broker_outage_needs_no_operator(tmp_path):
    with kafka_cluster(tmp_path / "kafka") as kafka:
        orders = kafka.topic()
        receipts = kafka.topic()
        kafka.produce(orders, [0])
        source = KafkaSource("orders", kafka.servers, topic=orders, route=route, lag_group="shop")
        async with worker(tmp_path / "shop", source, KafkaSink("receipts", kafka.servers, topic=receipts)) as shop:
            await until(lambda: shop.statistics()["outputs_delivered"] == 1)
            await asyncio.to_thread(kafka.cluster.stop, 0)
            await until(lambda: any("refused" in split.detail for split in splits_of(shop)))
            await asyncio.to_thread(kafka.cluster.start, 0)
            kafka.produce(orders, [1])
            await until(lambda: shop.statistics()["outputs_delivered"] == 2)

            async def is_committed():
                return await asyncio.to_thread(kafka.group_offsets, "shop", orders) == {0: 2}

            await until(is_committed)
        assert kafka.values(receipts) == [b"0", b"1"]


@pytest.mark.thorough
@pytest.mark.timeout(400)
async def test_partition_without_a_leader_stops_only_itself(tmp_path):
    with kafka_cluster(tmp_path / "kafka", 3) as kafka:
        topic = kafka.topic(3, replica_assignment=[[0], [1], [2]])
        for partition in range(3):
            kafka.produce(topic, [partition], partition, key=str(partition))
        kafka.cluster.stop(2)
        async with worker(tmp_path / "shop", KafkaSource("orders", kafka.servers, topic=topic, route=route)) as shop:

            def states():
                return {split.split: (split.state, split.lag) for split in splits_of(shop)}

            await until(lambda: states() == {"0": ("reading", 0), "1": ("reading", 0), "2": ("unavailable", None)})
            assert f"partition 2 of {topic} has no leader" in (await until_state(shop, "unavailable")).detail
            await until(lambda: sorted(PAID) == [0, 1])
            await asyncio.to_thread(kafka.cluster.start, 2)
            await until(lambda: sorted(PAID) == [0, 1, 2])
            await until(lambda: states()["2"] == ("reading", 0))
