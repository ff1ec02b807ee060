"""Headers reach a handler from clients and over HTTP, straight to the host and through a coordinator that does not
lead.
"""

import asyncio

from cleancut import BlockingClient, Client
from tests.integration.in_process.messaging.relay_agent import GIVEN, PARENT, Look, Note, Relay
from tests.support.clusters.operator_world import shop

MESSAGES = "/v1/agents/relay/a/messages?wait=20s"


async def test_headers_arrive_through_every_entry_point(tmp_path):
    async with shop(tmp_path, 3, durability="turn") as world:
        leader = await world.made.leader()
        at = next(coordinator for coordinator in world.made.coordinators if coordinator is not leader)
        await world.join("host", Relay("a"), durability="turn")
        web = await world.join("web", durability="turn")
        token = world.made.keys.token("operator")

        async def post(http, **more):
            body = {"type": "Note", "body": {"name": "x"}, **more}
            http = {"Authorization": f"Bearer {token}", **http}
            async with world.made.session.post(at.url + MESSAGES, json=body, headers=http) as answer:
                status = answer.status
                found = await answer.json()
            return found["reply"] if status == 200 else (status, found["error"]["code"])

        traced = {"traceparent": PARENT, "tracestate": "a=1"}
        assert await post(traced, headers={"Tenant": "acme"}, token="t") == GIVEN | traced
        assert await post({"traceparent": PARENT.replace("a", "c")}, token="t") == GIVEN | traced
        assert await post({"traceparent": PARENT.replace("a", "c"), "tracestate": "a=1"}, headers=GIVEN) == GIVEN
        assert await post({"traceparent": "junk", "tracestate": "a=1"}) == {}
        assert await post({"traceparent": PARENT, "tracestate": "a" * 600}) == {"traceparent": PARENT}
        assert await post({}, headers={"h": "x" * 5000}) == (400, "bad-headers")

        for message in (Note("x"), Look()):
            assert await web.call("relay/a", message, headers=GIVEN) == GIVEN
            for direct in (True, False):
                settings = {"coordinators": at.http, "token": token, "direct": direct}
                async with Client(**settings) as client:
                    assert await client.call("relay/a", message, headers=GIVEN) == GIVEN
        with BlockingClient(**settings) as blocking:
            assert await asyncio.to_thread(blocking.call, "relay/a", Note("x"), headers=GIVEN) == GIVEN
            await asyncio.to_thread(blocking.call, "relay/a", Note("x"), token="client", labels={"city": "Köln & Bonn"})

        await post({}, labels={"City": "Köln & Bonn"}, token="http")
        assert await post({}, labels={"city": 7}) == (400, "bad-headers")
        _, page = await world.call("GET", "/v1/tasks?label.city=K%C3%B6ln%20%26%20Bonn", at=at)
        assert sorted(task["token"] for task in page["tasks"]) == ["client", "http"]
        assert (await world.call("GET", "/v1/tasks?status=failed"))[0] == 400
