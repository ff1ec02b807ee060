"""A workflow's name outlasts its history, until an operator deletes it. In a folder, in a database and with Raft."""

from functools import partial

import pytest

from cleancut import Refused, Rejected, Say, WorkflowContext, workflow
from tests.support.waiting import until

PAID: list[str] = []


async def pay(name: str) -> None:
    PAID.append(name)


@workflow
async def bill(ctx: WorkflowContext) -> str:
    if ctx.name == "rejected":
        raise Rejected("no")
    await ctx.step(pay, ctx.name)
    if ctx.name == "open":
        await ctx.receive(Say)
    return "paid"


@pytest.mark.thorough(but=["folder"])
@pytest.mark.parametrize("site", ["folder", "database", "raft"], indirect=True)
async def test_an_ended_workflow_stays_until_it_is_deleted_by_name_or_by_age(site):
    PAID.clear()
    host = await site.start(hosts=[bill], idle_after=0.01)
    team = host.client
    await site.command("policy set --interval 100ms --pause 0s")
    for name in ("one", "two", "rejected"):
        await (await team.start(bill, name)).wait()
    await team.start(bill, "open")
    await until(lambda: "open" in PAID and not host.agents)

    assert await (await team.start(bill, "one")).result() == "paid"
    assert PAID == ["one", "two", "open"]

    assert "bill/one is forgotten" in await site.command("agent forget bill/one")
    assert "needs --match" in await site.command("agent forget bill/open --ended-ago 0s", code=2)
    assert "that long ago" in await site.command("agent forget --match bill/* --ended-ago 1h --yes", code=3)
    assert await team.forget_agents("bill/t*", ended_ago=0, dry_run=True) == ["bill/two"]
    deleted = await site.command("agent forget --match bill/* --ended-ago 0s --yes --json")
    assert deleted["agents"] == ["bill/rejected", "bill/two"]

    await team.ingest("bill/open", Say("continue"), token="continue")
    assert await team.workflow(bill, "open").result() == "paid"
    assert await (await team.start(bill, "two")).result() == "paid"
    assert PAID == ["one", "two", "open", "two"]


async def test_a_handle_shows_the_end_after_the_task_has_expired(site):
    team = (await site.start(hosts=[bill], keep_tokens="1s")).client
    await site.command("policy set --interval 100ms --pause 0s --keep-history 0s")
    states = {"one": "done", "rejected": "failed"}
    for name in states:
        await (await team.start(bill, name)).wait()

    async def has_expired(name):
        await site.command("epoch trigger")
        try:
            await team.task(f"bill/{name}").status()
        except Refused as error:
            return error.code == "no-task"
        return False

    for name, state in states.items():
        await until(partial(has_expired, name))
        run = team.workflow(bill, name)
        for action in (run.status, run.wait, run.cancel):
            status = await action()
            assert (status.state, status.finished) == (state, True)
    with pytest.raises(Refused, match="there is no task"):
        await team.workflow(bill, "misspelled").status()
