"""Messages of 16 MB, brokers with small packets, and slow links."""

import asyncio
import base64
import io
import json
import random
import socket
import sys
import zlib
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass

import pytest

from participant import Agent, Context, handler, value
from participant.runtime.network.transports import large_frames, mqtt
from participant.runtime.network.transports.large_frames import Reassembler, RetransmitThrottle, pieces
from participant.runtime.network.transports.websocket import transport as websocket
from participant.sinks import MemorySink
from participant.testing import Cluster
from protocol.channels.frames import FrameCodec
from protocol.errors import SnapshotError
from tests.integration.broker import Broker
from tests.integration.with_servers.network.transport_rig import CLUSTER, KEYS, Network
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until

PICTURE = random.Random(1).randbytes(16 << 20)


@dataclass(frozen=True)
class Picture:
    data: bytes


async def mirror(data: bytes) -> bytes:
    return data[::-1]


class Front(Agent, kind="front"):
    @handler
    async def on_picture(self, ctx: Context, picture: Picture) -> Picture:
        return await ctx.call("back/main", picture)


class Back(Agent, kind="back"):
    seen = value(tuple[int, ...], default=())

    @handler
    async def on_picture(self, ctx: Context, picture: Picture) -> Picture:
        self.seen += (zlib.crc32(picture.data),)
        ctx.emit("pictures", picture.data)
        return Picture(await ctx.step(mirror, picture.data))


async def mirrored_over_http(world, data, agent="front/main", at=None):
    body = json.dumps({"type": "Picture", "token": "t", "body": {"data": base64.b64encode(data).decode()}})
    async with world.made.session.post(
        f"{(at or world.made.c1).url}/v1/agents/{agent}/messages?wait=28s",
        data=io.BytesIO(body.encode()),
        headers={"Authorization": f"Bearer {world.made.keys.token('operator')}", "Content-Type": "application/json"},
    ) as answer:
        assert answer.status == 200, await answer.text()
        return base64.b64decode((await answer.json())["reply"]["data"]) == data[::-1]


@asynccontextmanager
async def broker(folder, **settings):
    made = Broker(folder, **settings)
    try:
        await made.start()
        yield made
    finally:
        made.kill()


@asynccontextmanager
async def slow_link(port, bytes_per_second):
    """Gives the port of a proxy."""
    tasks = []

    async def carry(reader, writer):
        try:
            with suppress(ConnectionError):
                while data := await reader.read(16_384):
                    writer.write(data)
                    await asyncio.sleep(len(data) / bytes_per_second)
        finally:
            writer.transport.abort()

    async def connected(reader, writer):
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
        tasks.extend(map(asyncio.create_task, (carry(reader, far_writer), carry(far_reader, writer))))

    async with await asyncio.start_server(connected, "127.0.0.1", 0) as server:
        try:
            yield server.sockets[0].getsockname()[1]
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.thorough(but=["websocket-turn"])
@pytest.mark.parametrize(("transport", "durability"), [("websocket", "turn"), ("mqtt", "epoch")])
async def test_16_mb_are_posted_sent_worked_on_answered_and_restored(tmp_path, transport, durability):
    async with AsyncExitStack() as stack:
        if transport == "mqtt":
            transport = (await stack.enter_async_context(broker(tmp_path, limit="max_packet_size 131072"))).url
        world = await stack.enter_async_context(
            shop(tmp_path, durability=durability, recovery="auto", deadline_ms=60_000)
        )
        options = {"transport": transport, "durability": durability}
        await world.join("front", Front("main"), **options)
        await world.join("back", Back("main"), sinks=[MemorySink("pictures")], **options)
        assert await mirrored_over_http(world, PICTURE)
        await world.crash("back")
        back = await world.join("back", Back("main"), sinks=[MemorySink("pictures")], **options)
        await until(lambda: back.agents[0].seen == (zlib.crc32(PICTURE),), "the state is back")


class Later(Agent, kind="later"):
    @handler
    def on_picture(self, ctx: Context, picture: Picture) -> None:
        ctx.after(60, picture)


async def test_no_epoch_commits_with_more_messages_than_a_restore_reads(monkeypatch):
    monkeypatch.setattr("participant.snapshots.lists.CONTENT_BYTES_MAX", 150_000)
    async with Cluster(Later("main")) as cluster:
        for _ in range(2):
            await cluster.epoch()
            await cluster.send("later/main", Picture(PICTURE[:100_000]))
            await cluster.idle()
        with pytest.raises(SnapshotError, match="could not be restored"):
            await cluster.epoch()


async def test_a_broker_that_drops_silently_is_reported_and_gets_smaller_pieces(tmp_path, caplog):
    async with broker(tmp_path, limit="message_size_limit 20000") as made, shop(tmp_path) as world:
        await world.join("front", Front("main"), transport=made.url)
        await world.join("back", Back("main"), sinks=[MemorySink("pictures")], transport=made.url)
        assert await mirrored_over_http(world, PICTURE[:300_000])
    assert caplog.text.count(f"broker 127.0.0.1:{made.port} drops messages") == 2


async def test_a_broker_that_hangs_up_on_large_packets_gets_smaller_ones(tmp_path, monkeypatch):
    monkeypatch.setattr(mqtt.MqttClient, "packet_bytes", property(lambda _: None, lambda *_: None))
    async with broker(tmp_path, limit="max_packet_size 100000") as made, shop(tmp_path) as world:
        await world.join("front", Front("main"), transport=made.url)
        await world.join("back", Back("main"), sinks=[MemorySink("pictures")], transport=made.url)
        assert await mirrored_over_http(world, PICTURE[:150_000])


@pytest.mark.parametrize("kind", ["websocket", "mqtt"])
async def test_a_frame_that_takes_longer_than_a_ping_arrives(tmp_path, monkeypatch, kind):
    monkeypatch.setattr({"websocket": websocket, "mqtt": mqtt}[kind], "PING_SECONDS", 0.6)
    network = Network(kind, tmp_path)
    async with network.stack as stack:
        if kind == "mqtt":
            made = await stack.enter_async_context(broker(tmp_path))
            port = network.broker.port = await stack.enter_async_context(slow_link(made.port, 600_000))
        b, b_sink = await network.join("b")
        if kind == "websocket":
            port = await stack.enter_async_context(slow_link(b._port, 600_000))
        a, a_sink = await network.join("a")
        b.set_peers({"a": a.address})
        a.set_peers({"b": f"ws://127.0.0.1:{port}"})
        await a_sink.wait(lambda: "b" in a_sink.up)
        assert a.send("b", PICTURE[:1_100_000])
        await b_sink.wait(lambda: b_sink.frames == [PICTURE[:1_100_000]])


async def test_a_participant_keeps_its_lease_behind_a_large_reply_on_a_slow_link(tmp_path):
    async with (
        shop(tmp_path, extra="lease_ms = 2000") as world,
        slow_link(int(world.made.c1.http.split(":")[1]), 600_000) as port,
    ):
        world.made.c1.http = f"127.0.0.1:{port}"
        await world.join("back", Back("main"), sinks=[MemorySink("pictures")])
        assert await mirrored_over_http(world, PICTURE[:1_000_000], "back/main")
        await world.crash("back")


def test_a_frame_that_has_lost_a_piece_is_dropped_and_the_next_one_arrives():
    first, second, third = pieces(PICTURE[:250], 100)
    joiner = Reassembler()
    wrong = [b"CLCP", b"CLCP\xff\xff\xff\xff\0\0\0\0x", first, third, second, first]
    assert list(filter(None, map(joiner.add, [*wrong, first, second, third]))) == [PICTURE[:250]]


def test_the_start_of_one_frame_is_not_joined_with_the_end_of_another():
    start, *_ = pieces(PICTURE[:250], 100)
    _, end = pieces(PICTURE[300:450], 100)
    assert list(map(Reassembler().add, [start, end])) == [None, None]


def test_frame_is_not_retransmitted_before_its_timeout(monkeypatch):
    def frame(first, ack):
        numbers = dict.fromkeys(("incarnation", "source_session", "target_session", "epoch", "count"), 1)
        return FrameCodec(CLUSTER, KEYS).encode(
            first=first, ack=ack, source="a", target="b", body=bytes(50_000), **numbers
        )

    now = 0
    repeats = RetransmitThrottle()
    monkeypatch.setattr(large_frames, "monotonic", lambda: now)
    assert [repeats.admit(candidate) for candidate in (frame(1, 0), frame(1, 7), frame(2, 7))] == [True, False, True]
    now = 10
    repeats.written(frame(1, 0))
    assert not repeats.admit(frame(1, 7))
    now = 20
    assert repeats.admit(frame(1, 7))


@pytest.mark.skipif(sys.platform != "linux", reason="the option has another number elsewhere")
def test_a_socket_takes_few_unsent_bytes_even_if_this_python_has_no_name_for_the_option():
    with socket.socket() as connection:
        large_frames.keep_buffer_short(connection)
        assert connection.getsockopt(socket.IPPROTO_TCP, 25) == 128 * 1024
