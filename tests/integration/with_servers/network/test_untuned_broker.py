"""A mosquitto with its default, Nagle's algorithm, holds a second packet until the first is acknowledged.

Linux delays that acknowledgement by 40 ms, so without `acknowledge_at_once` no round of two messages can be faster.
A busy machine only needs more rounds to show a series of fast ones.
"""

import socket
import time

import aiomqtt
import pytest

from cleancut.streams import mqtt_connection
from participant.runtime.network.transports.mqtt_client import MqttClient
from tests.integration.broker import Broker
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.skipif(not hasattr(socket, "TCP_QUICKACK"), reason="only Linux can acknowledge at once")

DELAYED_ACK_SECONDS = 0.035
SERIES = 30
"""More than the 16 packets that Linux acknowledges at once on a new connection."""


@pytest.fixture
async def broker(tmp_path):
    broker = Broker(tmp_path, nodelay=False)
    await broker.start()
    yield broker
    broker.kill()


async def until_rounds_are_fast(one_round):
    deadline = time.monotonic() + PATIENCE
    fast_rounds = 0
    while fast_rounds < SERIES:
        began = time.monotonic()
        assert began < deadline, "the rounds wait for delayed acknowledgements"
        await one_round()
        fast_rounds = fast_rounds + 1 if time.monotonic() - began < DELAYED_ACK_SECONDS else 0


async def test_the_transport_gets_two_packets_without_a_stall(broker):
    options = {"protocol": aiomqtt.ProtocolVersion.V5, "socket_options": [(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)]}
    async with MqttClient("127.0.0.1", broker.port, **options) as client:
        await client.subscribe("answers")

        async def one_round():
            client.greet("answers")  # brings an acknowledgement of the broker, and the message itself
            await anext(client.messages)

        await until_rounds_are_fast(one_round)


async def test_a_source_or_sink_gets_two_packets_without_a_stall(broker):
    connection = mqtt_connection.MqttConnection(mqtt_connection.Broker(broker.url, None), "shop")
    received = []

    def on_message(_client, _data, message):
        received.append(message)
        connection.notify()

    async def one_round():
        await connection.reason_codes(connection.client.publish("orders", b"1", qos=1).mid)
        await connection.wait(lambda: received, PATIENCE)
        received.clear()

    connection.client.on_message = on_message
    try:
        await connection.open()
        await connection.reason_codes(connection.client.subscribe("orders")[1])
        await until_rounds_are_fast(one_round)
    finally:
        await connection.close()
