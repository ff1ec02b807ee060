"""A sink keeps the receipts that it has when a batch fails, and no outage sets an output aside."""

import sqlite3
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass
from functools import partial

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from cleancut import Agent, Context, Participant, handler
from cleancut.sinks import BatchRefused, FencingToken, HttpSink, SinkError, SinkOutput, SqlSink
from cleancut.streams import KafkaSink, MqttSink, kafka_sink_topics, mqtt_delivery
from participant.sinks import encoding
from simulations.processes.demo.ports import free_ports
from tests.support.servers.limited_mqtt import LimitedBroker
from tests.support.waiting import until

WRITER = FencingToken("a", 1, 1)
ATTEMPTS = 3
KINDS = ["http", "mqtt", "exactly-once", "at-least-once"]


@dataclass
class Emit:
    count: int


class Emitter(Agent, kind="emitter"):
    @handler
    def on_emit(self, ctx: Context, emit: Emit) -> None:
        for number in range(emit.count):
            ctx.emit("numbers", number)


def outputs(*numbers):
    return [SinkOutput(f"{number:032x}", "emitter/a", msgspec.msgpack.encode(number)) for number in numbers]


async def outcomes(sink, batch):
    return [receipt.outcome.value for receipt in await sink.deliver(WRITER, batch)]


async def emit(sink, folder, count, *, until_delivered):
    async with Participant(hosts=[Emitter], sinks=[sink], folder=folder) as shop:
        await shop.call("emitter/a", Emit(count))
        await until(lambda: shop.statistics()["outputs_delivered"] == until_delivered)
        assert not shop.dead_letters
        await shop.abort()


# --- receipts ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("reaction", ["refuse", "discard", "disconnect"])
async def test_each_device_gets_one_command_at_a_rate_limit(tmp_path, monkeypatch, reaction):
    monkeypatch.setattr(mqtt_delivery, "TIMEOUT_SECONDS", 2)
    async with LimitedBroker({3, 4, 11}, reaction).running() as broker:
        await emit(MqttSink("numbers", broker.url, topic="devices/{}".format), tmp_path, 10, until_delivered=10)
    assert sorted(broker.accepted) == list(range(10))


async def test_commands_to_one_device_end_in_their_order_without_a_new_connection(tmp_path):
    async with LimitedBroker({1}).running() as broker:
        await emit(MqttSink("numbers", broker.url, topic="lamp"), tmp_path, 3, until_delivered=3)
    # 2 had overtaken the refused 1, so it is repeated.
    assert broker.accepted == [0, 2, 1, 2]
    assert broker.connections == 1


def encode_up_to_1(number):
    if number > 1:
        raise ConnectionRefusedError("the schema registry is down")
    return str(number)


@pytest.mark.parametrize("kind", ["http", "mqtt"])
async def test_outputs_before_an_outage_are_acknowledged_while_it_lasts(new_sink, tmp_path, kind):
    await emit(await new_sink(kind, encode_up_to_1), tmp_path, 4, until_delivered=2)


async def test_sql_sink_keeps_its_receipts_if_it_fails_while_looking_for_a_wrong_row(tmp_path):
    def row(number):
        return (encode_up_to_1(number), 1 / number)

    path = tmp_path / "db"
    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE numbers (number, inverse)")
    sink = SqlSink("numbers", lambda: sqlite3.connect(path), "INSERT INTO numbers VALUES (?, ?)", row=row)
    with pytest.raises(SinkError) as failure:
        await sink.deliver(WRITER, outputs(0, 1, 2))
    await sink.close()
    assert [receipt.outcome.value for receipt in failure.value.receipts.values()] == ["refused", "delivered"]


async def test_a_wrapper_that_passes_a_failure_on_gets_the_whole_batch_again(tmp_path):
    archived = []

    class AlsoArchives(MqttSink):
        async def deliver(self, writer, batch):
            receipts = await super().deliver(writer, batch)
            archived.extend(output.value for output in batch)
            return receipts

    async with LimitedBroker({1}).running() as broker:
        await emit(AlsoArchives("numbers", broker.url, topic=str), tmp_path, 3, until_delivered=3)
    assert archived == [0, 1, 2]


# --- outages and bare errors ------------------------------------------------------------------------------------------


@pytest.fixture
async def new_sink(request, monkeypatch):
    """Creates a sink whose destination works, unless `address` names another."""
    monkeypatch.setattr(encoding, "SINK_ATTEMPTS", ATTEMPTS)

    async def accept(_):
        return web.Response()

    async def create(kind, encode, address=""):
        if kind == "http":
            url = f"http://{address}" if address else str(service.make_url("/"))
            sink = HttpSink("numbers", url, encode=lambda output: encode(output.value).encode())
        elif kind == "mqtt":
            sink = MqttSink("numbers", address or broker.url, topic="numbers", encode=encode)
        elif address:
            sink = KafkaSink("numbers", address, topic="numbers", encode=encode, delivery=kind)
        else:
            kafka = request.getfixturevalue("kafka")
            sink = KafkaSink("numbers", kafka.servers, topic=kafka.topic(), encode=encode, delivery=kind)
        sinks.push_async_callback(sink.close)
        return sink

    async with RawTestServer(accept) as service, LimitedBroker().running() as broker, AsyncExitStack() as sinks:
        yield create


class Registry:
    """A client that reports an outage and a bad value in the same way."""

    def __init__(self, failing):
        self.failing = failing

    def encode(self, number):
        if number in self.failing:
            raise OSError("cannot encode")
        return str(number)


async def assert_waits(sink, batch, attempts):
    for _ in range(attempts):
        with pytest.raises(SinkError) as failure:
            await sink.deliver(WRITER, batch)
        assert not isinstance(failure.value, BatchRefused)
        assert not failure.value.receipts
    return str(failure.value)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_destination_that_is_down_refuses_nothing(new_sink, monkeypatch, kind):
    monkeypatch.setattr(kafka_sink_topics, "TIMEOUT_SECONDS", 0.05)
    sink = await new_sink(kind, str, f"127.0.0.1:{free_ports(1)[0]}")
    reason = await assert_waits(sink, outputs(1, 2), 2 * ATTEMPTS)
    assert "delivery=" not in reason


@pytest.mark.parametrize("kind", KINDS)
async def test_a_bare_error_for_every_output_is_an_outage(new_sink, kind):
    registry = Registry(failing={1, 2, 3})
    sink = await new_sink(kind, registry.encode)
    # The outage began before this process, so no output has passed yet.
    await assert_waits(sink, outputs(1), 2 * ATTEMPTS)
    await assert_waits(sink, outputs(1, 2), 2 * ATTEMPTS)
    registry.failing = set()
    assert await outcomes(sink, outputs(1, 2)) == ["delivered", "delivered"]

    registry.failing = {1, 2, 3}
    await assert_waits(sink, outputs(3), 2 * ATTEMPTS)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_bare_error_for_one_output_refuses_it_after_a_wait(new_sink, kind):
    sink = await new_sink(kind, Registry(failing={1}).encode)
    await assert_waits(sink, outputs(1, 2), ATTEMPTS - 1)
    assert await outcomes(sink, outputs(1, 2)) == ["refused", "delivered"]


@pytest.mark.parametrize("kind", [*KINDS, "sql"])
@pytest.mark.parametrize("error", [OSError, FileNotFoundError, ValueError])
async def test_an_error_of_the_encoder_drops_no_output(new_sink, tmp_path, monkeypatch, kind, error):
    monkeypatch.setattr(encoding, "SINK_ATTEMPTS", 1)
    failing = {1}

    def encode(number):
        if number in failing:
            raise error("cannot encode")
        return str(number)

    if kind == "sql":
        connect = partial(sqlite3.connect, tmp_path / "db")
        setup = "CREATE TABLE IF NOT EXISTS numbers (number)"
        sink = SqlSink("numbers", connect, "INSERT INTO numbers VALUES (?)", row=lambda n: [encode(n)], setup=setup)
    else:
        sink = await new_sink(kind, encode)
    async with Participant(hosts=[Emitter], sinks=[sink], folder=tmp_path / "data") as shop:
        await shop.call("emitter/a", Emit(3))
        await until(lambda: shop.statistics()["outputs_delivered"] == 2 and shop.statistics()["outputs_refused"] == 1)
        assert len(shop.dead_letters) == 1
        failing.clear()
        await shop.retry_dead_letters()
        await until(lambda: shop.statistics()["outputs_delivered"] == 3)


async def test_occasional_bare_errors_do_not_add_up_while_the_destination_is_down(new_sink):
    calls = []

    def fail_every_other_call(number):
        calls.append(number)
        if len(calls) % 2:
            raise OSError("cannot encode")
        return str(number)

    sink = await new_sink("http", fail_every_other_call, f"127.0.0.1:{free_ports(1)[0]}")
    await assert_waits(sink, outputs(1), 4 * ATTEMPTS)
