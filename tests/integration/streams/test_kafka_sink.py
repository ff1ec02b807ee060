"""`KafkaSink` on Apache Kafka: its transactions, its journal, what the broker refuses, and wrong set-ups."""

import asyncio
import secrets
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass

import msgspec
import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource

from cleancut import Agent, ConfigError, Context, FencedError, Participant, handler
from cleancut.sinks import BatchRefused, Expiry, FencingToken, OlderIncarnation, SinkError, SinkOutput
from cleancut.streams import KafkaSink, kafka_plain_writer, kafka_writer
from cleancut.streams.kafka_settings import KafkaSettings
from cleancut.streams.kafka_writer import KafkaWriter
from protocol.restore.ancestry import Ancestry
from tests.support.servers.brokers import kafka_cluster
from tests.support.waiting import until

WRITER = FencingToken("a", 1, 1)


@dataclass
class Emit:
    values: list[str]


class Emitter(Agent, kind="emitter"):
    @handler
    def on_emit(self, ctx: Context, emit: Emit) -> None:
        for value in emit.values:
            ctx.emit("receipts", value)


def outputs(*numbers):
    return [SinkOutput(f"{number:032x}", "account/ann", msgspec.msgpack.encode(number)) for number in numbers]


async def outcomes(sink, writer, batch):
    return [receipt.outcome.value for receipt in await sink.deliver(writer, batch)]


@pytest.fixture
async def new_sink(kafka):
    defaults = {"servers": kafka.servers, "topic": kafka.topic()}
    async with AsyncExitStack() as stack:

        async def create(writer, **settings):
            sink = KafkaSink("receipts", **(defaults | settings))
            stack.push_async_callback(sink.close)
            await sink.open(writer)
            return sink

        yield create


# --- transactions and the journal -------------------------------------------------------------------------------------


@pytest.mark.thorough
async def test_successor_aborts_an_open_transaction_and_writes_its_outputs_once(kafka, new_sink, monkeypatch):
    def die(*_):
        raise ConnectionError

    first = FencingToken("a", 1, 1)
    second = FencingToken("a", 1, 2)
    sink = await new_sink(first)
    await sink.deliver(first, outputs(1))
    with monkeypatch.context() as patch:
        patch.setattr(KafkaWriter, "_commit", die)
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


async def test_writer_that_loses_a_race_aborts_and_writes_only_the_rest(kafka, new_sink, monkeypatch):
    rival = FencingToken("b", 1, 1)
    loser = await new_sink(WRITER)
    winner = await new_sink(rival)
    loop = asyncio.get_running_loop()
    await_turn = KafkaWriter._await_turn

    def let_the_rival_go_first(self, *arguments):
        monkeypatch.undo()
        asyncio.run_coroutine_threadsafe(winner.deliver(rival, outputs(1)), loop).result()
        return await_turn(self, *arguments)

    monkeypatch.setattr(KafkaWriter, "_await_turn", let_the_rival_go_first)
    assert await outcomes(loser, WRITER, outputs(1, 2)) == ["duplicate", "delivered"]
    assert kafka.values(loser.topic) == [b"1", b"2"]


@pytest.mark.thorough
async def test_a_turn_does_not_wait_for_an_empty_fetch(kafka, new_sink, monkeypatch):
    writers = [WRITER, FencingToken("b", 1, 1)]
    sinks = [await new_sink(writer, config={"fetch.wait.max.ms": 4_000}) for writer in writers]
    monkeypatch.setattr(kafka_writer, "TIMEOUT_SECONDS", 3)
    for number, turn in enumerate((0, 0, 1, 0, 1, 1)):
        assert await outcomes(sinks[turn], writers[turn], outputs(number)) == ["delivered"]


async def test_journal_of_an_earlier_release_is_honoured(kafka, new_sink):
    journal = kafka.topic(config={"cleanup.policy": "compact"})
    known, changed, _ = batch = outputs(1, 2, 3)
    producer = Producer(kafka.config)
    for key, entry in (
        ("writer/a", ["writer", "a", 1, 1]),
        ("0123456789abcdef", ["delivered", {known.token: known.digest[:8], changed.token: b"other..."}]),
        (f"settled/1/{known.token}", ["settled", 1, 1, [known.token]]),
    ):
        producer.produce(journal, msgspec.msgpack.encode(entry), key=f"/receipts/{key}")
    assert producer.flush(30) == 0
    sink = await new_sink(WRITER, journal=journal)
    assert await outcomes(sink, WRITER, batch) == ["duplicate", "diverged", "delivered"]
    assert sink.alert is None


async def test_headers_are_written_and_invalid_ones_refuse_only_their_output(kafka, new_sink):
    headers = {1: {"text": "é", "raw": b"\xff", "number": 7, "null": None}, 2: {5: "x"}, 3: None}
    sink = await new_sink(WRITER, headers=headers.get)
    assert await outcomes(sink, WRITER, outputs(1, 2, 3)) == ["delivered", "refused", "delivered"]
    with closing(Consumer(kafka.config | {"group.id": "test"})) as consumer:
        consumer.assign([TopicPartition(sink.topic, 0, OFFSET_BEGINNING)])
        first, second = consumer.consume(2, 30)
    assert first.headers() == [("text", "é".encode()), ("raw", b"\xff"), ("number", b"7"), ("null", None)]
    assert not second.headers()


# --- refusals ---------------------------------------------------------------------------------------------------------


@pytest.mark.thorough(but=["too large"])
@pytest.mark.parametrize("cause", ["too large", "no key", "too many"])
async def test_only_an_output_that_the_broker_refuses_alone_is_set_aside(kafka, tmp_path, cause):
    topic = kafka.topic(config={"max.message.bytes": "10000", "cleanup.policy": "compact"})
    good = [f"{number:02000}" for number in range(12 if cause == "too many" else 3)]
    bad = {"too large": ["x" * 20_000], "no key": ["keyless"], "too many": []}[cause]
    sink = KafkaSink("receipts", kafka.servers, topic=topic, key=lambda text: None if text == "keyless" else text[-9:])
    async with Participant(hosts=[Emitter], sinks=[sink], folder=tmp_path) as shop:
        await shop.call("emitter/a", Emit([*good[:2], *bad, *good[2:]]))
        await until(lambda: shop.statistics()["outputs_delivered"] == len(good))
        assert [topic in letter.reason for letter in shop.dead_letters] == [True] * len(bad)
        assert shop.statistics()["outputs_failures"] == 0
    assert kafka.values(topic) == [text.encode() for text in good]


@pytest.mark.thorough
async def test_refusal_is_recognized_while_other_records_are_still_queued(kafka, new_sink):
    topic = kafka.topic(3, config={"max.message.bytes": "70000"})
    sink = await new_sink(WRITER, topic=topic, key=str, encode=lambda number: "x" * (200 if number else 90_000))
    for _ in range(3):
        with pytest.raises(BatchRefused, match="MSG_SIZE_TOO_LARGE"):
            await sink.deliver(WRITER, outputs(*range(4_096)))
    assert await outcomes(sink, WRITER, outputs(*range(1, 4_096))) == ["delivered"] * 4_095
    assert sum(len(kafka.values(topic, partition)) for partition in range(3)) == 4_095


@pytest.mark.thorough
async def test_output_that_the_client_refused_is_written_by_its_retry(kafka, new_sink):
    limited = await new_sink(WRITER, config={"message.max.bytes": 1_000}, encode=lambda number: "x" * number)
    assert await outcomes(limited, WRITER, outputs(1, 2_000)) == ["delivered", "refused"]
    fixed = await new_sink(WRITER, encode=lambda number: "x" * number)
    assert await outcomes(fixed, WRITER, outputs(1, 2_000)) == ["duplicate", "delivered"]
    assert [len(value) for value in kafka.values(fixed.topic)] == [1, 2_000]


@pytest.mark.thorough
async def test_outage_in_encode_is_retried(new_sink):
    def encode(_):
        raise ConnectionRefusedError("the schema registry is down")

    with pytest.raises(SinkError, match="registry is down") as failure:
        await (await new_sink(WRITER, encode=encode)).deliver(WRITER, outputs(1))
    assert not isinstance(failure.value, BatchRefused)


# --- other brokers, imitated, and delivery without transactions -------------------------------------------------------


async def test_broker_that_lists_neither_replicas_nor_their_minimum_gets_a_journal(kafka, new_sink, monkeypatch):
    class Reticent(AdminClient):
        def describe_configs(self, *arguments, **options):
            futures = super().describe_configs(*arguments, **options)
            for future in futures.values():
                del future.result()["min.insync.replicas"]
            return futures

        def list_topics(self, name, **options):
            cluster = super().list_topics(name, **options)
            for partition in cluster.topics[name].partitions.values():
                partition.replicas = []
            return cluster

    monkeypatch.setattr("cleancut.streams.kafka_sink_topics.AdminClient", Reticent)
    assert await outcomes(await new_sink(WRITER), WRITER, outputs(1)) == ["delivered"]
    restarted = await new_sink(WRITER)
    assert await outcomes(restarted, WRITER, outputs(1)) == ["duplicate"]
    assert restarted.alert is None


@pytest.mark.thorough
async def test_broker_whose_transactions_begin_with_an_offset_of_their_own_names_the_option(new_sink, monkeypatch):
    append_now = KafkaWriter._append_now

    def as_at_redpanda(self, key, entry):
        self._append("begin", None)
        return append_now(self, key, entry)

    monkeypatch.setattr(KafkaWriter, "_append_now", as_at_redpanda)
    with pytest.raises(SinkError, match='pass delivery="at-least-once"'):
        await new_sink(WRITER.of("redpanda"))


async def test_at_least_once_needs_only_the_right_to_write_and_marks_each_copy(secure_kafka, new_sink):
    kafka = secure_kafka
    topic = kafka.topic()
    kafka.allow("guest", "WRITE", "TOPIC", topic)
    login = {"servers": kafka.cluster.secure_servers, "config": kafka.cluster.login("guest")}
    sink = await new_sink(WRITER, topic=topic, delivery="at-least-once", headers=lambda _: {"type": "paid"}, **login)
    (output,) = outputs(1)
    for _ in range(2):
        assert await outcomes(sink, WRITER, [output]) == ["delivered"]
    with closing(Consumer(kafka.config | {"group.id": "test"})) as consumer:
        consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
        headers = [message.headers() for message in consumer.consume(2, 30)]
    assert headers == [[("type", b"paid"), ("cleancut-token", output.token.encode())]] * 2


async def test_at_least_once_keeps_the_order_around_a_refused_output_and_repeats_none(kafka, tmp_path):
    topic = kafka.topic(config={"max.message.bytes": "70000", "cleanup.policy": "compact"})
    good = [f"{number:01000}" for number in range(200)]
    keys = {text: text[-9:] for text in good} | {"x" * 80_000: "large"}
    sink = KafkaSink("receipts", kafka.servers, topic=topic, key=keys.get, delivery="at-least-once")
    async with Participant(hosts=[Emitter], sinks=[sink], folder=tmp_path) as shop:
        await shop.call("emitter/a", Emit([*good[:70], "keyless", *good[70:150], "x" * 80_000, *good[150:]]))
        await until(lambda: shop.statistics()["outputs_delivered"] == len(good))
        assert len(shop.dead_letters) == 2
    assert kafka.values(topic) == [text.encode() for text in good]


async def test_at_least_once_keeps_the_receipts_from_before_an_outage(kafka, new_sink, monkeypatch):
    class FallsSilent(Producer):
        has_flushed = False

        def flush(self, seconds):
            if self.has_flushed:
                return len(self)
            self.has_flushed = True
            return super().flush(seconds)

    monkeypatch.setattr(kafka_plain_writer, "Producer", FallsSilent)
    # Each of these outputs needs a request of its own.
    sink = await new_sink(WRITER, delivery="at-least-once", encode=lambda number: str(number).ljust(40_000))
    first, second = outputs(1, 2)
    with pytest.raises(SinkError, match="does not answer") as failure:
        await sink.deliver(WRITER, [first, second])
    assert not isinstance(failure.value, BatchRefused)
    assert list(failure.value.receipts) == [first.token]
    await sink.deliver(WRITER, [second])
    assert [int(value) for value in kafka.values(sink.topic)] == [1, 2]


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"delivery": "once"}, "must be 'exactly-once' or"),
        ({"journal": "tokens"}, "keeps no journal"),
        ({"config": {"acks": 0}}, "could be lost"),
        ({"config": {"transactional.id": "shop"}}, "no transactions"),
    ],
)
def test_settings_that_contradict_at_least_once_are_refused(settings, cause):
    with pytest.raises(ConfigError, match=cause):
        KafkaSink("receipts", "127.0.0.1:1", topic="receipts", **{"delivery": "at-least-once"} | settings)


@pytest.mark.parametrize("name", ["delivery.timeout.ms", "message.timeout.ms"])
@pytest.mark.parametrize("timeout", [1, 1000, "1000", 0])
def test_at_least_once_allows_any_delivery_timeout(name, timeout):
    assert not plain_sink({name: timeout}).settings_mistake


async def test_at_least_once_delivers_with_a_timeout_below_its_default_linger(kafka, new_sink):
    sink = await new_sink(WRITER, delivery="at-least-once", config={"delivery.timeout.ms": 1000})

    async def is_delivered():
        with suppress(SinkError):  # a busy broker may need more than that second
            return await outcomes(sink, WRITER, outputs(1)) == ["delivered"]

    await until(is_delivered)
    assert set(kafka.values(sink.topic)) == {b"1"}


def plain_sink(config):
    return KafkaSink("receipts", "127.0.0.1:1", topic="receipts", delivery="at-least-once", config=config)


@pytest.mark.parametrize(
    ("config", "cause"),
    [
        ({"acks": 1}, "remove acks from config="),
        ({"request.required.acks": "1"}, "remove acks from config="),
        ({"linger.ms": 2000, "delivery.timeout.ms": 1000}, "must be greater than `linger.ms`"),
    ],
)
def test_a_harmful_setting_without_transactions_is_refused(tmp_path, config, cause):
    with pytest.raises(ConfigError, match=cause):
        Participant(hosts=[Emitter], sinks=[plain_sink(config)], folder=tmp_path)


@pytest.mark.parametrize("config", [{"acks": "all"}, {"acks": -1}, {"linger.ms": 1}, {"enable.idempotence": True}])
def test_a_harmless_setting_without_transactions_passes(tmp_path, config):
    Participant(hosts=[Emitter], sinks=[plain_sink(config)], folder=tmp_path)


@pytest.mark.parametrize(("version", "advises"), [(("2.6.0", 0x020600FF), True), (("2.6.1", 0x020601FF), False)])
def test_a_refused_scram_login_names_a_client_that_is_too_old(monkeypatch, version, advises):
    monkeypatch.setattr("confluent_kafka.libversion", lambda: version)
    settings = KafkaSettings("KafkaSink", "127.0.0.1:1", {"sasl.mechanism": "SCRAM-SHA-256"})
    settings.common()["error_cb"](KafkaError(KafkaError._AUTHENTICATION, "invalid credentials"))
    explanation = settings.explain(KafkaException(KafkaError(KafkaError._TIMED_OUT)))
    assert ("pip install" in explanation) == advises


def test_oauth_callback_needs_a_client_that_calls_it(monkeypatch):
    config = {"oauth_cb": lambda _: ("token", 0)}
    KafkaSink("receipts", "127.0.0.1:1", topic="receipts", config=config)
    monkeypatch.setattr("importlib.metadata.version", lambda _: "2.6.0")
    with pytest.raises(ConfigError, match=r"confluent-kafka>=2\.13"):
        KafkaSink("receipts", "127.0.0.1:1", topic="receipts", config=config)


# --- set-up -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("config", [{"acks": 1}, {"request.required.acks": "0"}, {"enable.idempotence": False}])
def test_settings_that_rule_out_transactions_are_refused(config):
    with pytest.raises(ConfigError, match=r"transactions.*(acks|idempotence)"):
        KafkaSink("receipts", "127.0.0.1:1", topic="receipts", config=config)
    KafkaSink("receipts", "127.0.0.1:1", topic="receipts", config={"acks": "all", "group.id": "shared-with-a-source"})


async def test_missing_topic_is_named_and_gets_no_journal(kafka, new_sink):
    with pytest.raises(SinkError, match="topic misspelt does not exist"):
        await new_sink(WRITER, topic="misspelt")
    assert "misspelt.cleancut" not in kafka.admin.list_topics(timeout=30).topics


@pytest.mark.thorough
async def test_plain_connection_to_a_tls_port_is_named(kafka, new_sink):
    if kafka.cluster is None:
        pytest.skip("the broker is not ours")
    with pytest.raises(SinkError, match=r"security\.protocol"):
        await new_sink(WRITER, servers=kafka.cluster.secure_servers)


@pytest.mark.thorough
async def test_each_missing_right_is_named_and_none_for_groups_is_needed(kafka, new_sink):
    if kafka.cluster is None:
        pytest.skip("the broker is not ours")
    topic = kafka.topic()
    cluster = secrets.token_hex(4)
    writer = WRITER.of(cluster)
    settings = {"topic": topic, "servers": kafka.cluster.secure_servers, "config": kafka.cluster.login("shop")}
    for named, *right in (
        ("right Write on it", "WRITE", "TOPIC", topic),
        ("Create, Read, Write and DescribeConfigs", "CREATE READ WRITE DESCRIBE_CONFIGS", "TOPIC", f"{topic}.cleancut"),
        ("Write on transactional ids", "WRITE", "TRANSACTIONAL_ID", f"cleancut.{cluster}", "PREFIXED"),
    ):
        with pytest.raises(SinkError, match=named):
            await new_sink(writer, **settings)
        kafka.allow("shop", *right)
    assert await outcomes(await new_sink(writer, **settings), writer, outputs(1)) == ["delivered"]


@pytest.mark.thorough
async def test_default_broker_creates_the_topic_and_its_lack_of_transactions_is_named(tmp_path):
    defaults = {"transaction.state.log.replication.factor": 3, "transaction.state.log.min.isr": 2}
    with kafka_cluster(tmp_path, settings=defaults) as kafka:
        sink = KafkaSink("receipts", kafka.servers, topic="created-on-first-use")
        with pytest.raises(SinkError, match=r"transaction\.state\.log\.replication\.factor.*which is 1"):
            await sink.open(WRITER)
        await sink.close()


@pytest.mark.thorough
async def test_journal_is_replicated_like_its_topic_and_one_with_fewer_replicas_raises_an_alert(tmp_path):
    with kafka_cluster(tmp_path / "kafka", 2) as kafka:
        topic = kafka.topic(replication_factor=2, config={"min.insync.replicas": "2"})
        sink = KafkaSink("receipts", kafka.servers, topic=topic)
        await sink.open(WRITER)
        assert sink.alert is None
        await sink.close()
        journal = ConfigResource("topic", f"{topic}.cleancut")
        assert len(kafka.admin.list_topics(timeout=30).topics[journal.name].partitions[0].replicas) == 2
        assert kafka.admin.describe_configs([journal])[journal].result()["min.insync.replicas"].value == "2"

        old = kafka.topic(replication_factor=1, config={"cleanup.policy": "compact"})
        sink = KafkaSink("receipts", kafka.servers, topic=topic, journal=old)
        async with Participant(hosts=[Emitter], sinks=[sink], folder=tmp_path / "shop") as shop:
            await shop.call("emitter/a", Emit(["written all the same"]))
            await until(lambda: shop.statistics()["outputs_delivered"])
            (alert,) = shop._driver.output_delivery.alerts()
        assert alert.kind == "few-replicas"
        assert f"{old} has a replication factor of 1" in alert.detail
