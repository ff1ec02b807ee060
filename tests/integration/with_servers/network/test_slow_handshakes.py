"""A server whose TLS handshakes take longer than the connect timeout is still reached."""

import asyncio
import socket
import ssl
from contextlib import suppress

import aiohttp
from aiohttp import web

from coordinator.certificates import make_certificates
from participant.runtime.api.calling.connectors import NetworkConnector


async def test_a_burst_gets_through_to_a_server_with_slow_handshakes(tmp_path):
    make_certificates(tmp_path / "tls", {"c1": ("127.0.0.1",)})
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(tmp_path / "tls/c1.pem", tmp_path / "tls/c1.key")
    loop = asyncio.get_running_loop()

    async def respond(request):
        return web.Response(text="done")

    async def shake_hands(connection):
        await asyncio.sleep(0.15)
        with suppress(OSError):
            await loop.connect_accepted_socket(server, connection, ssl=tls)

    async def accept():
        while True:
            connection, _ = await loop.sock_accept(listening)
            tasks.create_task(shake_hands(connection))

    async def call():
        for _ in range(10):
            with suppress(TimeoutError):
                async with session.get(f"https://127.0.0.1:{listening.getsockname()[1]}/") as response:
                    return await response.text()
        return "gave up"

    server = web.Server(respond)
    connector = NetworkConnector(ssl=ssl.create_default_context(cafile=tmp_path / "tls/ca.pem"))
    session = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(sock_connect=0.05))
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.setblocking(False)
        async with session, asyncio.TaskGroup() as tasks:
            accepting = tasks.create_task(accept())
            replies = await asyncio.gather(*(call() for _ in range(30)))
            accepting.cancel()
        await server.shutdown()
    assert replies == ["done"] * 30
