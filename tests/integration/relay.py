"""A TCP relay on loopback that can stop forwarding without closing connections, like a network that drops packets."""

import asyncio
from contextlib import suppress


class Relay:
    def __init__(self, to_port, port=0):
        self.port = port
        self._to_port = to_port
        self._gates = [asyncio.Event()]
        """New connections use the last one."""
        self._writers = []
        self.connections = 0
        self.heal()

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", self.port)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_):
        self.heal()
        self._server.close()
        for writer in self._writers:
            writer.close()

    def stall(self, *, new_ones_pass=False):
        self._gates[-1].clear()
        if new_ones_pass:
            self._gates.append(asyncio.Event())
            self._gates[-1].set()

    def heal(self):
        for gate in self._gates:
            gate.set()

    async def _serve(self, reader, writer):
        gate = self._gates[-1]
        self.connections += 1
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._to_port)
        self._writers += writer, far_writer
        await asyncio.gather(self._copy(reader, far_writer, gate), self._copy(far_reader, writer, gate))

    async def _copy(self, reader, writer, gate):
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                await gate.wait()
                writer.write(data)
        await gate.wait()
        writer.close()
