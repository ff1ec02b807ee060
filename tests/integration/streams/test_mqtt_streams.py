"""`MqttSource` and `MqttSink` on mosquitto."""

import asyncio
import json
import time

import aiomqtt
import pytest
from paho.mqtt.publish import multiple

from cleancut import ConfigError
from cleancut.streams import MqttSource, Record, mqtt_connection, mqtt_source, mqtt_thread, sessions
from cleancut.streams.mqtt_source import _Subscription
from participant.runtime.api.ingress.sources import Sources
from tests.integration.streams.mqtt_rig import broker, publish
from tests.support.descriptors import low_descriptors_taken
from tests.support.programs.stream_shop import Deposit, splits_of, until_booked, until_state, worker
from tests.support.waiting import until

__all__ = ["broker"]  # Imported fixtures.


def start(tmp_path, broker, topic="orders/+", **settings):
    def route(record):
        return f"account/{record.split.removeprefix('orders/')}", Deposit(json.loads(record.value))

    settings = settings or {"allow_repeats": True}
    return worker(tmp_path / "shop", MqttSource("orders", broker.url, topic=topic, route=route, **settings))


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


async def test_a_process_with_over_a_thousand_open_files_publishes_and_receives(broker, tmp_path):
    with low_descriptors_taken():
        async with start(tmp_path, broker) as shop:
            await until_state(shop, "reading")
            await publish(broker, range(10))
            await until_booked(shop, range(10))


async def publish_without_tokens(broker, numbers, topic="orders/ann"):
    async with aiomqtt.Client("127.0.0.1", broker.port) as client:
        for number in numbers:
            await client.publish(topic, number, qos=1)


def risk(shop):
    return "".join(alert.detail for alert in shop._running().sources.alerts() if alert.kind == "records-at-risk")


async def test_graceful_restarts_count_each_message_without_a_token_once(broker, tmp_path):
    async with start(tmp_path, broker) as shop:
        await until_state(shop, "reading")
    await publish_without_tokens(broker, range(900))
    for _ in range(2):
        async with start(tmp_path, broker) as shop:
            await until(lambda: shop.statistics()["inputs_taken"] > 1)
    async with start(tmp_path, broker) as shop:
        await until_booked(shop, range(900))
        assert not risk(shop)


async def test_changed_and_overlapping_filters_count_each_message_once(broker, tmp_path):
    async with start(tmp_path, broker) as shop:
        await until_state(shop, "reading")
    await publish_without_tokens(broker, [0])
    for count, topic in enumerate(["orders/#", ["+/ann", "orders/#"], "+/ann"], 1):
        async with start(tmp_path, broker, topic) as shop:
            await until_state(shop, "reading")
            await publish_without_tokens(broker, [2 * count - 1, 2 * count])
            await until_booked(shop, range(2 * count + 1))


async def test_lost_session_raises_an_alert_and_a_kept_one_does_not(broker, tmp_path):
    async def restart(*, loses_session):
        broker.stop()
        if loses_session:
            (tmp_path / "mosquitto.db").unlink()
        await until_state(shop, "unavailable")
        broker.start()
        await until_state(shop, "reading")

    async with start(tmp_path, broker) as shop:
        await until_state(shop, "reading")
        await restart(loses_session=False)
        assert not risk(shop)
        await restart(loses_session=True)
        assert "lost the session" in risk(shop)
        await publish(broker, [0])
        await until_booked(shop, [0])


async def test_pause_raises_an_alert_which_stays_if_the_broker_had_to_keep_messages(broker, tmp_path, monkeypatch):
    monkeypatch.setattr(sessions, "_PAUSE_SECONDS", 0.1)
    monkeypatch.setattr(mqtt_source, "_WINDOW", 256)
    async with start(tmp_path, broker) as shop:
        for numbers, stays in ((range(3), False), (range(3, 600), True)):
            await until_state(shop, "reading")
            with monkeypatch.context() as patch:
                patch.setattr(Sources, "pause_reason", lambda *_: "the sink is down")
                await until_state(shop, "paused")
                await publish_without_tokens(broker, numbers)
                await until(lambda stays=stays: ("may have dropped" if stays else "is paused") in risk(shop))
            await until_booked(shop, range(numbers.stop))
            await until(lambda stays=stays: bool(splits_of(shop)[0].risk) == stays)


def test_a_source_must_recognize_repeated_messages_or_accept_them():
    def source(**settings):
        return MqttSource("orders", "mqtt://127.0.0.1", topic="orders", route=lambda _: None, **settings)

    for settings in ({}, {"token": None}, {"allow_repeats": False}, {"allow_repeats": "no"}):
        with pytest.raises(ConfigError, match="allow_repeats"):
            source(**settings)
    of_sink = Record(b"orders", b"7", "orders", headers={"cleancut-token": b"t1"})
    assert source(token=lambda record: record.headers["cleancut-token"]).token_of(of_sink) == "t1"
    assert source(allow_repeats=True).token_of(of_sink) == "t1"


async def publish_burst(broker, numbers, width=0, qos=1):
    messages = [("orders/ann", str(number).ljust(width), qos) for number in numbers]
    await asyncio.to_thread(multiple, messages, "127.0.0.1", broker.port)


BURST = range(3_000)
"""Three times what mosquitto queues for a session."""


@pytest.mark.timeout(400)
async def test_a_burst_is_not_lost_while_reading_is_paused(broker, tmp_path, monkeypatch):
    async with start(tmp_path, broker) as shop:
        await until_state(shop, "reading")
        with monkeypatch.context() as patch:
            patch.setattr(Sources, "pause_reason", lambda *_: "the sink is down")
            await until_state(shop, "paused")
            await publish_burst(broker, BURST)
        await until_booked(shop, BURST, seconds=300)  # each deposit has a step and an output
        assert "dropped some" not in risk(shop)


async def test_a_burst_that_fills_the_window_raises_the_alert_without_a_pause(broker, tmp_path, monkeypatch):
    monkeypatch.setattr(sessions, "_PAUSE_SECONDS", 3600)
    monkeypatch.setattr(mqtt_source, "_WINDOW", 10)
    async with start(tmp_path, broker) as shop:
        await until_state(shop, "reading")
        await publish_burst(broker, range(900))
        await until(lambda: "may have dropped" in risk(shop))


MEMORY = 100_000
WIDTH = 8_000
"""The burst exceeds the sockets' buffers by more than the 1,000 packets after which mosquitto withholds messages."""


@pytest.fixture
async def subscribe(broker, monkeypatch):
    """Open connections of one session, with little memory and a short keep-alive."""
    monkeypatch.setattr(mqtt_source, "_ARRIVED_BYTES_MAX", MEMORY)
    for module in (mqtt_connection, mqtt_thread):
        monkeypatch.setattr(module, "KEEPALIVE_SECONDS", 2)
    monkeypatch.setattr(mqtt_thread, "_KEEPALIVE_CHECK_MS", 100)
    opened = []

    async def subscribe():
        opened.append(queue := _Subscription(mqtt_connection.Broker(broker.url, None), "shop", ["orders/+"]))
        await queue.open()
        await queue.subscribe(["orders/+"], [])
        return queue

    yield subscribe
    for queue in opened:
        await queue.close()


async def take(queue, count):
    numbers = []
    async with asyncio.timeout(60):
        while len(numbers) < count:
            records = await queue.receive()
            assert sum(len(record.value) for record in records) <= MEMORY + WIDTH
            await queue.acknowledge(len(records))
            numbers += (int(record.value) for record in records)
    return numbers


async def test_a_burst_beyond_the_memory_survives_a_pause_longer_than_the_keep_alive(broker, subscribe):
    queue = await subscribe()
    await publish_burst(broker, BURST, WIDTH)
    await until(queue.is_full)
    expiry = time.monotonic() + 3 * mqtt_thread.KEEPALIVE_SECONDS
    await until(lambda: time.monotonic() > expiry)
    assert await take(queue, len(BURST)) == list(BURST)


async def test_a_ping_whose_answer_waits_behind_a_backlog_ends_no_connection(broker, subscribe):
    queue = await subscribe()
    await publish_burst(broker, BURST, WIDTH)
    await until(queue.is_full)
    queue._connection.client._send_pingreq()
    # The reader takes longer for the backlog than the client waits for a ping's answer.
    began = time.monotonic()
    seconds_per_message = 2 * mqtt_thread.KEEPALIVE_SECONDS / len(BURST)
    numbers = []
    while len(numbers) < len(BURST):
        numbers.extend(await take(queue, 1))
        await until(lambda: time.monotonic() > began + len(numbers) * seconds_per_message)
    assert numbers == list(BURST)


async def test_a_connection_that_is_idle_after_a_backlog_stays_open(broker, subscribe):
    queue = await subscribe()
    await publish_burst(broker, BURST, WIDTH)
    await until(queue.is_full)
    await take(queue, len(BURST))
    assert await queue.receive() == []
    lines = []
    queue._connection.client.on_log = lambda _client, _data, _level, line: lines.append(line)
    await until(lambda: "Received PINGRESP" in lines or queue._connection.failure)
    await publish_burst(broker, [7])
    assert await take(queue, 1) == [7]


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_newer_messages_overtake_none_that_the_broker_has_withheld(broker, subscribe, is_restarted):
    queue = await subscribe()
    await publish_burst(broker, BURST, WIDTH)
    if is_restarted:
        await queue.close()
        queue = await subscribe()
    numbers = await take(queue, 1_000)
    newer = range(BURST.stop, 2 * BURST.stop)
    publishing = asyncio.create_task(publish_burst(broker, newer, WIDTH))
    numbers += await take(queue, newer.stop - len(numbers))
    await publishing
    assert numbers == [*BURST, *newer]


async def test_messages_that_trickle_in_keep_their_connection(broker, subscribe, monkeypatch):
    monkeypatch.setattr(mqtt_source, "_BACKLOG", 3)
    queue = await subscribe()
    connection = queue._connection
    for number in range(5):
        await publish_burst(broker, [number])
        assert await take(queue, 1) == [number]
        assert await queue.receive() == []
    assert queue._connection is connection


async def test_a_burst_without_acknowledgements_keeps_its_connection(broker, subscribe, monkeypatch):
    monkeypatch.setattr(mqtt_source, "_BACKLOG", 3)
    queue = await subscribe()
    connection = queue._connection
    await publish_burst(broker, range(5), qos=0)
    assert await take(queue, 5) == [*range(5)]
    assert await queue.receive() == []
    assert queue._connection is connection


async def test_messages_without_acknowledgements_outlast_their_connection(broker, subscribe):
    queue = await subscribe()
    connection = queue._connection
    connection.is_discarding = True
    await publish_burst(broker, range(3), qos=0)
    await until(lambda: len(connection.handed_on) == 3)
    assert await take(queue, 3) == [0, 1, 2]
    assert queue._connection is not connection


async def test_a_backlog_beyond_the_memory_continues_on_the_next_connection(broker, subscribe):
    first = await subscribe()
    await publish_burst(broker, BURST, WIDTH)
    numbers = await take(first, 100)
    await first.close()
    numbers += await take(await subscribe(), len(BURST) - len(numbers))
    assert numbers == list(BURST)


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
