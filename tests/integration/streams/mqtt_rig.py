"""A mosquitto broker, and a publisher of records."""

import msgspec
import pytest

from cleancut.sinks import FencingToken, SinkOutput
from cleancut.streams import MqttSink
from tests.support.servers.brokers import mosquitto


@pytest.fixture
def broker(tmp_path):
    with mosquitto(tmp_path) as server:
        server.url = f"mqtt://127.0.0.1:{server.port}"
        yield server


async def publish(broker, values, topic="orders/ann"):
    sink = MqttSink("orders", broker.url, topic=topic)
    outputs = [SinkOutput(str(value)[:32], "till/a", msgspec.msgpack.encode(value)) for value in values]
    try:
        return [receipt.outcome.value for receipt in await sink.deliver(FencingToken("a", 1, 1), outputs)]
    finally:
        await sink.close()
