"""A follower passes requests on to the leader until it stops."""

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer, make_mocked_request

from coordinator.runtime.http.errors import ApiError
from coordinator.runtime.http.leader_client import LeaderClient

EVENT = b"data: {}\n\n"


async def test_closed_leader_client_forwards_nothing_and_redirects_clients():
    asked = []

    async def leader(request):
        asked.append(request.path)
        return web.Response(body=EVENT)

    app = web.Application()
    app.router.add_get("/{path:.*}", leader)
    request = make_mocked_request("GET", "/v1/status", headers={"Authorization": "Bearer viewer.abc"})
    async with TestServer(app) as server:
        client = LeaderClient("c2", lambda: f"http://{server.host}:{server.port}", seconds_max=30)
        assert (await client.pass_on(request, reads=True)).status == 200
        assert [event async for event in client.events(request, "/v1/events", 30)] == [EVENT]

        await client.close()

        with pytest.raises(ApiError) as refusal:
            await client.pass_on(request, reads=True)
        assert refusal.value.status == 503
        assert refusal.value.code == "no-leader"
        assert [event async for event in client.events(request, "/v1/events", 30)] == []
    assert asked == ["/v1/status", "/v1/events"]
