"""A worker of an earlier release takes a request about blocked turns for a harmless list of dead letters."""

from types import SimpleNamespace

from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from coordinator.runtime.api.blocked_turns import add_blocked_turn_routes
from coordinator.runtime.api.operator_requests import QueryResult


async def test_an_older_worker_is_named_and_does_not_count_as_having_no_blocked_turns():
    async def ask_all(query, agent):
        return [QueryResult("old", {"dead_letters": [], "more": False}, "")], []

    app = web.Application()
    add_blocked_turn_routes(app, SimpleNamespace(leads=True), SimpleNamespace(ask_all=ask_all))
    async with TestClient(TestServer(app)) as client:
        page = await (await client.get("/v1/blocked-turns")).json()

    (silent,) = page["unanswered"]
    assert silent["participant"] == "old"
    assert "older version of Cleancut" in silent["why"]
