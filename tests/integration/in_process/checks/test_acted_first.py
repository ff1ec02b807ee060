"""A cycle of calls lets no call pass a turn that has acted."""

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass

import pytest

from cleancut import Agent, Context, DeadLetter, Retry, WorkflowContext, handler, value, workflow
from cleancut.adapters import Conversation
from cleancut.testing import Cluster
from tests.support.accounts import alerts_of

paid = {}


@dataclass
class Bill:
    """Pays `cents` to the bank, and then gives a tenth of the rest to the partner."""

    partner: str
    cents: int = 0
    timeout: float | None = None
    catches: bool = False


@dataclass
class Credit:
    cents: int


@dataclass
class Visit:
    pays: bool


async def pay(account: str, cents: int, token: str) -> None:
    paid[token] = account, cents


class Account(Agent, kind="account"):
    balance = value(int, default=100)
    handled = value(list[str], default=[])

    @handler
    async def on_bill(self, ctx: Context, bill: Bill) -> None:
        if bill.cents:
            await ctx.step(pay, self.name, bill.cents, idempotent=True)
        share = (self.balance - bill.cents) // 10
        self.balance -= bill.cents + share
        await ctx.sleep(1)
        with suppress(BaseException if bill.catches else ()):
            await ctx.call(bill.partner, Credit(share), timeout=bill.timeout)
        self.handled.append("bill")

    @handler
    def on_credit(self, ctx: Context, credit: Credit) -> None:
        self.balance += credit.cents
        self.handled.append("credit")

    @handler
    async def on_visit(self, ctx: Context, visit: Visit) -> None:
        """Calls its caller back."""
        if ctx.source.startswith("account/"):
            if visit.pays:
                await ctx.step(pay, self.name, 1, idempotent=True)
            await ctx.call(ctx.source, Credit(0))
        else:
            await ctx.call("account/1", visit)


class OrderedAccount(Account, kind="ordered"):
    failure = Retry(attempts=20, order="agent")


class ImpatientAccount(Account, kind="impatient"):
    failure = DeadLetter()


@pytest.fixture(autouse=True)
def _empty_bank():
    paid.clear()


async def send_bills(cluster, cents, kind="account", **options):
    ring = [f"{kind}/{number}" for number in range(len(cents))]
    for number, amount in enumerate(cents):
        await cluster.send(ring[number], Bill(ring[number - 1], amount, **options))
    return ring


def assert_settled(cluster, ring, cents):
    """Every bill and credit was handled once, no credit has passed a payment, and no money is lost."""
    for agent, amount in zip(ring, cents, strict=True):
        handled = list(cluster[agent].handled)
        assert Counter(handled) == {"bill": 1, "credit": 1}
        assert handled[0] == "bill" or not amount
    assert sum(cluster[agent].balance for agent in ring) == 100 * len(ring) - sum(cents)
    assert not cluster.dead_letters
    assert not alerts_of(cluster, "deadlocked")


@pytest.mark.parametrize("cents", [(0, 0), (50, 0), (0, 50), (50, 0, 50), (0, 50, 50, 50), (0, 0, 0)], ids=str)
@pytest.mark.parametrize("options", [{}, {"timeout": 0.2}, {"catches": True}, {"kind": "ordered"}], ids=str)
async def test_a_turn_that_has_not_otherwise_acted_withdraws_its_call(cents, options):
    """Its retry sends another amount, because the credit that has passed has changed its balance."""
    async with Cluster(hosts=[Account, OrderedAccount]) as cluster:
        ring = await send_bills(cluster, cents, **options)
        await cluster.advance(60)
        assert_settled(cluster, ring, cents)


@pytest.mark.parametrize("timeout", [None, 0.2])
@pytest.mark.parametrize("size", [2, 3])
async def test_turns_that_have_all_acted_wait_with_an_alert_until_one_is_ended(size, timeout):
    async with Cluster(hosts=[Account], idle_after=1) as cluster:
        ring = await send_bills(cluster, [50] * size, timeout=timeout)
        for _ in range(3):
            await cluster.advance("8m")
            (alert,) = alerts_of(cluster, "deadlocked")
            assert all(agent in alert for agent in ring)
        assert not any(cluster[agent].handled for agent in ring)

        await cluster.cancel(ring[0])
        await cluster.advance("1m")
        assert "[check: standing-side-effect]" in cluster.stopped[ring[0]]
        await cluster.client.end_turns(await cluster.client.blocked_turns(agent=ring[0]))
        await cluster.advance("3m")
        assert all("bill" in cluster[agent].handled for agent in ring[1:])
        assert not alerts_of(cluster, "deadlocked")


async def test_a_cycle_that_closes_after_its_first_turns_have_gone_to_sleep_is_broken():
    async with Cluster(hosts=[Account, Slow], idle_after=1) as cluster:
        await cluster.send("slow/0", Bill("account/1", 50))
        await cluster.send("account/1", Bill("slow/0"))
        await cluster.advance("2h")
        assert list(cluster["account/1"].handled) == ["credit", "bill"]


class Slow(Agent, kind="slow"):
    @handler
    async def on_bill(self, ctx: Context, bill: Bill) -> None:
        await ctx.step(pay, self.name, bill.cents, idempotent=True)
        await ctx.sleep("1h")
        await ctx.call(bill.partner, Credit(0))

    @handler
    def on_credit(self, ctx: Context, credit: Credit) -> None:
        pass


@pytest.mark.parametrize("kind", ["account", "impatient"])
async def test_giving_way_uses_up_no_attempts(kind):
    """Each time, the call joins the end of its callee's queue, whose next turn closes the cycle again."""
    async with Cluster(hosts=[Account, ImpatientAccount]) as cluster:
        await cluster.send(f"{kind}/0", Bill("account/1"))
        for _ in range(25):
            await cluster.send("account/1", Bill(f"{kind}/0", 1))
        await cluster.advance("5m")
        assert list(cluster[f"{kind}/0"].handled) == [*["credit"] * 25, "bill"]


async def test_a_call_is_withdrawn_from_a_workflow():
    @workflow
    async def club(ctx: WorkflowContext) -> None:
        await ctx.sleep(2)
        await ctx.call("account/0", Credit(1))
        await ctx.receive(Credit)

    async with Cluster(hosts=[Account, club]) as cluster:
        await cluster.client.start(club, "1")
        await cluster.send("account/0", Bill("club/1"))
        await cluster.advance(60)
        assert list(cluster["account/0"].handled) == ["credit", "bill"]


class Advisor(Conversation, kind="advisor"):
    """A chat that takes a fee from the account."""

    fees = value(int, default=0)

    @handler
    async def on_bill(self, ctx: Context, bill: Bill) -> None:
        await ctx.step(pay, self.name, bill.cents, idempotent=True)
        self.fees -= bill.cents
        await ctx.sleep(2)
        await ctx.call(bill.partner, Credit(0))

    @handler
    def on_credit(self, ctx: Context, credit: Credit) -> None:
        self.fees += credit.cents


async def test_a_call_is_withdrawn_from_a_chat():
    async with Cluster(hosts=[Account, Advisor]) as cluster:
        await cluster.send("advisor/0", Bill("account/0", 5))
        await cluster.send("account/0", Bill("advisor/0"))
        await cluster.advance(60)
        assert list(cluster["account/0"].handled) == ["credit", "bill"]
        assert cluster["advisor/0"].fees == 5


async def test_no_call_passes_a_chat_that_has_acted():
    async with Cluster(hosts=[Account, Advisor]) as cluster:
        await cluster.send("advisor/0", Bill("account/0", 5))
        await cluster.send("account/0", Bill("advisor/0", 50))
        await cluster.advance("10m")
        assert not cluster["account/0"].handled
        assert [turn.cause for turn in await cluster.client.blocked_turns()] == ["deadlocked"]


async def test_a_request_that_has_paid_is_not_withdrawn():
    async with Cluster(hosts=[Account]) as cluster:
        await cluster.send("account/0", Visit(pays=True))
        await cluster.advance(60)
        assert len(paid) == 1
        assert alerts_of(cluster, "deadlocked")


async def test_a_handler_that_only_calls_its_caller_uses_up_its_attempts():
    async with Cluster(hosts=[Account]) as cluster:
        await cluster.send("account/0", Visit(pays=False))
        await cluster.advance("20m")
        assert "CallDeadlock" in next(letter.reason for letter in cluster.dead_letters if letter.agent == "account/1")


async def test_a_call_is_withdrawn_from_an_agent_whose_start_calls_back(tmp_path):
    class Newcomer(Agent, kind="newcomer"):
        has_started = value(bool, default=False)
        credits = value(int, default=0)

        async def on_start(self, ctx: Context) -> None:
            await ctx.call("account/0", Credit(0))
            await ctx.sleep(30)
            self.has_started = True

        @handler
        def on_credit(self, ctx: Context, credit: Credit) -> None:
            self.credits += 1

    async with Cluster(hosts=[Account, Newcomer], local=tmp_path, durability="turn") as cluster:
        await cluster.send("account/0", Bill("newcomer/0"))
        await cluster.advance(10)
        await cluster.crash("p1")
        await cluster.resume()
        await cluster.advance(60)
        assert list(cluster["account/0"].handled) == ["credit", "bill"]
        assert (cluster["newcomer/0"].has_started, cluster["newcomer/0"].credits) == (True, 1)


async def test_a_long_chain_of_calls_is_no_cycle():
    async with Cluster(hosts=[Account, Slow]) as cluster:
        await cluster.send("slow/0", Bill("account/2", 50))
        await cluster.send("account/1", Bill("slow/0"))
        await cluster.advance("30m")
        assert not alerts_of(cluster, "deadlocked")
        assert not alerts_of(cluster, "retrying")
