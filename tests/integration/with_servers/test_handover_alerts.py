"""What operators see of agents whose participant has left, with a real coordinator (I40)."""

import asyncio

from participant import Participant
from tests.integration import coordinators
from tests.integration.in_process.test_handover import Book, Note, WithoutMigration
from tests.waiting import until


async def test_operators_see_suspended_agents_and_posted_input_waits_for_them(tmp_path):
    async with coordinators.cluster(tmp_path) as made:

        def host(name, agent):
            where = {"coordinators": [made.c1.http], "store": made.store_url, "secret_file": str(made.secret_file)}
            return Participant(agent, id=name, cluster=coordinators.CLUSTER, local=str(tmp_path / "local"), **where)

        async def alerts():
            return [each["detail"] for each in (await made.get("/v1/status"))["alerts"]["listed"]]

        async def says_why():
            return "a cannot load them: agent book/a" in "".join(await alerts())

        async with host("b", Book("b")) as stays:
            await stays.wait_member()
            async with host("a", Book("a")) as first:
                await first.ingest("book/a", Note(1))
                await first.leave()
            assert await alerts() == ["a has left it in epoch 1"]
            _, plan, _ = await made.call("POST", "/v1/epochs/latest/check", {})
            assert plan["ok"]
            assert "suspended agents stay so, and are not checked: book/a" in plan["notes"]
            async with host("a", WithoutMigration("a")) as wrong:
                await until(says_why, "the status names the cause")
                await wrong.leave()
            body = {"type": "Note", "body": {"number": 2}}
            posted = asyncio.ensure_future(made.call("POST", "/v1/agents/book/a/messages", body))
            async with host("a", Book("a")) as second:
                assert (await posted)[0] == 201
                await second.leave()
                assert (second.agents[0].notes, stays.incarnation) == ([1, 2], 1)
            status, _, _ = await made.call("POST", "/v1/epochs/latest/restore", {"allow_unclaimed": True, "wait": True})
            assert (status < 300, await alerts()) == (True, [])
