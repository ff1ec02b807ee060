"""Callers of a cluster with real coordinators need no setting to be served at once."""

from __future__ import annotations

from tests.integration.in_process.test_calls import Price, Pricer, Quote
from tests.operator_world import shop


async def test_calls_are_answered_within_a_pause_of_an_hour(tmp_path):
    async with shop(tmp_path, kind="manual", pause_ms=3_600_000) as world:
        one = await world.join("one", Pricer("main"))
        assert [await one.call("pricer/main", Price("a")) for _ in range(3)] == [Quote("a", n) for n in (1, 2, 3)]
