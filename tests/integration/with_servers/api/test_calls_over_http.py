"""Calls from outside, with real coordinators: over HTTP, from another participant, and through a deploy."""

from __future__ import annotations

import asyncio

import pytest

from participant import CallFailed
from tests.integration.in_process.messaging.calling_agents import Buyer, Link, Pass, Price, Pricer, Quote, Run
from tests.integration.with_servers.operations.operator_views import cleancut
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until

POST = "/v1/agents/pricer/main/messages"


def price(item, token):
    return {"type": "Price", "token": token, "body": {"item": item}}


async def test_a_follower_gives_the_same_reply_for_the_same_token(tmp_path):
    async with shop(tmp_path, 3, durability="turn") as world:
        leader = await world.made.leader()
        at = next(coordinator for coordinator in world.made.coordinators if coordinator is not leader)
        one = await world.join("one", Pricer("main"), Link("a"), Link("b"), durability="turn")
        for _ in range(2):
            status, found = await world.call("POST", f"{POST}?wait=30s", price("a", "first"), at=at)
            assert status == 200
            assert found["reply"] == {"item": "a", "number": 1}
        _, found = await world.call("POST", f"{POST}?wait=30s", price("gone", ""), at=at)
        assert (await world.made.get(found["location"]))["reply"] == {"since": "2020-01-02T00:00:00Z"}

        status, found = await world.call("POST", f"{POST}?wait=50ms", price("slow", "a/b ü?%2F{}"), at=at)
        assert status == 202
        assert found["state"] == "pending"
        assert (await world.call("GET", found["location"], at=at, role="participant"))[0] == 202
        await one.answer((await world.open_questions())[0]["token"], value=True)
        assert (await world.made.get(f"{found['location']}?wait=30s", at))["reply"]["number"] == 3

        assert (await world.call("POST", POST, price("a", "plain")))[0] == 201
        assert (await world.refused("GET", "/v1/inputs/plain"))[:2] == (410, "no-reply")
        assert (await world.refused("GET", "/v1/inputs/never"))[:2] == (404, "no-input")
        assert (await world.refused("GET", "/v1/inputs/first", role=None))[0] == 401
        assert (await world.refused("POST", f"{POST}?wait=soon", price("a", "x")))[0] == 400
        assert (await world.refused("POST", f"{POST}?wait=1s", price("b", "first")))[1] == "token-conflict"
        failed = await world.refused("POST", "/v1/agents/link/a/messages?wait=30s", price("a", "wrong"))
        assert failed[:2] == (422, "call-failed")

        withdrawal = "link/b has withdrawn its call of link/a to break a cycle"
        with pytest.raises(CallFailed, match=withdrawal):
            await one.call("link/a", Pass(["link/b", "link/a"]))

        async def reported():
            return withdrawal in " ".join((await cleancut(world.made, at, "status"))[1].split())

        await until(reported, "the cycle is reported")


@pytest.mark.thorough(but=["turn"])
@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_a_call_of_another_participant_outlasts_deploys_of_both_agents(tmp_path, durability):
    async with shop(tmp_path, durability=durability) as world:
        kinds = {"buyer": Buyer, "pricer": Pricer}
        for name, kind in kinds.items():
            await world.join(name, kind("main"), durability=durability)
        web = await world.join("web", durability=durability)
        call = asyncio.ensure_future(web.call("buyer/main", Run("gather a slow")))
        await world.open_questions()
        for name, kind in kinds.items():
            async with asyncio.timeout(30):  # a turn that held it up would get 400 s
                await world.participants[name].leave(timeout=600)
            await world.crash(name)
            await world.join(name, kind("main"), durability=durability)
        pricer = world.participants["pricer"]
        await pricer.answer((await world.open_questions())[0]["token"], value=True)
        assert await call == [Quote("a", 1), Quote("slow", 2)]
        assert pricer.agents[0].asked == ["a", "slow"]
        assert web.incarnation == 1
        with pytest.raises(CallFailed, match="dead-letters retry"):
            await web.call("buyer/main", Price("a"))


async def test_a_call_without_a_channel_back_is_not_made(tmp_path):
    async with shop(tmp_path) as world:
        other = await world.join("pricer", Pricer("main"), targets=[])
        buyer = await world.join("buyer", Buyer("main"))
        with pytest.raises(CallFailed, match="needs channels from buyer to pricer and back"):
            await buyer.call("buyer/main", Run("gather a"))
        assert other.agents[0].asked == []
