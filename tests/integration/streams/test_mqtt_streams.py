"""`MqttSource` and `MqttSink` on mosquitto."""

import json

import msgspec
import pytest

from cleancut.sinks import FencingToken, SinkOutput
from cleancut.streams import MqttSink, MqttSource
from cleancut.streams.mqtt_source import _Subscription
from tests.brokers import mosquitto
from tests.stream_shop import Deposit, until_booked, until_state, worker
from tests.waiting import until


@pytest.fixture
def broker(tmp_path):
    with mosquitto(tmp_path) as server:
        server.url = f"mqtt://127.0.0.1:{server.port}"
        yield server


def start(tmp_path, broker, **settings):
    def route(record):
        return f"account/{record.split.removeprefix('orders/')}", Deposit(json.loads(record.value))

    return worker(tmp_path / "shop", MqttSource("orders", broker.url, topic="orders/+", route=route, **settings))


async def publish(broker, values, topic="orders/ann"):
    sink = MqttSink("orders", broker.url, topic=topic)
    outputs = [SinkOutput(str(value)[:32], "till/a", msgspec.msgpack.encode(value)) for value in values]
    try:
        return [receipt.outcome.value for receipt in await sink.deliver(FencingToken("a", 1, 1), outputs)]
    finally:
        await sink.close()


async def test_crash_before_the_acknowledgement_and_repeated_outputs_count_once(broker, tmp_path, monkeypatch):
    async def lose(_self, _count):
        pass

    with monkeypatch.context() as patch:
        patch.setattr(_Subscription, "acknowledge", lose)
        async with start(tmp_path, broker) as shop:
            await until_state(shop, "reading")
            await publish(broker, range(300))
            await until(lambda: shop.statistics()["inputs_taken"])
            await shop.abort()
    await publish(broker, range(290, 301))
    async with start(tmp_path, broker) as shop:
        await until_booked(shop, range(301))


@pytest.mark.thorough
async def test_bad_tokens_are_dead_letters_and_an_outage_ends_by_itself(broker, tmp_path):
    async with start(tmp_path, broker, token=lambda record: int(record.value) % 10) as shop:
        await until_state(shop, "reading")
        await publish(broker, [1, "no number", 11, 1, 2])
        await until_booked(shop, [1, 2])
        await until(lambda: len(shop.dead_letters) == 2)
        broker.stop()
        await until_state(shop, "unavailable")
        broker.start()
        await publish(broker, [3])
        await until_booked(shop, [1, 2, 3])


async def test_sink_refuses_only_the_outputs_that_the_broker_cannot_take(broker):
    outcomes = await publish(broker, ["#", "x" * 20_000, "ok"], topic=lambda text: f"orders/{text[:2]}")
    assert outcomes == ["refused", "refused", "delivered"]
