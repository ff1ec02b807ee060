"""A decision applies to the attempt that was shown, whoever repeats it, and wherever the effect ledger is."""

import pytest

from tests.e2e.commands.operator_cli import cleancut
from tests.support.clusters.operator_world import Buyer, Order, shop
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(180)


async def next_attempt(world, buyer, calls):
    await until(lambda: len(buyer.calls) == calls)
    (row,) = await world.in_doubt()
    return row


@pytest.mark.thorough
async def test_a_new_leader_refuses_a_decision_about_an_earlier_attempt(tmp_path):
    async with shop(tmp_path, 3) as world:
        buyer = Buyer("a")
        await (await world.join("p1", buyer)).ingest("buyer/a", Order("o1", "always lost"))
        first = await next_attempt(world, buyer, calls=1)
        path = f"/v1/effects/{first['token']}/settle"
        decision = {"did_not_happen": True, "attempt": first["attempt"]}
        assert (await world.call("POST", path, decision))[0] == 200
        await until(lambda: len(buyer.calls) == 2)

        old = await world.made.leader()
        await old.end()
        leader = await world.made.leader(other_than=old.name)

        async def is_in_doubt_again():
            status, page = await world.call("GET", "/v1/effects?in_doubt=1", at=leader)
            return status == 200 and any(row["waits"] for row in page["effects"])

        await until(is_in_doubt_again)
        assert (await world.refused("POST", path, decision, at=leader))[:2] == (409, "other-attempt")
        assert len(buyer.calls) == 2


async def test_a_repeated_command_makes_no_further_call(tmp_path):
    async with shop(tmp_path) as world:
        buyer = Buyer("a")
        await (await world.join("p1", buyer)).ingest("buyer/a", Order("o1", "always lost"))
        first = await next_attempt(world, buyer, calls=1)
        settle = ("steps", "settle", first["token"], "--did-not-happen")
        assert (await cleancut(world, *settle)).code == 0
        second = await next_attempt(world, buyer, calls=2)
        assert (first["called_again"], second["called_again"]) == (False, True)

        repeated = await cleancut(world, *settle)
        assert f"--attempt {second['attempt']}" in repeated.err
        assert (await cleancut(world, *settle, "--attempt", first["attempt"])).code != 0
        assert (await cleancut(world, "steps", "settle", "--all", "--did-not-happen", "--yes")).code != 0
        assert len(buyer.calls) == 2

        assert (await cleancut(world, *settle, "--attempt", second["attempt"])).code == 0
        await until(lambda: len(buyer.calls) == 3)
