"""`Quantity` in the test cluster. Each test stops money halfway, and compares the parts of the total there."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal

import pytest

from cleancut import (
    Agent,
    CallTimeout,
    ConfigError,
    Context,
    DeadLetter,
    Participant,
    Quantity,
    Refused,
    Rejected,
    Total,
    WorkflowContext,
    handler,
    keyed,
    rule,
    value,
    workflow,
)
from cleancut.testing import Cluster
from participant.agents.messaging.messages import MessageRegistry
from participant.rules.rule import RuleEvaluator
from protocol.epochs.journal import SENT_BYTES_MAX
from protocol.offline.totals import pages

LONG = 3_600
"""Seconds. No test advances that far, so a handler that sleeps this long stays open."""


@dataclass
class Deposit:
    cents: int
    how: str = ""
    memo: str = ""


@dataclass
class Bonus(Deposit):
    pass


@dataclass
class Withdraw:
    cents: int


@dataclass
class Withdrawn:
    cents: int


@dataclass
class Pay:
    """Ann pays Bob 30 in this way."""

    way: str
    how: str = ""


@dataclass
class Busy:
    pass


class Account(Agent, kind="account"):
    balance = value(int, default=100)
    progress = value(int, default=0)
    failure = DeadLetter()

    @handler
    async def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
        self.balance += deposit.cents
        if deposit.how == "slow":
            await ctx.sleep(LONG)
        elif deposit.how == "fails":
            raise ConnectionError("an outage")
        elif deposit.how == "rejects":
            raise Rejected("closed")

    @handler
    def on_withdraw(self, ctx: Context, withdraw: Withdraw) -> Withdrawn:
        if withdraw.cents < 0:
            raise Rejected("negative")
        cents = min(withdraw.cents, self.balance)
        self.balance -= cents
        return Withdrawn(cents)

    @handler
    async def on_busy(self, ctx: Context, busy: Busy) -> None:
        await ctx.sleep(LONG)

    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> None:
        deposit = Deposit(30, pay.how)
        if pay.way == "commit other state":
            self.progress += 1
            ctx.send("account/bob", Pay("nothing"))
            await ctx.commit()
            pay.way = "call"
        elif pay.way == "commit a send":
            ctx.send("account/bob", Withdraw(30))
            await ctx.commit()
            await ctx.commit()
            await ctx.sleep(LONG)
        elif pay.way == "nothing":
            return
        if pay.way == "saga":
            async with ctx.saga() as saga:
                await saga.call("account/bob", deposit, compensate=Withdraw(30))
                await ctx.sleep(10)
                raise Rejected("changed my mind")
        self.balance -= 30
        match pay.way:
            case "send":
                ctx.send("account/bob", deposit)
            case "subclass":
                ctx.send("account/bob", Bonus(30, pay.how))
            case "timer":
                ctx.after(LONG, deposit)
            case "start":
                ctx.start(payout, "1", "account/bob")
            case "start twice":
                ctx.start(payout, "1", "account/bob")
                ctx.start(payout, "1", "account/bob")
            case "to a workflow":
                ctx.send("escrow/1", deposit)
            case "timeout":
                with suppress(CallTimeout):
                    await ctx.call("account/bob", deposit, timeout=1)
            case "given up":
                with suppress(Exception):
                    await ctx.call("account/bob", deposit)
            case "call, then fail":
                await ctx.call("account/bob", deposit)
                raise ConnectionError("an outage")
            case "large call":
                await ctx.call("account/bob", Deposit(30, memo="x" * SENT_BYTES_MAX))
                await ctx.sleep(LONG)
            case "pull":
                self.balance += 30 + (await ctx.call("account/bob", Withdraw(500))).cents
                await ctx.sleep(LONG)
            case "commit":
                await ctx.commit()
                await ctx.sleep(LONG)
            case "call":
                with suppress(Rejected):
                    await ctx.call("account/bob", deposit, timeout=None)
                await ctx.sleep(LONG)


@workflow
async def payout(ctx: WorkflowContext, to: str, cents: int = 30) -> None:
    await ctx.call(to, Deposit(cents))
    await ctx.sleep(LONG)


@workflow
async def escrow(ctx: WorkflowContext, seconds: int) -> None:
    if seconds:
        await ctx.receive(Deposit)
        await ctx.sleep(seconds)


@workflow
async def transfer(ctx: WorkflowContext, way: str) -> None:
    await ctx.call("account/ann", Withdraw(30))
    if way == "send":
        ctx.send("account/bob", Deposit(30))
    elif way == "rejected send":
        ctx.send("account/bob", Deposit(30, "rejects"))
    elif way == "start":
        await ctx.start(payout, "1", "account/bob")
    elif way == "give up a child":
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                await ctx.call_workflow(payout, "1", "account/bob")
    await ctx.sleep(LONG)


MONEY = Quantity(
    {Account: "balance"},
    {Deposit: lambda m: m.cents, Withdraw: lambda m, answer: -answer.cents, payout: lambda to, cents: cents},
)


def bank() -> Cluster:
    return Cluster([Account("ann")], [Account("bob")], hosts=[payout, escrow, transfer])


async def total_of(cluster: Cluster, quantity: Quantity = MONEY) -> Total:
    """Let the work run until it waits. A cut and a client must then give the same total."""
    await cluster.advance(5)
    cut = await cluster.epoch()
    total = await cluster.client.total(quantity, epoch=cut.number, partial=True)
    assert total == cut.breakdown(quantity)
    return total


def parts_of(total: Total) -> tuple[int, int, int, int]:
    assert not total.doubts
    assert total.value == total.in_states + total.on_the_way + total.in_open_turns + total.in_dead_letters
    return total.in_states, total.on_the_way, total.in_open_turns, total.in_dead_letters


@pytest.mark.parametrize(
    ("pay", "parts"),
    [
        (Pay("send"), (200, 0, 0, 0)),
        (Pay("send", "slow"), (170, 30, 0, 0)),
        (Pay("subclass", "slow"), (170, 30, 0, 0)),
        (Pay("send", "fails"), (170, 0, 0, 30)),
        (Pay("timer"), (170, 30, 0, 0)),
        (Pay("start"), (200, 30, -30, 0)),
        (Pay("start twice"), (200, 30, -30, 0)),
        (Pay("call"), (230, 0, -30, 0)),
        (Pay("call", "slow"), (200, 0, 0, 0)),
        (Pay("call", "rejects"), (200, 0, 0, 0)),
        (Pay("call", "fails"), (200, 0, 0, 0)),
        (Pay("call, then fail"), (230, 0, -30, 0)),
        (Pay("timeout", "slow"), (170, 30, 0, 0)),
        (Pay("pull"), (100, 0, 100, 0)),
        (Pay("commit other state"), (230, 0, -30, 0)),
        (Pay("saga"), (230, 0, -30, 0)),
    ],
    ids=str,
)
async def test_the_parts_of_a_payment_that_is_halfway(pay: Pay, parts: tuple[int, ...]) -> None:
    async with bank() as cluster:
        await cluster.send("account/ann", pay)
        assert parts_of(await total_of(cluster)) == parts


@pytest.mark.parametrize(
    ("way", "parts"),
    [
        ("only withdraw", (170, 0, 30, 0)),
        ("send", (200, 0, 0, 0)),
        ("rejected send", (170, 0, 30, 0)),
        ("start", (200, 0, 0, 0)),
        ("give up a child", (200, 0, 0, 0)),
    ],
)
async def test_an_open_workflow_has_not_happened(way: str, parts: tuple[int, ...]) -> None:
    async with bank() as cluster:
        await cluster.client.start(transfer, "1", way)
        assert parts_of(await total_of(cluster)) == parts


@pytest.mark.parametrize(("targets_of_bob", "doubts"), [([], 1), (["p1"], 0)], ids=["one way", "both ways"])
async def test_a_send_whose_rejection_cannot_return_is_a_doubt_until_its_workflow_ends(
    monkeypatch, targets_of_bob: list[str], doubts: int
) -> None:
    def participant(*agents: Agent, **settings) -> Participant:
        if settings["id"] == "p2":
            settings |= {"targets": targets_of_bob, "hosts": ()}
        return Participant(*agents, **settings)

    monkeypatch.setattr("participant.testing.cluster.Participant", participant)
    async with bank() as cluster:
        await cluster.client.start(transfer, "1", "rejected send")
        total = await total_of(cluster)
        assert len(total.doubts) == doubts
        assert total.doubts or total.value == 200
        await cluster.advance(LONG)
        assert parts_of(await total_of(cluster)) == (170, 0, 0, 0)


@pytest.mark.parametrize(
    ("seconds", "parts"),
    [(None, (170, 30, 0, 0)), (LONG, (170, 30, 0, 0)), (0, (170, 0, 0, 30))],
    ids=["before its start", "received", "after its end"],
)
async def test_money_that_was_sent_to_a_workflow_counts(seconds: int | None, parts: tuple[int, ...]) -> None:
    async with bank() as cluster:
        if seconds is not None:
            await cluster.client.start(escrow, "1", seconds)
        await cluster.advance(1)
        await cluster.send("account/ann", Pay("to a workflow"))
        assert parts_of(await total_of(cluster)) == parts


async def test_outside_input_and_undeclared_messages_are_listed_as_not_counted() -> None:
    async with bank() as cluster:
        await cluster.send("account/bob", Busy())
        await cluster.send("account/bob", Deposit(5))
        await cluster.send("account/bob", Deposit(5))
        total = await total_of(cluster)
        assert (total.value, total.not_counted, total.doubts) == (200, {"Busy": 1, "Deposit": 2}, ())


@pytest.mark.parametrize(
    ("way", "listed"),
    [("only withdraw", {"Withdraw": 1}), ("start", {"Withdraw": 1, "payout": 1})],
)
async def test_what_an_open_workflow_has_moved_without_a_declaration_is_listed(way: str, listed: dict) -> None:
    only_deposits = Quantity({Account: "balance"}, {Deposit: lambda m: m.cents})
    async with bank() as cluster:
        await cluster.client.start(transfer, "1", way)
        assert (await total_of(cluster, only_deposits)).not_counted == listed
        assert (await total_of(cluster)).not_counted == {}


@pytest.mark.parametrize(
    ("pay", "cause"),
    [
        (Pay("commit"), "account/ann has used ctx.commit() for Pay"),
        (Pay("commit a send"), "account/ann has used ctx.commit() for Pay"),
        (Pay("given up", "fails"), "its call Deposit is a dead letter of account/bob"),
        (Pay("large call"), "Deposit from account/ann to account/bob is not in its sender's journal"),
    ],
    ids=["commit", "commit a send", "dead letter", "large call"],
)
async def test_every_caller_learns_of_a_doubt(pay: Pay, cause: str) -> None:
    async with bank() as cluster:
        await cluster.send("account/ann", pay)
        (doubt,) = (await total_of(cluster)).doubts
        assert cause in doubt

        with pytest.raises(Refused, match="partial=True") as refused:
            await cluster.client.total(MONEY)
        assert refused.value.code == "uncertain"
        cut = await cluster.epoch()
        with pytest.warns(UserWarning, match="may not be"):
            cut.total(MONEY)
        verdict = rule(name="conserved")(lambda cut: cut.total(MONEY) == 200)(cut)
        assert verdict.state == "unknown"
        assert cause in verdict.says


async def test_a_rule_follows_all_agents_although_it_reads_only_accounts() -> None:
    """The evaluator caches each agent's share between epochs. The money is in a workflow, which `reads` lacks."""
    conserved = rule(name="conserved", reads={Account: ["balance"]})(lambda cut: cut.total(MONEY) == 200)
    async with bank() as cluster:
        evaluator = RuleEvaluator(conserved, cluster.store, MessageRegistry())
        for name in "123":
            await cluster.client.start(transfer, name, "only withdraw")
            await cluster.advance(1)
            assert evaluator.verdict((await cluster.epoch()).number).state == "held"
        assert not evaluator.series.slow
        await cluster.client.call("account/bob", Deposit(1))
        assert evaluator.verdict((await cluster.epoch()).number).state == "broken"


async def test_a_plain_sum_keeps_its_value_and_its_breach_names_the_open_call() -> None:
    plain = rule(name="plain")(lambda cut: f"{cut.total('balance', lambda message: 0)} of 200")
    async with bank() as cluster:
        assert plain(await cluster.epoch()).says == "200 of 200"
        await cluster.send("account/ann", Pay("call"))
        await cluster.advance(1)
        says = plain(await cluster.epoch()).says
        assert says.startswith("230 of 200. ")
        assert says.endswith("Deposit from account/ann to account/bob")


async def test_the_messages_of_a_cut_have_their_source_and_target() -> None:
    async with bank() as cluster:
        await cluster.send("account/ann", Pay("send", "slow"))
        await cluster.advance(1)
        cut = await cluster.epoch()
        assert cut.addressed_messages() == [("account/ann", "account/bob", Deposit(30, "slow"))]


@dataclass
class Fill:
    amount: Decimal


class Till(Agent, kind="till"):
    drawers = keyed(str, Decimal)
    coins = value(dict[str, int], default={"change": 1})
    tips = value(Decimal | None, default=None)
    rate = value(float, default=0.1)
    label = value(str, default="")

    @handler
    def on_fill(self, ctx: Context, fill: Fill) -> None:
        self.drawers["front"] = self.drawers["back"] = self.drawers["gone"] = fill.amount
        del self.drawers["gone"]


async def test_several_kinds_and_fields_add_up_without_rounding_over_many_pages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pages, "AGENTS_MAX", 3)
    cash = Quantity({Account: "balance", Till: ["drawers", "coins", "tips"]}, {Deposit: lambda m: m.cents})
    async with Cluster([Account("ann")], [Account("bob")], hosts=[Till], idle_after=1) as cluster:
        for number in range(10):
            await cluster.client.call(f"till/{number}", Fill(Decimal("1000000000000000000000000000000.01")))
        await cluster.send("account/ann", Pay("call"))
        await cluster.advance(60)  # the tills go to sleep
        await cluster.epoch()
        assert (await total_of(cluster, cash)).value == Decimal("20000000000000000000000000000210.20")
        assert (await total_of(cluster, Quantity({Till: "rate"}))).value == 1.0


@pytest.mark.parametrize(
    ("fields", "moves", "error"),
    [
        ({}, {}, "give a dict of agent classes"),
        ({"account": "balance"}, {}, "not an agent class"),
        ({Account: "balanse"}, {}, "has no field 'balanse'; it has balance, progress"),
        ({Account: []}, {}, "name a field"),
        ({Till: "label"}, {}, "must hold ints"),
        ({Account: "balance"}, [Deposit], "give a dict of message types"),
        ({Account: "balance"}, {Deposit: "cents"}, "give a function for Deposit"),
        ({Account: "balance"}, {"Deposit": len}, "neither the class of a message nor a workflow"),
        ({Account: "balance"}, {Deposit: lambda: 1}, "must take the message"),
        ({Account: "balance"}, {payout: lambda m: 1}, r"must take its arguments: \(to, cents\)"),
    ],
)
def test_a_wrong_declaration_is_refused_with_its_remedy(fields: object, moves: object, error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        Quantity(fields, moves)


async def test_a_function_that_returns_no_number_is_an_error() -> None:
    async with bank() as cluster:
        await cluster.send("account/ann", Pay("timer"))
        await cluster.advance(1)
        with pytest.raises(ConfigError, match="Deposit must return a number, not None"):
            await cluster.client.total(Quantity({Account: "balance"}, {Deposit: lambda m: None}))
