"""What a follower that is ending asks its leader."""

from types import SimpleNamespace

from aiohttp import web
from aiohttp.test_utils import TestServer

from coordinator.runtime.http.signed_requests import proved_token
from coordinator.runtime.shutdown import _ask_leader
from protocol.keys import ClusterKeys


async def test_the_request_proves_a_token_without_carrying_it():
    keys = ClusterKeys.from_secret(bytes(range(32)))
    seen = []
    token = keys.token("viewer")

    async def status(request):
        seen.append((proved_token(request, keys), token in request.headers["Authorization"]))
        return web.json_response({"ending": ["p1"]})

    app = web.Application()
    app.router.add_get("/v1/status", status)
    async with TestServer(app) as leader:
        follower = SimpleNamespace(leader_url=str(leader.make_url("")), keys=keys)
        assert await _ask_leader(follower, None) == ["p1"]
    assert seen == [(token, False)]
