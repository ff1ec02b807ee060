"""Cancelling with real coordinators: over HTTP, by the command, and from another participant."""

import asyncio

import pytest

from participant import CallCancelled
from protocol.errors import Refused
from tests.integration.in_process.messaging.cancellable_chat import Chat, Note, Work
from tests.integration.with_servers.operations.operator_views import cleancut
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until

AGENT = "/v1/agents/chat/ann"


async def test_a_turn_is_cancelled_from_anywhere(tmp_path):
    async with shop(tmp_path, 3, durability="turn") as world:
        leader = await world.made.leader()
        at = next(coordinator for coordinator in world.made.coordinators if coordinator is not leader)
        host = await world.join("host", Chat("ann"), durability="turn")
        web = await world.join("web", durability="turn")

        async def waiting(name, **more):
            known = host.statistics()["questions_asked"]
            call = asyncio.ensure_future(web.call("chat/ann", Work(name, "question"), token=name, **more))
            await until(lambda: host.statistics()["questions_asked"] > known)
            return call

        first = await waiting("a")
        with pytest.raises(Refused, match="is busy"):
            await web.ingest("chat/ann", Note("no"), when_busy="refuse")
        note = {"type": "Note", "body": {"name": "no"}}
        assert (await world.refused("POST", f"{AGENT}/messages", note | {"when_busy": "refuse"}))[:2] == (
            409,
            "agent-busy",
        )
        second = await waiting("b", when_busy="cancel")
        assert await web.cancel("chat/ann")
        third = await waiting("c")
        status, found = await world.call("POST", f"{AGENT}/cancel", {"token": "c"}, at=at, role="participant")
        assert status == 200
        assert found["cancelled"] is True
        fourth = await waiting("d")
        assert "is cancelled" in (await cleancut(world.made, at, "agent", "cancel", "chat/ann"))[1]
        for call in (first, second, third, fourth):
            with pytest.raises(CallCancelled):
                await call
        assert (await world.refused("GET", "/v1/inputs/d"))[:2] == (409, "call-cancelled")
        assert "nothing was cancelled" in (await cleancut(world.made, at, "agent", "cancel", "chat/ann"))[1]
        assert (await cleancut(world.made, at, "agent", "history", "chat/ann"))[1].count("ingest  cancelled") == 4
        assert host.agents[0].lines == []

        assert (await world.refused("POST", f"{AGENT}/cancel", {}, role="viewer"))[0] == 403
        assert (await world.refused("POST", f"{AGENT}/cancel", {"token": ""}))[0] == 400
        for wrong in ({"when_busy": "stop"}, {"type": "cleancut.cancel"}, {"encoded": "AA=="}):
            assert (await world.refused("POST", f"{AGENT}/messages", note | wrong))[0] == 400
        with pytest.raises(Refused, match="no participant hosts chat/bob"):
            await web.cancel("chat/bob")
