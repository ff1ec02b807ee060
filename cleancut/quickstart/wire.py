"""Plain-text HTTP on loopback, which the quickstart uses for the shop, and between agents without Cleancut."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import aiohttp
from aiohttp import web


async def serve(port: int, answer: Callable[[str], Awaitable[str]]) -> web.AppRunner:
    """Answer each text that is posted to `port`."""

    async def handle(request: web.Request) -> web.Response:
        return web.Response(text=await answer(await request.text()))

    app = web.Application()
    app.router.add_post("/", handle)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port).start()
    return runner


async def post(port: int, text: str) -> str:
    """Post a text once, and return the answer."""
    async with aiohttp.request("POST", f"http://127.0.0.1:{port}/", data=text, raise_for_status=True) as response:
        return await response.text()


async def post_until_answered(port: int, text: str) -> str:
    """Retry until the other process is available again, as a caller without Cleancut would."""
    while True:
        try:
            return await post(port, text)
        except aiohttp.ClientConnectionError:
            await asyncio.sleep(0.1)
