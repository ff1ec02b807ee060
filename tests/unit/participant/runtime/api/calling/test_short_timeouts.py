"""A client leaves a silent server even if its callers give up before any request fails."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from aiohttp import web

from participant.runtime.api.calling import api_link
from participant.runtime.api.calling.api_link import ApiLink, Endpoints
from protocol.control.hosts import HOST_HEADER


class Server:
    """Answers with its name, except to requests for ``hang``."""

    def __init__(self, name):
        self.name = name
        self.hanging = asyncio.Queue()
        self.url = ""

    async def handle(self, request):
        if request.path == "/v1/hang":
            self.hanging.put_nowait(None)
            await asyncio.Event().wait()
        return web.json_response({"name": self.name}, headers={"Cleancut-Leader": "1", HOST_HEADER: "1"})


@asynccontextmanager
async def servers(*names):
    started = [Server(name) for name in names]
    runners = [web.ServerRunner(web.Server(server.handle, handler_cancellation=True)) for server in started]
    for server, runner in zip(started, runners, strict=True):
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        server.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
    try:
        yield started
    finally:
        for runner in runners:
            await runner.cleanup()


async def give_up(link, server, *, agent="", answered_meanwhile=False):
    request = asyncio.create_task(link.ask("GET", "hang", agent=agent))
    await server.hanging.get()
    if answered_meanwhile:
        await link.ask("GET", "name", agent=agent)
    request.cancel()
    await asyncio.wait({request})


CASES = pytest.mark.parametrize(
    ("silent_seconds", "answered_meanwhile", "next_server"),
    [(1e-9, False, "second"), (1e-9, True, "first"), (3600, False, "first")],
    ids=["silent", "only-that-request-is-slow", "cancelled-at-once"],
)


@CASES
async def test_a_cancelled_request_moves_on_only_from_a_silent_coordinator(
    monkeypatch, silent_seconds, answered_meanwhile, next_server
):
    monkeypatch.setattr(api_link, "_SILENT_SECONDS", silent_seconds)
    async with servers("first", "second") as (first, second):
        link = ApiLink(lambda: Endpoints((first.url, second.url), "token"), direct=False)
        await give_up(link, first, answered_meanwhile=answered_meanwhile)
        assert await link.ask("GET", "name") == {"name": next_server}
        await link.close()


@CASES
async def test_a_cancelled_request_falls_back_to_a_coordinator_only_from_a_silent_host(
    monkeypatch, silent_seconds, answered_meanwhile, next_server
):
    monkeypatch.setattr(api_link, "_SILENT_SECONDS", silent_seconds)
    async with servers("first", "second") as (host, coordinator):
        link = ApiLink(lambda: Endpoints((coordinator.url,), "token"))
        failed = []

        async def url(_agent):
            return "" if failed else host.url

        monkeypatch.setattr(link._finder, "url", url)
        monkeypatch.setattr(link._finder.directory, "failed", lambda url, *_, **__: failed.append(url))
        await give_up(link, host, agent="desk/a", answered_meanwhile=answered_meanwhile)
        assert await link.ask("GET", "name", agent="desk/a") == {"name": next_server}
        await link.close()
