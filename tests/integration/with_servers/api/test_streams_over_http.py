"""Streams with real coordinators: as server-sent events, and at another participant."""

import asyncio
import json
import signal

from tests.integration.in_process.messaging.streaming_agent import HELD, RUNS, Tell, Teller, Word, fresh, gathered
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until

__all__ = ["fresh"]  # Imported fixtures.

__all__ = ["fresh"]

AGENT = "/v1/agents/teller/a"


def request(world, at, path, body=None, role="participant", **headers):
    headers = {"Authorization": f"Bearer {world.made.keys.token(role)}", "Accept": "text/event-stream"} | {
        name.replace("_", "-"): text for name, text in headers.items()
    }
    return world.made.session.request("POST" if body else "GET", f"{at.url}{path}", json=body, headers=headers)


async def event(response):
    """Id, name and data of the next one."""
    async with asyncio.timeout(20):
        while (text := (await response.content.readuntil(b"\n\n")).decode()).startswith(":"):
            pass
    found = dict(line.split(": ", 1) for line in text.strip().split("\n"))
    return found["id"], found["event"], json.loads(found["data"])


async def rest(response):
    events = [await event(response)]
    while events[-1][0] != "end":
        events.append(await event(response))
    return [seen_event[1:] for seen_event in events]


def tell(how, token):
    return {"type": "Tell", "body": {"how": how}, "token": token}


async def test_streams_are_read_from_anywhere(tmp_path):
    async with shop(tmp_path, 3, durability="turn", recovery="auto") as world:
        leader = await world.made.leader()
        follower = next(coordinator for coordinator in world.made.coordinators if coordinator is not leader)
        await world.join("host", Teller("a"), durability="turn")
        await world.join("other", Teller("b"), durability="turn")
        web = await world.join("web", durability="turn")

        HELD.add("model")
        stream = web.stream("teller/a", Tell("everywhere", ("teller/b",)))
        items = await gathered(stream, "model1")
        assert items[:3] == ["teller/a calls", Word("handler"), "model1"]
        assert items[-2:] == [{"last": [1, b"\xff"]}, "teller/a has it"]
        assert stream.reply == "done"

        for at in (leader, follower):
            HELD.add("model")
            token = f"by/{at.http}"
            async with request(world, at, f"{AGENT}/messages", tell("model", token)) as response:
                first, *seen = await event(response)
                assert response.content_type == "text/event-stream"
                assert seen == ["item", "model1"]
            async with request(world, at, f"/v1/streams/{token}", role="viewer", Last_Event_ID=first) as response:
                HELD.clear()
                assert await rest(response) == [("item", "model2"), ("reply", "model")]
            for last, status in (("end", 204), ("x y", 400)):
                async with request(world, at, f"/v1/streams/{token}", Last_Event_ID=last) as response:
                    assert response.status == status
            for path in ("/v1/streams/never", f"/v1/agents/teller/z/streams/{'0' * 32}"):
                assert (await world.refused("GET", path, at=at))[0] == 404

        HELD.add("model")
        RUNS.clear()
        async with request(world, follower, f"{AGENT}/messages", tell("model", "killed")) as response:
            assert (await event(response))[2] == "model1"
            await world.crash("host")
            await world.join("host", Teller("a"), durability="turn")
            assert [(await event(response))[1] for _ in range(2)] == ["restarted", "item"]
            assert await web.cancel("teller/a")
            ((name, error),) = await rest(response)
            assert name == "failed"
            assert error["code"] == "call-cancelled"

        # One of these relays becomes the leader, and the other relays from it.
        one, other = (coordinator for coordinator in world.made.coordinators if coordinator is not leader)
        HELD.add("model")
        async with (
            request(world, one, f"{AGENT}/messages", tell("model", "t")) as first,
            request(world, other, f"{AGENT}/messages", tell("model", "t")) as second,
        ):
            assert [(await event(listener))[2] for listener in (first, second)] == ["model1"] * 2
            await leader.end(signal.SIGKILL)
            HELD.clear()
            assert [await rest(listener) for listener in (first, second)] == [
                [("item", "model2"), ("reply", "model")]
            ] * 2


async def test_a_listener_that_does_not_read_blocks_neither_the_turn_nor_others(tmp_path):
    async with shop(tmp_path) as world:
        leader = await world.made.leader()
        host = await world.join("host", Teller("a"), *(Teller(f"n{number}") for number in range(30)))

        async def listen(number):
            path = f"/v1/agents/teller/n{number}/messages"
            async with request(world, leader, path, tell("model", f"m{number}")) as response:
                return await rest(response)

        async with request(world, leader, f"{AGENT}/messages", tell("flood", "flood")):
            assert await host.call("teller/a", Tell("flood"), token="flood") == "done"
            HELD.add("model")
            others = asyncio.gather(*map(listen, range(30)))
            await until(lambda: RUNS["model"] == 30)
            HELD.clear()
            assert await others == [[("item", "model1"), ("item", "model2"), ("reply", "model")]] * 30
