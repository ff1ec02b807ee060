"""Operator commands after a deploy has replaced the workers, or has removed a kind."""

import pytest

from cleancut import Agent, Context, Say, handler, value
from tests.integration.with_servers.security.erasure_rig import ANN, PRIVATE
from tests.support.waiting import until

asked = set()


class Customer(Agent, kind="customer"):
    notes = value(list[str], default=[])

    @handler
    def on_say(self, ctx: Context, say: Say) -> list[str]:
        self.notes.append(say.text)
        return self.notes


class Coupon(Customer, kind="coupon"):
    pass


class Forwarder(Agent, kind="forwarder"):
    @handler
    def on_say(self, ctx: Context, say: Say) -> None:
        ctx.send(say.text, say)


class Approver(Agent, kind="approver"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> bool:
        asked.add(say.text)
        return await ctx.ask(say.text, answer=bool)


class Buyer(Agent, kind="buyer"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.call("approver/a", say)


async def deploy(site, old, name, hosts, **settings):
    """Replace a worker. In a cluster the new one starts first."""
    if site.mode == "folder":
        await site.running.aclose()
        return await site.start(name, hosts, **settings)
    new = await site.start(name, hosts, **settings)
    await old.leave()
    return new


@pytest.mark.parametrize("site", ["database"], indirect=True)
async def test_restore_and_erasure_reach_the_log_of_a_replaced_worker(site, caplog):
    team = await site.start("old", [Customer])
    await site.command("epoch trigger --name before")
    await team.call(ANN, Say(PRIVATE), token="good")
    await team.call("customer/undone", Say(PRIVATE), token="bad")
    team = await deploy(site, team, "new", [Customer])

    preview = await site.command("epoch restore before --check --allow-reordering")
    assert "2 inputs after the epoch" in preview
    assert "not listed" not in preview
    assert "mistyped" in await site.command(
        "epoch restore before --leave-out mistyped --allow-reordering --yes", code=6
    )
    await site.command("epoch restore before --leave-out bad --allow-reordering --yes")
    await until(lambda: "has handed over the agents of old" in caplog.text)
    assert await team.call(ANN, Say("next")) == [PRIVATE, "next"]

    await site.command("agent forget --match customer/* --yes")
    await site.command("agent erase --match customer/* --yes")
    assert not site.outside_epochs(PRIVATE)


@pytest.mark.parametrize("site", ["database"], indirect=True)
async def test_a_restore_needs_no_consent_if_the_replaced_worker_took_no_later_input(site):
    team = await site.start("old", [Customer])
    await team.call(ANN, Say("one"))
    await site.command("epoch trigger --name before")
    team = await deploy(site, team, "new", [Customer])
    await team.call(ANN, Say("two"))

    assert "1 input after the epoch" in await site.command("epoch restore before --check")
    await site.command("epoch restore before --yes")


@pytest.mark.thorough(but=["database"])
@pytest.mark.parametrize("site", ["folder", "database", "raft"], indirect=True)
async def test_forgetting_all_agents_retires_a_removed_kind(site):
    team = await site.start("p1", [Customer, Coupon, Forwarder])
    await team.call("coupon/a", Say(PRIVATE))
    team = await deploy(site, team, "p2", [Customer])
    await team.call(ANN, Say("one"))

    assert "--match 'coupon/*'" in await site.command("agent forget --match coupon/a* --yes", code=6)
    assert "would forget 1 agent: coupon/a" in await site.command("agent forget --match coupon/* --dry-run")
    assert "agent forget --match" in await site.command("status")
    assert "retired the kind coupon" in await site.command("agent forget --match coupon/* --yes")
    if site.mode != "folder":  # there, the start has retired the empty kind
        assert "retired the kind forwarder" in await site.command("agent forget --match forwarder/* --yes")
    assert "suspended" not in await site.command("status")
    await site.command("agent forget --match coupon/* --yes", code=3)
    assert await team.call(ANN, Say("two")) == ["one", "two"]
    await site.command("epoch trigger")
    await site.command("epoch verify latest")
    if site.mode != "raft":  # there, the old worker's log is on its own disk
        await site.command("agent erase --match coupon/* --yes")
        assert not site.outside_epochs(PRIVATE)

    team = await deploy(site, team, "p3", [Customer, Coupon])
    assert await team.call("coupon/a", Say("new")) == ["new"]


async def test_a_kind_that_holds_messages_for_others_is_not_retired(site):
    team = await site.start("p1", [Customer, Coupon, Forwarder])
    await team.call("coupon/a", Say("one"))
    team = await deploy(site, team, "p2", [Forwarder])
    await team.call("forwarder/a", Say("coupon/a"))
    team = await deploy(site, team, "p3", [Customer], new_kinds=["customer"])
    await team.call(ANN, Say("one"))
    assert "a message for coupon/a" in await site.command("agent forget --match forwarder/* --yes", code=6)


@pytest.mark.thorough
async def test_a_kind_that_owes_a_reply_is_not_retired(site):
    team = await site.start("p1", [Buyer, Approver])
    await team.client.ingest("buyer/a", Say("tea"))
    await until(lambda: "tea" in asked)
    team = await deploy(site, team, "p2", [Buyer])
    assert "the reply to buyer/a" in await site.command("agent forget --match approver/* --yes", code=6)


@pytest.mark.thorough
@pytest.mark.parametrize("site", ["database", "raft"], indirect=True)
async def test_an_empty_kind_is_retired_when_the_cluster_restarts(site):
    team = await site.start("p1", [Customer, Coupon])
    await team.call(ANN, Say("one"))
    await team.leave()
    team = await site.start("p2", [Customer])
    assert await team.call(ANN, Say("two")) == ["one", "two"]
    assert "suspended" not in await site.command("status")


@pytest.mark.parametrize("site", ["raft"], indirect=True)
async def test_the_http_restore_does_not_drop_the_agents_of_a_retired_kind(site):
    team = await site.start("p1", [Customer, Coupon])
    await team.call("coupon/a", Say("one"))
    epoch = (await site.command("epoch trigger --json"))["epoch"]
    await deploy(site, team, "p2", [Customer])
    await site.command("agent forget --match coupon/* --yes")

    route = f"/v1/epochs/{epoch}/restore"
    status, document, _ = await site.shop.made.call("POST", route, {})
    assert status == 409
    assert "no host for coupon/a" in str(document)

    # p1 took no input after the epoch. But nobody can tell, since its log is on its own disk.
    _, plan, _ = await site.shop.made.call("POST", f"/v1/epochs/{epoch}/check", {"allow_unclaimed": True})
    assert plan["late_input"] == ["p1"]
    assert "the input of p1 is not listed: it is not running" in plan["notes"]
    options = {"allow_unclaimed": True, "allow_reordering": True, "wait": True}
    status, document, _ = await site.shop.made.call("POST", route, options)
    assert status == 201, document
