"""No handler can catch the error of a step that may have happened."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

import pytest

from cleancut import (
    Agent,
    CallTimeout,
    Context,
    DeadLetter,
    NotDone,
    Rejected,
    Retry,
    StepFailed,
    Stop,
    WorkflowContext,
    handler,
    value,
    workflow,
)
from cleancut.testing import Cluster

ANN = "wallet/ann"


@dataclass
class Withdraw:
    pass


class Bank:
    """Pays once for each token, and then raises the next of its errors."""

    def __init__(self, *errors):
        self.errors = list(errors)
        self.paid = set()
        self.refunds = 0

    async def pay(self, token: str) -> None:
        self.paid.add(token)
        if self.errors:
            raise self.errors.pop(0)

    async def refund(self) -> None:
        self.refunds += 1


def wallet_for(pay, *, is_blocking=False, policy=None):
    """A wallet that can afford one payment. `pay` returns whether it has paid."""

    class Wallet(Agent, kind="wallet"):
        has_paid = value(bool, default=False)
        if policy is not None:
            failure = policy

        if is_blocking:

            @handler(blocking=True)
            def on_withdraw(self, ctx, _: Withdraw) -> None:
                self.has_paid = self.has_paid or pay(ctx)

        else:

            @handler
            async def on_withdraw(self, ctx: Context, _: Withdraw) -> None:
                self.has_paid = self.has_paid or await pay(ctx)

    return Wallet


async def except_exception(ctx, bank):
    with suppress(Exception):
        await ctx.step(bank.pay, idempotent=True)
        return True
    return False


async def except_base_exception(ctx, bank):
    with suppress(BaseException):
        await ctx.step(bank.pay, idempotent=True)
        return True
    return False


async def refund_and_reject(ctx, bank):
    try:
        await ctx.step(bank.pay, idempotent=True)
    except BaseException:  # noqa: BLE001 - the mistake under test
        with suppress(BaseException):
            await ctx.step(bank.refund)
        with suppress(BaseException):
            ctx.send("wallet/bob", Withdraw())
        with suppress(BaseException):
            await ctx.commit()
        raise Rejected("try again later") from None
    return True


async def gather(ctx, bank):
    payment = ctx.step(bank.pay, idempotent=True)
    outcome, _ = await asyncio.gather(payment, ctx.sleep(1), return_exceptions=True)
    return outcome is None


async def task_group(ctx, bank):
    with suppress(Exception):
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.step(bank.pay, idempotent=True))
        return True
    return False


async def background_task(ctx, bank):
    task = asyncio.create_task(except_base_exception(ctx, bank))
    await ctx.sleep(5)
    return await task


async def inside_a_step(ctx, bank):
    async def checkout() -> bool:
        return await except_base_exception(ctx, bank)

    return await ctx.step(checkout, idempotent=True)


async def around_a_repeatable_step(ctx, bank):
    async def checkout() -> bool:
        return await gather(ctx, bank)

    with suppress(Exception):
        return await ctx.step(checkout, repeatable=True)
    return False


async def under_timeouts_that_have_not_expired(ctx, bank):
    with suppress(Exception):
        async with asyncio.timeout(600):
            await ctx.step(bank.pay, idempotent=True, timeout=600)
        return True
    return False


def blocking(ctx, bank):
    with suppress(BaseException):
        ctx.blocking.step(bank.pay, idempotent=True)
        return True
    with suppress(BaseException):
        ctx.blocking.step(bank.refund)
    return False


async def thread(ctx, bank):
    return await asyncio.to_thread(blocking, ctx, bank)


CATCHERS = [
    except_exception,
    except_base_exception,
    refund_and_reject,
    gather,
    task_group,
    background_task,
    inside_a_step,
    around_a_repeatable_step,
    under_timeouts_that_have_not_expired,
]


@pytest.mark.parametrize("catch", [*CATCHERS, thread, blocking])
async def test_a_handler_repeats_the_step_however_it_catches_the_error(catch):
    bank = Bank(TimeoutError("no answer"), ConnectionError("reset"))
    wallet = wallet_for(lambda ctx: catch(ctx, bank), is_blocking=catch is blocking)
    async with Cluster(hosts=[wallet]) as cluster:
        await cluster.send(ANN, Withdraw())
        await cluster.send(ANN, Withdraw())
        await cluster.advance(60)
        assert cluster[ANN].has_paid
        assert (len(bank.paid), bank.refunds, bank.errors) == (1, 0, [])


@pytest.mark.parametrize("catch", CATCHERS)
async def test_a_workflow_repeats_the_step_however_it_catches_the_error(catch):
    bank = Bank(TimeoutError("no answer"), ConnectionError("reset"))
    results = []

    @workflow
    async def order(ctx: WorkflowContext) -> None:
        results.append(await catch(ctx, bank))

    async with Cluster(hosts=[order, wallet_for(lambda ctx: ctx.step(bank.refund))]) as cluster:
        await cluster.client.start(order, "1")
        await cluster.advance(60)
        assert results[-1] is True
        assert (len(bank.paid), bank.refunds, bank.errors, cluster.dead_letters) == (1, 0, [], ())


async def test_a_step_that_must_not_be_repeated_is_resolved_or_parked():
    bank = Bank(ConnectionError(), ConnectionError())

    async def find(token: str) -> None:
        assert token in bank.paid

    async def pay(ctx):
        with suppress(ConnectionError):
            await ctx.step(bank.pay, resolve=find if ctx.self_id == ANN else None)
            return True
        return False

    async with Cluster(hosts=[wallet_for(pay)]) as cluster:
        await cluster.send(ANN, Withdraw())
        await cluster.send("wallet/bob", Withdraw())
        await cluster.advance(60)
        assert cluster[ANN].has_paid
        assert [turn.agent for turn in cluster.participants["p1"].parked] == ["wallet/bob"]


@pytest.mark.parametrize(("policy", "dead_letters", "stopped"), [(DeadLetter(), 1, 0), (Stop(), 0, 1)])
async def test_the_failure_policy_decides_about_the_next_attempt(policy, dead_letters, stopped):
    bank = Bank(ConnectionError("reset"), ConnectionError("reset"))
    async with Cluster(hosts=[wallet_for(lambda ctx: gather(ctx, bank), policy=policy)]) as cluster:
        await cluster.send(ANN, Withdraw())
        await cluster.advance(60)
        assert (len(cluster.dead_letters), len(cluster.stopped), len(bank.errors)) == (dead_letters, stopped, 1)
        (reason,) = [*(letter.reason for letter in cluster.dead_letters), *cluster.stopped.values()]
        assert "ConnectionError: reset" in reason


@pytest.mark.parametrize(
    ("error", "options"),
    [
        (NotDone(), {"idempotent": True}),
        (StepFailed(), {}),
        (Rejected(), {}),
        (ConnectionError(), {"repeatable": True}),
        (ConnectionError(), {"retry": Retry(attempts=1)}),
    ],
)
async def test_an_outcome_that_is_known_or_given_up_can_be_caught(error, options):
    bank = Bank(error)

    async def pay(ctx):
        with pytest.raises(type(error)):
            await ctx.step(bank.pay, **options)
        return True

    async with Cluster(hosts=[wallet_for(pay)], raise_errors=True) as cluster:
        await cluster.call(ANN, Withdraw())


@pytest.mark.parametrize(("step_seconds", "block_seconds"), [(0.01, 600), (600, 0.01)])
async def test_the_programs_own_timeout_gives_the_outcome_up(step_seconds, block_seconds):
    has_given_up = asyncio.Event()

    async def hang() -> None:
        await has_given_up.wait()

    async def pay(ctx):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(block_seconds):
                await ctx.step(hang, timeout=step_seconds)
        has_given_up.set()
        return True

    async with Cluster(hosts=[wallet_for(pay)], raise_errors=True) as cluster:
        await cluster.call(ANN, Withdraw())


async def test_not_done_after_a_lost_answer_cannot_be_caught():
    bank = Bank(ConnectionError(), NotDone())
    async with Cluster(hosts=[wallet_for(lambda ctx: except_exception(ctx, bank))]) as cluster:
        await cluster.call(ANN, Withdraw())
        assert cluster[ANN].has_paid


@pytest.mark.parametrize(("options", "times_out"), [({}, False), ({"timeout": 900}, True)])
async def test_only_a_timeout_that_the_program_has_set_ends_a_call(options, times_out):
    async def pay(ctx):
        if ctx.self_id != ANN:
            await ctx.sleep("1h")
            return True
        with suppress(CallTimeout):
            await ctx.call("wallet/bob", Withdraw(), **options)
            return True
        return False

    async with Cluster(hosts=[wallet_for(pay)]) as cluster:
        await cluster.send(ANN, Withdraw())
        await cluster.advance("2h")
        assert cluster[ANN].has_paid != times_out


@pytest.mark.parametrize(("errors", "has_paid"), [(1, True), (8, True), (9, False)])
async def test_a_chat_gets_the_error_of_an_idempotent_step_after_nine_attempts_with_one_token(errors, has_paid):
    bank = Bank(*(ConnectionError() for _ in range(errors)))

    async def pay(ctx):
        ctx.transcript = None  # as an adapter marks its turn
        return await except_exception(ctx, bank)

    async with Cluster(hosts=[wallet_for(pay)], raise_errors=True) as cluster:
        await cluster.send(ANN, Withdraw())
        await cluster.advance(60)
        assert (cluster[ANN].has_paid, len(bank.paid), bank.errors) == (has_paid, 1, [])


async def test_a_cancelled_turn_repeats_the_step_of_its_cleanup():
    bank = Bank(ConnectionError())
    outcomes = []

    async def pay(ctx):
        try:
            await ctx.ask("Continue?", answer=bool)
        finally:
            outcomes.append(await except_exception(ctx, bank))

    async with Cluster(hosts=[wallet_for(pay)]) as cluster:
        await cluster.send(ANN, Withdraw())
        await cluster.idle()
        await cluster.cancel(ANN)
        await cluster.advance(5)
        assert (outcomes, len(bank.paid), cluster.dead_letters) == ([True], 1, ())


async def test_a_workflow_keeps_its_child_and_sends_nothing_when_its_attempt_ends():
    bank = Bank(ConnectionError())
    results = []

    @workflow
    async def child(ctx: WorkflowContext) -> None:
        await ctx.sleep(10)

    @workflow
    async def order(ctx: WorkflowContext) -> None:
        results.append(await asyncio.gather(ctx.call_workflow(child, "1"), refund_and_reject(ctx, bank)))

    async with Cluster(hosts=[order, child]) as cluster:
        await cluster.client.start(order, "1")
        await cluster.advance(60)
        assert results == [[None, True]]
