"""`KafkaSource` and `KafkaSink`. Tests with the `kafka` fixture need a broker: see `tests.brokers`."""

import asyncio
from contextlib import AsyncExitStack

import msgspec
import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import NewPartitions

from cleancut import Agent, ConfigError, Context, FencedError, Participant, handler
from cleancut.avro import AvroRecord
from cleancut.sinks import Expiry, FencingToken, OlderIncarnation, SinkError, SinkOutput
from cleancut.streams import Batch, Cursor, KafkaSink, KafkaSource, kafka_log
from cleancut.streams.kafka_writer import KafkaWriter
from protocol.restore.ancestry import Ancestry
from tests.brokers import Kafka
from tests.stream_shop import PAID, route, skip_deleted, splits_of, until_booked, until_state, worker
from tests.waiting import until


def outputs(*numbers):
    return [SinkOutput(f"{number:032x}", "account/ann", msgspec.msgpack.encode(number)) for number in numbers]


async def outcomes(sink, writer, batch):
    return [receipt.outcome.value for receipt in await sink.deliver(writer, batch)]


@pytest.fixture
async def new_sink(kafka):
    topic = kafka.topic()
    async with AsyncExitStack() as stack:

        async def create(writer, **settings):
            sink = KafkaSink("receipts", kafka.servers, topic=topic, **settings)
            stack.push_async_callback(sink.close)
            await sink.open(writer)
            return sink

        yield create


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


async def test_slow_partition_is_bounded_and_does_not_hold_up_another(monkeypatch):
    monkeypatch.setattr(kafka_log, "_BUFFERED_RECORDS_MAX", 10)
    monkeypatch.setattr(kafka_log, "_MESSAGES_AT_ONCE", 20)
    # librdkafka's own mock broker is enough for fetching.
    owner = Producer({"test.mock.num.brokers": 1, "log_level": 0})
    (broker,) = owner.list_topics("orders", timeout=30).brokers.values()
    kafka = Kafka(f"127.0.0.1:{broker.port}", None)
    kafka.produce("orders", range(100))
    kafka.produce("orders", [7], partition=1)
    log = await KafkaSource("orders", kafka.servers, topic="orders", route=route).connect(None)
    try:
        records, end = await log.read("0", Cursor(-1, -1), 1)
        assert (await log.read("1", Cursor(-1, -1), 5)).records[0].value == b"7"
        assert len(log._buffers[0].records) < 40
        while end.offset < 99:
            more, end = await log.read("0", end, 50)
            records += more
        assert [int(record.value) for record in records] == list(range(100))
    finally:
        await log.close()


@pytest.mark.thorough(but=["turn-False"])
@pytest.mark.parametrize(("durability", "batch"), [("turn", False), ("epoch", True)])
async def test_topic_to_topic_once_across_a_crash_and_a_new_partition(kafka, tmp_path, durability, batch):
    orders, receipts = kafka.topic(), kafka.topic()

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

    readings, copies = kafka.topic(), kafka.topic()
    producer = Producer(kafka.config)
    producer.produce(readings, Reading(number=700).encode())
    producer.flush(30)
    source = KafkaSource("readings", kafka.servers, topic=readings, route=decode, batch=batch)
    sink = KafkaSink("copies", kafka.servers, topic=copies)
    async with Participant(hosts=[Relay], sources=[source], sinks=[sink], folder=tmp_path / "relay", strict=True):
        values = await until(lambda: asyncio.to_thread(kafka.values, copies))
    assert [Reading.decode(value).number for value in values] == [700]


@pytest.mark.thorough
async def test_aborted_records_are_not_read_and_markers_are_no_lag(kafka, tmp_path):
    topic = kafka.topic()
    producer = Producer(kafka.config | {"transactional.id": topic})
    producer.init_transactions(30)
    for value, end in (("1", producer.commit_transaction), ("2", producer.abort_transaction)):
        producer.begin_transaction()
        producer.produce(topic, value)
        producer.flush(30)
        end(30)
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
async def test_broker_outage_needs_no_operator(kafka, tmp_path):
    if kafka.server is None:
        pytest.skip("the broker is not ours to stop")
    orders, receipts = kafka.topic(), kafka.topic()
    kafka.produce(orders, [0])
    source = KafkaSource("orders", kafka.servers, topic=orders, route=route)
    async with worker(tmp_path / "shop", source, KafkaSink("receipts", kafka.servers, topic=receipts)) as shop:
        await until(lambda: shop.statistics()["outputs_delivered"] == 1)
        kafka.server.stop()
        assert "refused" in (await until_state(shop, "unavailable")).detail
        kafka.server.start()
        kafka.produce(orders, [1])
        await until(lambda: shop.statistics()["outputs_delivered"] == 2)
    assert kafka.values(receipts) == [b"0", b"1"]


@pytest.mark.thorough
async def test_successor_aborts_an_open_transaction_and_writes_its_outputs_once(kafka, new_sink, monkeypatch):
    produce = KafkaWriter._produce

    def produce_and_die(self, *record):
        produce(self, *record)
        self._producer.flush(30)
        raise ConnectionError

    first, second = FencingToken("a", 1, 1), FencingToken("a", 1, 2)
    sink = await new_sink(first)
    await sink.deliver(first, outputs(1))
    with monkeypatch.context() as patch:
        patch.setattr(KafkaWriter, "_produce", produce_and_die)
        with pytest.raises(SinkError):
            await sink.deliver(first, outputs(2, 3))
    successor = await new_sink(second)
    assert await outcomes(successor, second, outputs(1, 2, 3)) == ["duplicate", "delivered", "delivered"]
    assert await outcomes(successor, second, outputs(3)) == ["duplicate"]
    assert await outcomes(await new_sink(second), second, outputs(2)) == ["duplicate"]
    assert kafka.values(sink.topic) == [b"1", b"2", b"3"]


@pytest.mark.thorough
async def test_racing_writers_write_each_output_once(kafka, new_sink):
    writers = [FencingToken(name, 1, 1) for name in "abc"]
    sinks = [await new_sink(writer) for writer in writers]
    for number in range(10):
        await asyncio.gather(*(outcomes(*pair, outputs(number)) for pair in zip(sinks, writers, strict=True)))
    assert kafka.values(sinks[0].topic) == [b"%d" % number for number in range(10)]
    changed = outputs(0)[0]._replace(payload=b"\x07")
    assert await outcomes(sinks[0], writers[0], [changed]) == ["diverged"]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("newer", "error"), [(FencingToken("b", 2, 2), OlderIncarnation), (FencingToken("a", 1, 2), FencedError)]
)
async def test_replaced_writer_is_fenced(kafka, new_sink, newer, error):
    old = FencingToken("a", 1, 1)
    zombie = await new_sink(old)
    await new_sink(newer)

    async def deliver_with_one_retry():
        try:
            await zombie.deliver(old, outputs(1))
        except SinkError:
            await zombie.deliver(old, outputs(1))

    with pytest.raises(error):
        await deliver_with_one_retry()
    assert kafka.values(zombie.topic) == []


@pytest.mark.thorough
async def test_tokens_expire_unless_a_rollback_has_abandoned_their_epoch(new_sink):
    writer = FencingToken("a", 1, 1)
    sink = await new_sink(writer, encode=lambda number: str(6 // number))
    batch = outputs(1, 2, 3, 0)
    assert await outcomes(sink, writer, batch) == ["delivered"] * 3 + ["refused"]
    for epoch in (1, 2):
        await sink.expire_tokens(Expiry("c", epoch, [batch[epoch - 1].token], 0, Ancestry(incarnation=1)))
    while await sink.expire_tokens(Expiry("c", 5, [], 4, Ancestry(incarnation=2, through=((1, 1),)))):
        pass
    assert await outcomes(await new_sink(writer), writer, batch) == ["delivered", "duplicate", "duplicate", "delivered"]


@pytest.mark.thorough
async def test_journal_with_a_retention_time_is_refused(kafka, new_sink):
    with pytest.raises(SinkError, match="to compact"):
        await new_sink(FencingToken("a", 1, 1), journal=kafka.topic())


async def test_batches_from_a_compacted_topic_are_refused(kafka, tmp_path):
    topic = kafka.topic(config={"cleanup.policy": "compact"})
    source = KafkaSource("orders", kafka.servers, topic=topic, route=route, batch=True)
    async with worker(tmp_path, source) as participant:
        await until(lambda: any("Remove batch=True" in split.detail for split in splits_of(participant)))
