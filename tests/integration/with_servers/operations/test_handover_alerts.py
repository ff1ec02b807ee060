"""What operators see of agents whose participant has left, with a real coordinator (I40)."""

import asyncio

import pytest

from participant import Agent, handler, value
from tests.integration import coordinators
from tests.integration.in_process.deploys.handover_rig import Book, Note, WithoutMigration
from tests.support.abrupt import AbruptParticipant
from tests.support.waiting import until


async def test_operators_see_suspended_agents_and_posted_input_waits_for_them(tmp_path):
    async with coordinators.cluster(tmp_path) as made:

        def host(name, agent):
            where = {"coordinators": [made.c1.http], "store": made.store_url, "secret_file": str(made.secret_file)}
            return AbruptParticipant(
                agent, id=name, cluster=coordinators.CLUSTER, local=str(tmp_path / "local"), **where
            )

        async def alerts():
            return [row["detail"] for row in (await made.get("/v1/status"))["alerts"]["listed"]]

        async def says_why():
            return "a cannot load the saved agents: agent book/a" in "".join(await alerts())

        async with host("b", Book("b")) as stays:
            await stays.wait_member()
            async with host("a", Book("a")) as first:
                await first.ingest("book/a", Note(1))
                await first.leave()
            assert await alerts() == ["a has left it in epoch 1"]
            _, plan, _ = await made.call("POST", "/v1/epochs/latest/check", {})
            assert plan["ok"]
            assert "suspended agents stay suspended, and are not checked: book/a" in plan["notes"]
            async with host("a", WithoutMigration("a")) as wrong:
                await until(says_why, "the status names the cause")
                await wrong.leave()
            body = {"type": "Note", "body": {"number": 2}}
            posted = asyncio.ensure_future(made.call("POST", "/v1/agents/book/a/messages", body))
            async with host("a", Book("a")) as second:
                assert (await posted)[0] == 201
                await second.leave()
                assert second.agents[0].notes == [1, 2]
                assert stays.incarnation == 1
            status, _, _ = await made.call("POST", "/v1/epochs/latest/restore", {"allow_unclaimed": True, "wait": True})
            assert status < 300
            assert await alerts() == []


@pytest.mark.parametrize("on_demand", [False, True])
async def test_the_alert_of_a_renamed_kind_gives_a_remedy_that_works(on_demand, tmp_path):
    async with coordinators.cluster(tmp_path) as made:

        async def count(agent, **names):
            class Counter(Agent, **names):
                count = value(int, default=0)

                @handler
                def on_note(self, ctx, note: Note) -> int:
                    self.count += 1
                    return self.count

            agents, hosts = ((), [Counter]) if on_demand else ((Counter(agent),), [])
            where = {"coordinators": [made.c1.http], "store": made.store_url, "secret_file": str(made.secret_file)}
            where |= {"cluster": coordinators.CLUSTER, "local": str(tmp_path / "local")}
            # The declaration lets the rename pass, as a user's would who has mistaken it for a new kind.
            async with AbruptParticipant(*agents, hosts=hosts, id="a", new_kinds=["new"], **where) as team:
                counted = await team.call(agent, Note(1), timeout=30)
                listed = (await made.get("/v1/status"))["alerts"]["listed"]
                await team.leave()
            return counted, "".join(row["detail"] for row in listed)

        assert await count("old/a", kind="old") == (1, "")
        counted, said = await count("new/a", kind="new")
        assert counted == 1
        assert "a is back without the kind old. If you have renamed it, give its class renamed_from=('old',)" in said
        counted, said = await count("old/a", kind="new", renamed_from=("old",))
        assert counted == 2
        assert "without the kind old" not in said
