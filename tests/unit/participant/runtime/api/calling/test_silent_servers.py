"""A request waits for as long as its server answers pings."""

import asyncio

import pytest

from participant.runtime.api.calling import silent_servers


async def test_only_requests_to_a_server_that_has_stopped_answering_are_given_up(monkeypatch):
    monkeypatch.setattr(silent_servers, "_QUIET_SECONDS", 0.001)
    monkeypatch.setattr(silent_servers, "_PATIENCE_SECONDS", 0.01)
    servers = silent_servers.SilentServers()
    reply = asyncio.Event()
    pings = []

    async def request(url):
        async def ping():
            pings.append(url)
            if url == "freezes" and pings.count(url) == 3:
                await asyncio.Event().wait()

        async with servers.watching(url, ping):
            return await reply.wait()

    *given_up, slow = (asyncio.create_task(request(url)) for url in ("freezes", "freezes", "slow"))
    for abandoned in given_up:
        with pytest.raises(TimeoutError):
            await abandoned
    assert pings.count("freezes") == 3
    reply.set()
    assert await slow
    await servers.close()


async def test_a_burst_extends_the_time_for_a_ping(monkeypatch):
    monkeypatch.setattr(silent_servers, "_QUIET_SECONDS", 0.001)
    monkeypatch.setattr(silent_servers, "_PATIENCE_SECONDS", 0.001)
    servers = silent_servers.SilentServers()
    reply = asyncio.Event()

    async def slow_ping():
        await asyncio.sleep(0.05)
        reply.set()

    async def request():
        async with servers.watching("busy", slow_ping):
            return await reply.wait()

    assert all(await asyncio.gather(*(request() for _ in range(500))))
    await servers.close()
