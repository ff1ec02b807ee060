"""A turn that has used its agent's state and acted outside holds the agent until it ends."""

from contextlib import suppress
from dataclasses import dataclass

import pytest

from cleancut import Agent, CallTimeout, Context, Happened, NotDone, Rejected, Retry, StepFailed, handler, value
from cleancut.testing import Cluster
from tests.support.accounts import (
    WORLD,
    Account,
    Balance,
    CallingAccount,
    CancelTimer,
    Gateway,
    Later,
    NestingAccount,
    PlainAccount,
    Shop,
    Withdraw,
    alerts_of,
    mail,
    pay,
)
from tests.support.waiting import until

ANN = "account/ann"
DOWN = ConnectionError("the server is down")


@pytest.fixture
def cluster_of(tmp_path):
    WORLD.reset()

    def make(*hosts, durability="turn", **settings):
        return Cluster(
            hosts=[*hosts, Shop, Gateway], local=tmp_path, durability=durability, idle_after=None, **settings
        )

    return make


async def withdraw(cluster, payee, cents=100):
    await cluster.send(f"shop/{payee}", Withdraw(payee, cents))
    await cluster.advance("1s")


async def restart(cluster):
    await cluster.crash("p1")
    await cluster.resume()
    await cluster.advance("1s")


async def assert_books_agree_after_the_outage(cluster):
    WORLD.errors.clear()
    await cluster.advance("61s")
    assert WORLD.paid == 100
    assert cluster[ANN].balance == 0
    assert not cluster.dead_letters


# Rule 1: other messages wait.


@pytest.mark.parametrize("kind", [Account, PlainAccount, CallingAccount, NestingAccount])
@pytest.mark.parametrize("crashes", [False, True])
async def test_a_second_withdrawal_waits_even_if_the_retry_fails_before_the_payment(cluster_of, kind, crashes):
    WORLD.errors["mail"] = DOWN
    async with cluster_of(kind) as cluster:
        await withdraw(cluster, "first")
        WORLD.errors["start"] = DOWN
        await withdraw(cluster, "second")
        if crashes:
            await restart(cluster)
        assert await cluster.call(ANN, Balance()) == 100
        await assert_books_agree_after_the_outage(cluster)


async def test_a_payment_that_is_settled_after_a_restart_still_holds_the_agent(cluster_of):
    WORLD.errors["bank"] = TimeoutError()
    async with cluster_of(PlainAccount) as cluster:
        await withdraw(cluster, "first")
        await withdraw(cluster, "second")
        await restart(cluster)
        WORLD.errors["start"] = DOWN
        (token,) = WORLD.payments
        await cluster.settle(token, Happened())
        await cluster.advance("1s")
        await assert_books_agree_after_the_outage(cluster)


async def test_a_refused_connection_does_not_disprove_an_earlier_attempt(cluster_of):
    WORLD.errors["bank"] = TimeoutError()
    async with cluster_of(Account) as cluster:
        await withdraw(cluster, "first")
        WORLD.errors["connect"] = NotDone()
        await cluster.advance("5s")
        await withdraw(cluster, "second")
        await assert_books_agree_after_the_outage(cluster)


@pytest.mark.parametrize("policy", [Retry(attempts=20), Retry(attempts=20, order="sender")])
async def test_a_timer_that_has_paid_is_not_cancelled_after_a_crash(cluster_of, policy):
    class Slow(Account, kind="account"):
        failure = policy

        async def pay(self, ctx, order):
            await super().pay(ctx, order)
            await ctx.sleep("5s")

    async with cluster_of(Slow) as cluster:
        await cluster.send(ANN, Later(Withdraw("first")))
        await cluster.advance("1s")
        await cluster.send(ANN, CancelTimer())
        await restart(cluster)
        await assert_books_agree_after_the_outage(cluster)


@pytest.mark.parametrize(("place", "error"), [("start", DOWN), ("connect", NotDone()), ("connect", StepFailed())])
async def test_a_turn_that_has_not_acted_is_overtaken(cluster_of, place, error):
    WORLD.errors[place] = error
    async with cluster_of(Account) as cluster:
        await withdraw(cluster, "first")
        await withdraw(cluster, "second", 30)
        assert cluster[ANN].balance == 70


class Subscriber(Account, kind="account"):
    """Its schedule uses no field until it has paid and mailed."""

    @handler
    def on_later(self, ctx: Context, later: Later) -> None:
        ctx.every("1h", later.order, key="renewal")

    @handler
    async def on_withdraw(self, ctx: Context, order: Withdraw) -> None:
        await self.pay(ctx, order)
        await ctx.step(mail, order.payee, idempotent=True)
        self.balance -= order.cents


class CallingSubscriber(Subscriber, kind="account"):
    pay = CallingAccount.pay


@pytest.mark.parametrize("place", ["bank", "mail"])
async def test_a_failing_schedule_that_has_used_no_field_is_overtaken(cluster_of, place):
    WORLD.errors[place] = DOWN
    async with cluster_of(Subscriber) as cluster:
        await cluster.send(ANN, Later(Withdraw("first")))
        await cluster.advance("61m")
        await withdraw(cluster, "second", 30)
        assert cluster[ANN].balance == 70


async def test_a_failing_schedule_that_has_used_a_field_holds_its_agent(cluster_of):
    class Careful(Account, kind="account"):
        on_later = Subscriber.on_later

    WORLD.errors["mail"] = DOWN
    async with cluster_of(Careful) as cluster:
        await cluster.send(ANN, Later(Withdraw("first")))
        await cluster.advance("61m")
        await withdraw(cluster, "second")
        await assert_books_agree_after_the_outage(cluster)


@pytest.mark.parametrize(("kind", "place"), [(Subscriber, "bank"), (Subscriber, "mail"), (CallingSubscriber, "mail")])
@pytest.mark.parametrize("crash", ["never", "before", "after", "after an epoch"])
async def test_a_schedule_that_has_paid_is_booked_although_it_is_cancelled(cluster_of, kind, place, crash):
    WORLD.errors[place] = DOWN
    async with cluster_of(kind) as cluster:
        await cluster.send(ANN, Later(Withdraw("first")))
        await cluster.advance("61m")
        if crash == "before":
            await restart(cluster)
        elif crash == "after an epoch":
            await cluster.epoch()
        await cluster.call(ANN, CancelTimer(), timeout=1)
        if crash.startswith("after"):
            await restart(cluster)
        await assert_books_agree_after_the_outage(cluster)
        await cluster.advance("3h")
        assert WORLD.paid == 100


async def test_a_cancelled_schedule_that_has_done_nothing_is_not_tried_again(cluster_of):
    WORLD.errors["connect"] = NotDone()
    async with cluster_of(Subscriber) as cluster:
        await cluster.send(ANN, Later(Withdraw("first")))
        await cluster.advance("61m")
        await cluster.call(ANN, CancelTimer(), timeout=1)
        WORLD.errors.clear()
        await cluster.advance("3h")
        assert WORLD.paid == 0


class BooksLast(Account, kind="account"):
    @handler
    async def on_withdraw(self, ctx: Context, order: Withdraw) -> None:
        await self.pay(ctx, order)
        if order.payee == "first":
            await ctx.sleep("2s")
        await ctx.step(mail, order.payee, idempotent=True)
        self.balance -= order.cents


async def test_a_turn_that_has_not_used_the_state_is_overtaken_but_outlasts_an_outage(cluster_of):
    WORLD.errors["mail"] = DOWN
    async with cluster_of(BooksLast) as cluster:
        await withdraw(cluster, "first", 70)
        await cluster.call(ANN, Balance())  # a read beside the turn is no use of the state by that turn
        await withdraw(cluster, "second", 30)
        await cluster.advance("15m")
        assert cluster[ANN].balance == 70
        await assert_books_agree_after_the_outage(cluster)


async def test_overtake_lets_other_senders_pass(cluster_of):
    class Independent(Account, kind="account"):
        failure = Retry(attempts=20, overtake=True)

    WORLD.errors["mail"] = DOWN
    async with cluster_of(Independent) as cluster:
        await withdraw(cluster, "first", 70)
        await withdraw(cluster, "second", 30)
        assert cluster[ANN].balance == 70


@pytest.mark.parametrize(("option", "balance"), [("idempotent", 100), ("repeatable", 70)])
async def test_an_idempotent_step_without_a_token_is_a_side_effect(cluster_of, option, balance):
    class Mailer(Account, kind="account"):
        @handler
        async def on_withdraw(self, ctx: Context, order: Withdraw) -> None:
            self.balance -= order.cents
            await ctx.step(mail, order.payee, **{option: True})
            WORLD.reach("end", order.payee)

    WORLD.errors["end"] = DOWN
    async with cluster_of(Mailer) as cluster:
        await withdraw(cluster, "first")
        await withdraw(cluster, "second", 30)
        assert cluster[ANN].balance == balance


async def test_a_calling_agent_learns_which_turn_holds_the_callee(cluster_of):
    class Caller(Agent, kind="caller"):
        @handler
        async def on_withdraw(self, ctx: Context, order: Withdraw) -> str:
            with pytest.raises(CallTimeout) as timeout:
                await ctx.call(ANN, order, timeout=3)
            return str(timeout.value)

    WORLD.errors["mail"] = DOWN
    async with cluster_of(Account, Caller) as cluster:
        await withdraw(cluster, "first")
        message = await cluster.call("caller/a", Withdraw("second"))
    assert "Withdraw from shop/first, which has finished pay" in message
    assert "the server is down" in message


# Rule 2: cycles.


@dataclass
class Transfer:
    to: str
    timeout: float | None


@dataclass
class Deposit:
    pass


@pytest.mark.parametrize("policy", [Agent.failure, Retry(attempts=10)], ids=["default", "in order"])
@pytest.mark.parametrize("timeout", [None, 0.1], ids=["no timeout", "timeout before the first probe"])
@pytest.mark.parametrize("size", [2, 4])
async def test_a_ring_of_transfers_lets_only_its_own_calls_pass(cluster_of, size, timeout, policy):
    """Each trader calls the next, so all of them wait in the middle of a transfer.

    The deposits must pass to end the deadlock. A withdrawal must not, because it would see a balance without the
    transfer.
    """
    # Each trader transfers all its money to the next. Withdrawals are queued ahead of the deposits.
    handled = []

    class Trader(Agent, kind="trader"):
        balance = value(int, default=100)
        has_transferred = value(bool, default=False)
        failure = policy

        @handler
        async def on_transfer(self, ctx: Context, transfer: Transfer) -> None:
            self.balance -= 100
            self.has_transferred = True
            await ctx.sleep("1s")
            await ctx.call(transfer.to, Deposit(), timeout=transfer.timeout)

        @handler
        def on_deposit(self, ctx: Context, _: Deposit) -> None:
            self.balance += 100

        @handler
        def on_withdraw(self, ctx: Context, _: Withdraw) -> None:
            handled.append(self.has_transferred)

    ring = [f"trader/{number}" for number in range(size)]
    async with cluster_of(Trader) as cluster:
        for number, trader in enumerate(ring):
            await cluster.send(trader, Transfer(ring[number - 1], timeout))
            await cluster.send(trader, Withdraw("second"))
        await cluster.advance("1m")
        assert [cluster[trader].balance for trader in ring] == [100] * size
    assert handled == [True] * size


async def test_a_turn_that_fails_in_a_wait_for_a_task_holds_its_agent_like_any_other(cluster_of):
    class Waiting(Account, kind="account"):
        async def pay(self, ctx, order):
            await super().pay(ctx, order)
            if order.payee == "first":
                await ctx.wait_task("other", timeout=5)

    async with cluster_of(Waiting) as cluster:
        await cluster.send("shop/second", Later(Withdraw("second", 30), 2), token="other")
        await withdraw(cluster, "first", 70)
        await cluster.advance("61s")
        assert (WORLD.paid, cluster[ANN].balance) == (70, 100)
        assert alerts_of(cluster, "retrying")


# Rules 3 and 4: giving up.


async def test_a_dead_letter_names_the_side_effects(cluster_of):
    class Limited(Account, kind="account"):
        failure = Retry(attempts=2)

    WORLD.errors["mail"] = DOWN
    async with cluster_of(Limited) as cluster:
        await withdraw(cluster, "first")
        await cluster.advance("15m")
        (letter,) = cluster.dead_letters
        assert "It had finished pay" in letter.reason


@pytest.mark.parametrize("outcome", ["rejected", "cancelled"])
async def test_a_rejection_or_cancellation_stops_the_agent_and_names_the_side_effects(cluster_of, outcome):
    WORLD.errors["end"] = Rejected("sold out") if outcome == "rejected" else DOWN
    async with cluster_of(Account) as cluster:
        await withdraw(cluster, "first")
        await cluster.cancel(ANN)
        await withdraw(cluster, "second", 30)
        assert "has finished pay, mail" in cluster.stopped[ANN]
        assert len(WORLD.payments) == 1


async def test_a_half_done_turn_outlasts_a_long_outage_and_a_restart(cluster_of):
    WORLD.errors["mail"] = DOWN
    async with cluster_of(Account) as cluster:
        await withdraw(cluster, "first")
        await withdraw(cluster, "second")
        assert not alerts_of(cluster, "held-agent")
        await cluster.advance("30m")
        (detail,) = alerts_of(cluster, "held-agent")
        assert "the server is down" in detail
        WORLD.errors["start"] = DOWN
        await restart(cluster)
        await assert_books_agree_after_the_outage(cluster)
        assert not alerts_of(cluster, "held-agent")


async def test_the_agent_stops_if_only_a_person_can_help(cluster_of):
    WORLD.errors["mail"] = StepFailed("no such address")
    async with cluster_of(Account) as cluster:
        await withdraw(cluster, "first")
        await withdraw(cluster, "second")
        assert "It had finished pay" in cluster.stopped[ANN]
        await restart(cluster)
        WORLD.errors.clear()
        await cluster.resume_agent(ANN)
        await assert_books_agree_after_the_outage(cluster)


async def test_a_half_done_message_is_kept_if_its_handler_is_gone(cluster_of, monkeypatch):
    WORLD.errors["mail"] = DOWN
    async with cluster_of(NestingAccount) as cluster:
        await withdraw(cluster, "first")
        await withdraw(cluster, "second")
        with monkeypatch.context() as deploy:
            deploy.delitem(NestingAccount.__cleancut_handlers__, Withdraw)
            await restart(cluster)
            assert "Withdraw" in cluster.stopped[ANN]
        await restart(cluster)
        await cluster.resume_agent(ANN)
        await assert_books_agree_after_the_outage(cluster)


async def test_a_step_in_doubt_shows_although_its_turn_has_committed(cluster_of):
    class Careless(Account, kind="account"):
        async def pay(self, ctx, order):
            with suppress(TimeoutError):
                await ctx.step(pay, order.payee, order.cents, retry=Retry(attempts=1))

    WORLD.errors["bank"] = TimeoutError()
    async with cluster_of(Careless) as cluster:
        await withdraw(cluster, "first")
        await cluster.advance("3s")
        await until(lambda: alerts_of(cluster, "step-in-doubt"), "the step is listed")
        await restart(cluster)
        await cluster.advance("3s")
        await until(lambda: alerts_of(cluster, "step-in-doubt"), "the next process lists it")
        (token,) = WORLD.payments
        await cluster.settle(token, Happened())
        assert not alerts_of(cluster, "step-in-doubt")
