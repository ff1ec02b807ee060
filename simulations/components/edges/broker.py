"""A simulated MQTT broker, and a fake paho client that runs underneath the real aiomqtt.

They exchange msgpack-encoded packets over `simulations.components.edges.tcp`.

As with QoS 0, a message counts as published once the socket has taken it.
"""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec
from paho.mqtt.client import MQTTMessage
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.reasoncodes import ReasonCode

from participant.runtime.network.transports.mqtt import MqttSettings, MqttTransport
from protocol.ids import ParticipantId
from protocol.limits import MIB

if TYPE_CHECKING:
    from protocol.ids import ClusterName
    from simulations.components.edges.tcp import Host, Network, Socket

BROKER: Final = "broker"
_QUEUE_BYTES: Final = MIB
_GRANTED: Final = ReasonCode(PacketTypes.PUBACK, identifier=0)
_DENIED: Final = ReasonCode(PacketTypes.PUBACK, "Not authorized")
_LOST: Final = ReasonCode(PacketTypes.DISCONNECT, "Unspecified error")


class _Packet(msgspec.Struct, array_like=True):
    kind: str
    number: int = 0
    """The packet id, or 0 if no reply is expected. In the reply to ``connect``: the Maximum Packet Size."""
    topic: str = ""
    payload: bytes = b""
    denied: bool = False


class _Packets(asyncio.Protocol):
    """A protocol of length-prefixed packets."""

    stream: Socket

    def __init__(self) -> None:
        self._arrived = bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.stream = cast("Socket", transport)

    @property
    def missing(self) -> int:
        """Bytes still needed to complete the current packet."""
        return 4 + int.from_bytes(self._arrived[:4]) - len(self._arrived) if len(self._arrived) >= 4 else 0

    def data_received(self, data: bytes) -> None:
        self._arrived += data
        while len(self._arrived) > 4 and self.missing <= 0 and not self.stream.is_closing():
            end = 4 + int.from_bytes(self._arrived[:4])
            packet = msgspec.msgpack.decode(self._arrived[4:end], type=_Packet)
            del self._arrived[:end]
            self.received(packet)

    def received(self, packet: _Packet) -> None:
        raise NotImplementedError

    def send(self, packet: _Packet) -> None:
        data = msgspec.msgpack.encode(packet)
        self.stream.write(len(data).to_bytes(4) + data)


class Broker:
    """The broker's configuration and active fault, which survive its restarts."""

    def __init__(self, network: Network) -> None:
        self.random = network.random
        self.probes = network.probes
        self.limit = self.random.pick((4_000, 30_000, 4 * MIB))
        self.oversize_policy = self.random.pick(("named", "dropped", "disconnected"))
        """Policy for oversized messages: announce the limit (``named``), drop them silently, or disconnect."""
        self.trouble = ""
        """The active fault: ``lossy``, or an operation that is denied (``subscribe``, ``publish``, ``read``)."""
        self.subscribers: dict[_Session, str] = {}
        """Session -> the last topic level of its subscription."""

    def run_on(self, host: Host) -> None:
        """Start listening on this host."""
        host.network.listeners[BROKER] = host, lambda: _Session(self)


class _Session(_Packets):
    def __init__(self, broker: Broker) -> None:
        super().__init__()
        self._broker = broker

    def connection_lost(self, exc: Exception | None) -> None:
        self._broker.subscribers.pop(self, None)

    def received(self, packet: _Packet) -> None:
        broker = self._broker
        kind = packet.kind
        denied = broker.trouble == kind
        target = packet.topic.rpartition("/")[2]
        if packet.number:
            self.send(_Packet(kind, packet.number, denied=denied))
        if denied:
            broker.probes.hit("mqtt.denied")
        elif kind == "connect":
            self.send(_Packet(kind, broker.limit if broker.oversize_policy == "named" else 0))
        elif kind == "subscribe":
            broker.subscribers[self] = target
        elif kind == "publish" and len(packet.topic) + len(packet.payload) > broker.limit:
            broker.probes.hit("mqtt.too_large")
            if broker.oversize_policy != "dropped":
                self.stream.abort()
        elif kind == "publish":
            for session in [subscriber for subscriber, name in broker.subscribers.items() if name == target]:
                lost = broker.trouble == "read" or (broker.trouble == "lossy" and broker.random.chance(1, 4))
                if lost or session.stream.get_write_buffer_size() > _QUEUE_BYTES:
                    broker.probes.hit("mqtt.message_lost")
                else:
                    session.send(_Packet("message", 0, packet.topic, packet.payload))


class _Paho(_Packets):
    """Implements the parts of paho's client that aiomqtt and the transport use."""

    def __init__(self, host: Host, callbacks: Any) -> None:  # noqa: ANN401 - the real client, which has aiomqtt's callbacks
        super().__init__()
        self._host = host
        self._callbacks = callbacks
        self.on_disconnect = callbacks.on_disconnect
        self._number = 0
        self._unwritten: list[int] = []
        self._disconnecting = False

    @property
    def _in_packet(self) -> dict[str, int]:
        return {"to_process": self.missing}

    def socket(self) -> None:
        """Return None, since there is no real socket on which to set options."""

    def connect(self, *_: object) -> None:
        self._host.network.connect(self._host, BROKER).attach(self)
        self.stream.set_write_buffer_limits(0)
        self.send(_Packet("connect"))

    def disconnect(self) -> int:
        self._disconnecting = True
        if hasattr(self, "stream"):
            self.stream.close()
        return 0

    def subscribe(self, topic: str, *_: object) -> tuple[int, int]:
        return self._request("subscribe", topic)

    def unsubscribe(self, topic: str, *_: object) -> tuple[int, int]:
        return self._request("unsubscribe", topic)

    def publish(self, topic: str, payload: bytes, qos: int, *_: object) -> SimpleNamespace:
        code, number = self._request("publish", topic, payload, answered=bool(qos))
        if not qos:
            self._unwritten.append(number)
            self._host.loop.call_soon(self.resume_writing)
        return SimpleNamespace(rc=code, mid=number, is_published=lambda: False)

    def _request(self, kind: str, topic: str, payload: bytes = b"", *, answered: bool = True) -> tuple[int, int]:
        """Send a request. Return paho's error code (4 means no connection) and the packet id."""
        self._number += 1
        self.send(_Packet(kind, self._number * answered, topic, payload))
        return 4 * self.stream.is_closing(), self._number

    def resume_writing(self) -> None:
        while self._unwritten and not self.stream.get_write_buffer_size() and not self.stream.is_closing():
            self._callbacks.on_publish(self, None, self._unwritten.pop(0), _GRANTED, None)

    def connection_lost(self, exc: Exception | None) -> None:
        if self.on_disconnect is not None:
            self.on_disconnect(self, None, None, _GRANTED if self._disconnecting else _LOST, None)

    def received(self, packet: _Packet) -> None:
        callbacks = self._callbacks
        code = _DENIED if packet.denied else _GRANTED
        match packet.kind:
            case "connect":
                callbacks.on_connect(self, None, None, code, SimpleNamespace(MaximumPacketSize=packet.number))
            case "subscribe":
                callbacks.on_subscribe(self, None, packet.number, [code], None)
            case "unsubscribe":
                callbacks.on_unsubscribe(self, None, packet.number, [code], None)
            case "publish":
                callbacks.on_publish(self, None, packet.number, code, None)
            case _:
                self._next = MQTTMessage(topic=packet.topic.encode())
                self._next.payload = packet.payload
                self.loop_read()

    def loop_read(self, _packets: int = 1) -> int:
        """Deliver the pending message. The transport wraps this method."""
        if (message := vars(self).pop("_next", None)) is not None:
            self._callbacks.on_message(self, None, message)
        return 0


class SimulatedMqtt(MqttTransport):
    """The product's transport, whose clients reach the simulated broker."""

    def __init__(self, host: Host, cluster: ClusterName) -> None:
        super().__init__(cluster=cluster, participant=ParticipantId(host.name), settings=MqttSettings(host=BROKER))
        self._host = host

    def _make_client(self) -> Any:  # noqa: ANN401 - a private class
        client: Any = super()._make_client()
        client._client = _Paho(self._host, client._client)  # noqa: SLF001 - aiomqtt has no other way in
        return client
