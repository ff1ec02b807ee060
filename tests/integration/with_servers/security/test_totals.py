"""Totals through HTTP, the clients and the command line: after restarts, deploys and erasures, and with tokens."""

import asyncio
from dataclasses import dataclass
from decimal import Decimal

import pytest

from cleancut import Agent, BlockingClient, Client, Context, Quantity, Refused, handler, migration, value
from protocol.offline.totals import pages
from tests.integration.with_servers.security.erasure_rig import PRIVATE, SHORT_RETENTION
from tests.support.waiting import until


@dataclass
class Deposit:
    amount: Decimal
    memo: str = ""


@dataclass
class Pay:
    commits: str = ""
    """The field that the handler changes and commits first."""


class Account(Agent, kind="account"):
    balance = value(Decimal, default=Decimal(0))
    payments = value(int, default=0)

    @handler
    def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
        self.balance += deposit.amount

    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> None:
        """Pay Bob, and stay open. Of this agent's data, only its journal has the memo."""
        if pay.commits and not ctx.committed:
            setattr(self, pay.commits, getattr(self, pay.commits) + 1)
            await ctx.commit()
        self.balance -= Decimal("2.50")
        await ctx.call("account/bob", Deposit(Decimal("2.50"), PRIVATE))
        await ctx.ask("Is that all?")


class WithReserve(Account, kind="account"):
    reserve = value(int, default=1)


class InCents(Account, kind="account", state_version=2):
    @staticmethod
    @migration(1)
    def _to_cents(state):
        return state | {"balance": str(Decimal(state["balance"]) * 100)}


MONEY = Quantity({Account: "balance"}, {Deposit: lambda deposit: deposit.amount})
OPTION = f"--quantity {__name__}:MONEY"


async def open_payment(site, commits=""):
    """Ann and Cy get 10 each, and Ann's payment to Bob stays open."""
    team = (await site.start(hosts=[Account])).client
    await site.command("policy set --kind manual --pause 0s --keep-last 100")
    for name in ("ann", "cy"):
        await team.call(f"account/{name}", Deposit(Decimal(10)))
    await team.ingest("account/ann", Pay(commits))
    await until(team.questions)
    return team


@pytest.mark.parametrize("site", ["folder", "database", "raft"], indirect=True)
async def test_a_client_and_the_command_add_up_any_epoch(site, monkeypatch):
    monkeypatch.setattr(pages, "AGENTS_MAX", 2)
    team = await open_payment(site)
    total = await team.total(MONEY)
    assert (total.value, total.in_states, total.in_open_turns) == (20, Decimal("22.50"), Decimal("-2.50"))

    await site.command(f"epoch pin {total.epoch} audit")
    await team.call("account/cy", Deposit(Decimal(1)))
    assert (await site.command(f"epoch total {OPTION} --json"))["value"] == "21.00"
    assert await team.total(MONEY, epoch="audit") == total
    text = await site.command(f"epoch total audit {OPTION}")
    assert "total 20.00 in states 22.50 on the way 0 in open turns -2.50" in text.replace(":", "")


async def test_a_blocking_client_adds_up_and_the_command_reads_a_stopped_program(site):
    def add_up():
        with BlockingClient(folder=site.folder) as team:
            return team.total(MONEY).value

    await open_payment(site)
    assert await asyncio.to_thread(add_up) == 20
    await site.running.aclose()
    text = await site.command(f"epoch total {OPTION}")
    assert "20.00" in text
    assert "this is the last one" in text
    assert "give a Quantity" in await site.command(f"epoch total --quantity {__name__}:Account", code=2)
    assert "cannot be loaded" in await site.command(f"epoch total --quantity {__name__}:money", code=2)


@pytest.mark.parametrize("site", ["raft"], indirect=True)
@pytest.mark.parametrize(("commits", "code"), [("payments", 0), ("balance", 1)])
async def test_the_log_keeps_what_a_total_needs_through_a_crash(site, commits, code):
    """No epoch has the open turn before the crash, so its request and the trace of its commit come from the log."""
    await open_payment(site, commits)
    await site.shop.crash("p1")
    await until((await site.start(hosts=[Account])).questions)

    result = await site.command(f"epoch total {OPTION} --json", code=code)
    assert result["in_open_turns"] == "-2.50"
    assert result["doubts"] == ["account/ann has used ctx.commit() for Pay, and has not finished it"] * code
    await site.command(f"epoch total {OPTION} --partial")


async def test_sleepers_are_read_with_the_defaults_and_migrations_of_the_class(site):
    team = (await site.start(hosts=[Account])).client
    for name in ("ann", "bob"):
        await team.call(f"account/{name}", Deposit(Decimal("0.10")))
    assert (await team.total(Quantity({WithReserve: ["balance", "reserve"]}))).value == Decimal("2.20")

    await site.running.aclose()
    team = (await site.start(hosts=[InCents])).client
    await team.call("account/ann", Deposit(Decimal(1)))
    assert (await team.total(Quantity({InCents: "balance"}))).value == 21
    with pytest.raises(Refused, match="account/ann cannot be read"):
        await team.total(MONEY)


@pytest.mark.parametrize("site", ["folder", "database"], indirect=True)
async def test_an_erasure_removes_the_bodies_in_a_journal_and_an_old_total_has_a_doubt(site):
    team = await open_payment(site)
    old_epoch = (await team.total(MONEY)).epoch
    await team.forget_agents("account/bob")
    await team.erase_agents("account/bob")  # his history has the memo too
    assert site.holding(PRIVATE), "Ann's journal has it"

    await team.forget_agents("account/ann")
    await team.erase_agents("account/ann")
    assert site.outside_epochs(PRIVATE) == set()
    total = await team.total(MONEY, epoch=old_epoch, partial=True)
    assert (total.value, set(total.doubts)) == (10, {"an agent that was erased since is left out"})

    await site.command(SHORT_RETENTION)
    await team.call("account/cy", Deposit(Decimal(1)))
    assert "no epoch holds its data" in await site.command("agent erase account/ann")
    assert site.holding(PRIVATE) == set()


@pytest.mark.parametrize("site", ["raft"], indirect=True)
async def test_a_total_needs_the_rights_of_a_search(site):
    async def total_as(role):
        token = (await site.command(f"keys token {role} --json"))["token"]
        async with Client(coordinators=site.shop.made.c1.url, token=token) as team:
            return (await team.total(MONEY)).value

    await open_payment(site)
    assert await total_as("viewer --name reports") == 20
    with pytest.raises(Refused, match="role client may not"):
        await total_as("client --name ann --agent account/ann")
