"""When the history expires, its payloads go, and open work stays listed."""

from dataclasses import dataclass

import pytest

from cleancut import Agent, Context, DeadLetter, WorkflowContext, handler, workflow
from tests.support.waiting import until

SECRET = "the-words-in-an-old-message"


@dataclass
class Go:
    how: str
    note: str = SECRET


@workflow(failure=DeadLetter())
async def contract(ctx: WorkflowContext, how: str) -> None:
    ctx.set_status("new")
    await ctx.sleep(0.001)
    ctx.set_status(how)
    if how == "fails":
        raise ValueError("no such customer")
    if how == "asks":
        await ctx.ask("renew?")
    if how == "receives":
        await ctx.receive(Go)
    if how in {"sleeps", "paused"}:
        await ctx.sleep("365d")


class Desk(Agent, kind="desk"):
    failure = DeadLetter()

    @handler
    def on_go(self, ctx: Context, message: Go) -> None:
        if message.how == "forwards":
            ctx.send("desk/back", Go("fails"))
        if message.how == "reminds":
            ctx.after("365d", Go("ends"))
        if message.how == "fails":
            raise ValueError("no such order")


OPEN = {
    "contract/sleeps": "running",
    "contract/paused": "paused",
    "contract/asks": "waiting",
    "contract/receives": "waiting",
    "contract/fails": "failed",
    "forwards": "failed",
    "reminds": "paused",
}
ENDED = {"contract/ends": "done", "ends": "done"}


async def rows(site):
    tasks = (await site.command("task list --label tenant=north --json"))["tasks"]
    return {task["token"]: {name: task[name] for name in ("state", "agent", "status", "at")} for task in tasks}


async def has_column(site, name, expected):
    column = {token: row[name] for token, row in (await rows(site)).items()}
    return expected.items() <= column.items()


async def expire_history(site):
    await site.command("policy set --keep-history 1ms")
    await site.command("epoch trigger")
    await site.command("store gc")


@pytest.mark.thorough(but=["folder", "database"])
@pytest.mark.parametrize("site", ["folder", "database", "raft"], indirect=True)
async def test_open_work_is_listed_unchanged_after_its_history_has_expired(site):
    """Work in each state outlasts two expiries, and between them a restart or a move to another worker."""
    team = (await site.start(hosts=[contract, Desk], idle_after=0.1)).client
    await site.command("policy set --pause 0s --keep-history 1d")
    for how in ("sleeps", "paused", "asks", "receives", "fails", "ends"):
        await team.start(contract, how, how, labels={"tenant": "north"})
    for how in ("forwards", "reminds", "ends"):
        await team.call("desk/front", Go(how), token=how, labels={"tenant": "north"})
    await until(lambda: has_column(site, "status", {f"contract/{how}": how for how in ("sleeps", "paused")}))
    await team.task("contract/paused").pause()
    await team.task("reminds").pause()
    await until(lambda: has_column(site, "state", OPEN | ENDED))
    expected = {token: row for token, row in (await rows(site)).items() if token in OPEN}

    await expire_history(site)
    assert await rows(site) == expected
    assert not [location for location in site.holding(SECRET) if "history/" in location]

    await (site.shop.crash("p1") if site.shop else site.running.aclose())
    team = (await site.start("p2" if site.url else "p1", hosts=[contract, Desk])).client
    await expire_history(site)
    assert await rows(site) == expected
    assert [run.name async for run in team.workflows(contract, state="open", status="sleeps")] == ["sleeps"]
    assert not (await team.task("reminds").status()).finished

    # Work that ends leaves the open list at once, and the history at the next expiry.
    await team.ingest("contract/receives", Go("ends"))
    await team.workflow(contract, "receives").result()
    assert (await rows(site))["contract/receives"]["state"] == "done"
    await expire_history(site)
    assert (await rows(site)).keys() == OPEN.keys() - {"contract/receives"}
