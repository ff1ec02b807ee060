"""What mosquitto refuses costs an `MqttSink` only that output, and its rules can admit the sink by its id."""

from dataclasses import dataclass

import msgspec
import pytest

from cleancut import Agent, Context, Participant, handler
from cleancut.sinks import BatchRefused, FencingToken, SinkError, SinkOutput
from cleancut.streams import MqttSink
from simulations.processes.demo.ports import free_ports
from tests.support.prerequisites import program
from tests.support.servers.brokers import Server
from tests.support.waiting import until


@dataclass
class Publish:
    messages: list[tuple[str, int]]
    """The topic and size of each."""


class Publisher(Agent, kind="publisher"):
    @handler
    def on_publish(self, ctx: Context, publish: Publish) -> None:
        for message in publish.messages:
            ctx.emit("alarms", list(message))


@pytest.fixture
def url(tmp_path):
    (port,) = free_ports(1)
    (tmp_path / "rules").write_text("topic readwrite allowed/#\n")
    (tmp_path / "config").write_text(
        f"listener {port} 127.0.0.1\nallow_anonymous true\nuser root\n"
        "clientid_prefixes cleancut-\nallow_zero_length_clientid false\n"
        f"message_size_limit 20000\nacl_file {tmp_path}/rules\n"
    )
    with Server([program("mosquitto"), "-c", str(tmp_path / "config")], port):
        yield f"mqtt://127.0.0.1:{port}"


@pytest.mark.parametrize("bad", [("forbidden", 1), ("allowed/large", 30_000)])
async def test_refused_message_becomes_a_dead_letter_and_the_others_are_published(url, tmp_path, bad):
    encoded = []

    def encode(message):
        encoded.append(message[0])
        return "x" * message[1]

    good = [(f"allowed/{number}", 15_000) for number in range(40)]
    sink = MqttSink("alarms", url, topic=lambda message: message[0], encode=encode)
    async with Participant(hosts=[Publisher], sinks=[sink], folder=tmp_path / "shop") as shop:
        await shop.call("publisher/a", Publish([*good[:5], bad, *good[5:]]))
        await until(lambda: shop.statistics()["outputs_delivered"] == len(good))
        assert len(await until(lambda: shop.dead_letters)) == 1
    if bad[0] == "forbidden":
        assert [topic for topic in encoded if topic != "forbidden"] == [topic for topic, _ in good]


@pytest.mark.parametrize("topic", ["forbidden", lambda _: "forbidden"])
async def test_sink_that_may_publish_nowhere_keeps_its_outputs(url, topic):
    sink = MqttSink("alarms", url, topic=topic)
    with pytest.raises(SinkError, match="access rules") as failure:
        await sink.deliver(FencingToken("a", 1, 1), [SinkOutput("0" * 32, "publisher/a", msgspec.msgpack.encode(1))])
    assert not isinstance(failure.value, BatchRefused)


async def test_refused_client_id_is_named(url):
    sink = MqttSink("alarms", url, topic="allowed/a", client_id="shop-{worker}")
    with pytest.raises(SinkError, match="client id 'shop-web1', or set client_id="):
        await sink.open(FencingToken("web1", 1, 1))


@pytest.mark.parametrize(("client_id", "workers"), [(None, ["a", "a"]), ("cleancut-{worker}", ["a", "b"])])
async def test_two_workers_do_not_disconnect_each_other(url, client_id, workers):
    first, second = (MqttSink("alarms", url, topic="allowed/a", client_id=client_id) for _ in workers)
    writer = FencingToken(workers[0], 1, 1)
    await first.open(writer)
    connection = first._connection
    await second.open(FencingToken(workers[1], 1, 2))
    await first.deliver(writer, [SinkOutput("0" * 32, "publisher/a", msgspec.msgpack.encode(1))])
    assert first._connection is connection
    await first.close()
    await second.close()
