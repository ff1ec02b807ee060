"""A small MQTT 5 broker that imitates the rate limit of a hosted one. It takes messages, and passes none on."""

import asyncio
from contextlib import asynccontextmanager, closing, suppress

_CONNECT = 1
_PUBLISH = 3
_CONNACK_WITH_RECEIVE_MAXIMUM_OF_100 = bytes([0x20, 6, 0, 0, 3, 0x21, 0, 100])
_QUOTA_EXCEEDED = b"\x97"


class LimitedBroker:
    """The messages whose numbers of arrival are in `excess` get the `reaction`: refuse, discard or disconnect."""

    def __init__(self, excess=(), reaction="refuse"):
        self.url = ""
        self.accepted = []
        self.connections = 0
        self._excess = excess
        self._reaction = reaction
        self._arrived = 0

    @asynccontextmanager
    async def running(self):
        with closing(await asyncio.start_server(self._serve, "127.0.0.1", 0)) as server:
            self.url = f"mqtt://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            yield self

    async def _serve(self, reader, writer):
        self.connections += 1
        with closing(writer), suppress(asyncio.IncompleteReadError, OSError):
            while True:
                kind, length = await reader.readexactly(2)
                assert length < 128, "a longer packet has a length of several bytes"
                body = await reader.readexactly(length)
                if kind >> 4 == _CONNECT:
                    writer.write(_CONNACK_WITH_RECEIVE_MAXIMUM_OF_100)
                elif kind >> 4 == _PUBLISH:
                    await self._answer(body, reader, writer)

    async def _answer(self, body, reader, writer):
        after_topic = body[2 + int.from_bytes(body[:2]) :]
        puback = b"\x40\x03" + after_topic[:2]
        payload = after_topic[3 + after_topic[2] :]
        is_excess = self._arrived in self._excess
        self._arrived += 1
        if not is_excess:
            self.accepted.append(int(payload))
            writer.write(puback + b"\x00")
        elif self._reaction == "refuse":
            writer.write(puback + _QUOTA_EXCEEDED)
        elif self._reaction == "disconnect":
            writer.write(b"\xe0\x02" + _QUOTA_EXCEEDED + b"\x00")
            await reader.read()
