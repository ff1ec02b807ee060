"""A network of endpoints over any of the transports."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

from participant.runtime.network.transports.memory import MemoryHub, MemoryTransport
from participant.runtime.network.transports.mqtt import MqttSettings, MqttTransport
from participant.runtime.network.transports.websocket.transport import WebSocketTransport
from protocol.ids import cluster_name, participant_id
from protocol.keys import ClusterKeys
from tests.integration.broker import Broker

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from protocol.ports import Transport

CLUSTER = cluster_name("shop")
KEYS = ClusterKeys.from_secret(bytes(range(32)))


class Sink:
    """Notes what arrives."""

    def __init__(self) -> None:
        self.frames: list[bytes] = []
        self.up: dict[str, int] = {}
        self.down: list[tuple[str, str]] = []
        self._changed = asyncio.Event()

    def frame_received(self, frame: bytes) -> None:
        self.frames.append(frame)
        self._changed.set()

    def peer_connected(self, peer: str) -> None:
        self.up[peer] = self.up.get(peer, 0) + 1
        self._changed.set()

    def peer_disconnected(self, peer: str, reason: str) -> None:
        self.down.append((peer, reason))
        self._changed.set()

    async def wait(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(15):
            while not condition():
                self._changed.clear()
                await self._changed.wait()


class Network:
    """Makes transports of one kind that reach each other."""

    def __init__(self, kind: str, folder: Path) -> None:
        self.kind = kind
        self.hub = MemoryHub()
        self.broker = Broker(folder) if kind == "mqtt" else None
        self.stack = AsyncExitStack()

    async def join(self, name: str, **options) -> tuple[Transport, Sink]:
        participant = participant_id(name)
        transport: Transport
        if self.kind == "memory":
            transport = MemoryTransport(participant, self.hub)
        elif self.kind == "websocket":
            transport = WebSocketTransport(
                cluster=CLUSTER, participant=participant, keys=options.pop("keys", KEYS), **options
            )
        else:
            assert self.broker is not None
            transport = MqttTransport(
                cluster=CLUSTER, participant=participant, settings=MqttSettings.from_url(self.broker.url)
            )
        sink = Sink()
        await transport.start(sink)
        self.stack.push_async_callback(transport.close)
        return transport, sink

    async def pair(self) -> tuple[Transport, Sink, Transport, Sink]:
        a, a_sink = await self.join("a")
        b, b_sink = await self.join("b")
        a.set_peers({"b": b.address})
        b.set_peers({"a": a.address})
        await a_sink.wait(lambda: "b" in a_sink.up)
        await b_sink.wait(lambda: "a" in b_sink.up)
        return a, a_sink, b, b_sink

    async def break_between(self, one: Transport, other: Transport) -> None:
        if isinstance(one, MemoryTransport) and isinstance(other, MemoryTransport):
            self.hub.disconnect(one.participant, other.participant)
            self.hub.connect(one.participant, other.participant)
        elif isinstance(one, WebSocketTransport):
            assert one.disconnect("b")
        else:
            assert self.broker is not None
            self.broker.kill()
            await self.broker.start()
