"""Callers of a cluster with real coordinators need no setting to be served at once."""

from __future__ import annotations

import asyncio

import pytest

from tests.integration.in_process.messaging.calling_agents import Price, Pricer, Quote
from tests.support.clusters.operator_world import shop

POST = "/v1/agents/pricer/main/messages"


async def test_calls_are_answered_within_a_pause_of_an_hour(tmp_path):
    async with shop(tmp_path, kind="manual", pause_ms=3_600_000) as world:
        one = await world.join("one", Pricer("main"))
        assert [await one.call("pricer/main", Price("a")) for _ in range(3)] == [Quote("a", n) for n in (1, 2, 3)]


@pytest.mark.thorough
async def test_no_call_of_64_eager_clients_is_refused(tmp_path):
    async with shop(tmp_path, durability="turn") as world:
        await world.join("one", Pricer("main"), durability="turn")

        async def client():
            body = {"type": "Price", "body": {"item": "a"}}
            return [await world.call("POST", f"{POST}?wait=60s", body) for _ in range(12)]

        answers = [outcome for found in await asyncio.gather(*(client() for _ in range(64))) for outcome in found]
        assert {status for status, _ in answers} == {200}
        assert sorted(found["reply"]["number"] for _, found in answers) == list(range(1, 769))


async def test_overload_reports_the_full_resource_and_retry_time_and_is_logged_once_a_minute(tmp_path):
    async with shop(tmp_path, kind="manual") as world:
        await world.join("one", Pricer("main"), input_log_bytes_max=200_000)
        body = {"type": "Price", "body": {"item": "a" * 40_000}}
        answers = [await world.made.call("POST", POST, body) for _ in range(20)]
        refused = [(found["error"], headers) for status, found, headers in answers if status == 429]
        assert len(refused) >= 10
        for error, headers in refused:
            assert error["code"] == "overloaded"
            assert headers["Retry-After"] == "1"
            assert "no committed epoch has" in error["message"]
        lines = world.made.c1.log.read_text().splitlines()
    minutes = [line[: len("2000-01-01T00:00")] for line in lines if "429 overloaded" in line]
    assert len(minutes) == len(set(minutes)) > 0
