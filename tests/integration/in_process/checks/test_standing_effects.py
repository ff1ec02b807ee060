"""No turn is dropped while its side effects stand, and a harmless rejection or cancellation stops no agent."""

import asyncio
import re
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

import pytest

from cleancut import (
    Agent,
    Backoff,
    CallCancelled,
    CallFailed,
    CallTimeout,
    Context,
    DeadLetter,
    DidNotHappen,
    Happened,
    NotDone,
    Participant,
    Quantity,
    Refused,
    Rejected,
    Retry,
    StepFailed,
    WorkflowContext,
    current,
    handler,
    value,
    workflow,
)
from participant.effects.entries import State
from tests.support.waiting import until

ANN = "wallet/ann"
SHOP = "shop/main"
STANDING = "[check: standing-side-effect]"
PATIENT = Retry(attempts=1000, backoff=Backoff(first=0.02, maximum=0.02))


class Bank:
    """Its requests can be held, so that a test decides what happens during one."""

    def __init__(self):
        self.paid = {}
        self.log = []
        self.is_open = asyncio.Event()
        self.is_open.set()
        self.error = None

    @property
    def total(self):
        return sum(self.paid.values())


banks: list[Bank] = []
programs = {}


async def pay(cents: int, token: str) -> None:
    bank = banks[-1]
    bank.log.append(f"asked {cents}")
    await bank.is_open.wait()
    if bank.error is not None:
        raise bank.error
    bank.paid[token] = cents
    bank.log.append(f"paid {cents}")


async def refund(cents: int, token: str) -> None:
    banks[-1].paid[token] = -cents
    banks[-1].log.append(f"refunded {cents}")


async def decline() -> None:
    raise StepFailed("sold out")


@dataclass
class Run:
    program: str


@dataclass
class Balance:
    pass


class Wallet(Agent, kind="wallet"):
    balance = value(int, default=100)

    @handler
    async def on_run(self, ctx: Context, run: Run) -> object:
        return await programs[run.program](self, ctx)

    @handler
    def on_balance(self, ctx: Context, _: Balance) -> int:
        return self.balance


class Shop(Wallet, kind="shop"):
    pass


class Careless(Wallet, kind="careless"):
    failure = DeadLetter()


class Fieldless(Agent, kind="fieldless"):
    @handler
    async def on_run(self, ctx: Context, run: Run) -> object:
        return await programs[run.program](self, ctx)


class Threaded(Agent, kind="threaded"):
    balance = value(int, default=100)

    @handler(blocking=True)
    def on_run(self, ctx, run: Run) -> None:
        ctx.step(pay, 100, idempotent=True)
        if run.program == "write_off":
            ctx.write_off()
            raise Rejected("no")
        self.balance -= 100
        if run.program == "commit":
            ctx.commit()

    @handler
    def on_balance(self, ctx: Context, _: Balance) -> int:
        return self.balance


@workflow
async def order(ctx: WorkflowContext, program: str) -> object:
    return await programs[program](None, ctx)


def program(function):
    programs[function.__name__] = function
    return function


class Site:
    def __init__(self, participant, bank):
        self.participant = participant
        self.team = participant.client
        self.bank = bank

    def start(self, function, agent=ANN):
        call = asyncio.ensure_future(self.team.call(agent, Run(getattr(function, "__name__", function)), token="t"))
        call.add_done_callback(lambda _: call.cancelled() or call.exception())
        return call

    async def reached(self, event):
        await until(lambda: event in self.bank.log)

    async def cancel_during_payment(self, function, agent=ANN):
        self.bank.is_open.clear()
        call = self.start(function, agent)
        await self.reached("asked 100")
        assert await self.participant.cancel(agent, "t")
        self.bank.is_open.set()
        return call

    async def cancel_at_wait(self, function, agent=ANN):
        call = self.start(function, agent)
        await self.reached("waits")
        assert await self.participant.cancel(agent, "t")
        return call

    async def stop_reason(self, agent=ANN):
        await until(lambda: agent in self.participant.stopped)
        return self.participant.stopped[agent]

    async def balance(self, agent=ANN):
        return await self.team.call(agent, Balance(), timeout=20)


@asynccontextmanager
async def opened(folder):
    async with Participant(hosts=[Wallet, Shop, Careless, Fieldless, Threaded, order], folder=folder) as participant:
        yield Site(participant, banks[-1])


@pytest.fixture
def bank():
    banks.append(Bank())
    yield banks[-1]
    banks.pop()


@pytest.fixture
async def site(bank, tmp_path):
    async with opened(tmp_path) as site:
        yield site


async def command(folder, line):
    arguments = [sys.executable, "-m", "cleancut", *line.split(), "--dir", str(folder)]
    return (await asyncio.to_thread(subprocess.run, arguments, capture_output=True, text=True, check=True)).stdout


async def long_wait(ctx):
    banks[-1].log.append("waits")
    await ctx.sleep("1h")


# --- what the callee does ---------------------------------------------------------------------------------------------


@program
async def quote(agent, ctx):
    return agent.balance


@program
async def deposit(agent, ctx):
    agent.balance += 100


@program
async def refuse(agent, ctx):
    agent.balance += 100
    raise Rejected("closed")


@program
async def deposit_and_refuse(agent, ctx):
    if not ctx.committed:
        agent.balance += 100
        await ctx.commit()
    raise Rejected("closed")


@program
async def note_and_refuse(agent, ctx):
    if not ctx.committed:
        agent.balance += 1
        await ctx.commit()
    ctx.write_off()
    raise Rejected("closed")


@program
async def forward_by_send(agent, ctx):
    ctx.send("shop/other", Run("deposit"))


@program
async def only_wait(agent, ctx):
    agent.balance += 100
    await long_wait(ctx)


@program
async def pay_and_book(agent, ctx):
    await ctx.step(pay, 100, idempotent=True)
    agent.balance -= 100
    return "paid"


async def check_out(cents: int) -> None:
    await current().step(pay, cents, idempotent=True)


# --- rejections -------------------------------------------------------------------------------------------------------


async def paying(ctx):
    await ctx.step(pay, 100, idempotent=True)


async def paying_inside_a_lookup(ctx):
    await ctx.step(check_out, 100, repeatable=True)


async def paying_after_a_write_off(ctx):
    await ctx.step(refund, 0, idempotent=True)
    ctx.write_off()
    await paying(ctx)


async def sending_the_refund(ctx):
    await paying(ctx)
    ctx.send(SHOP, Run("deposit"))


async def giving_up_a_slow_payment(ctx):
    banks[-1].is_open.clear()
    with suppress(TimeoutError):
        await asyncio.wait_for(paying(ctx), 0.2)
    banks[-1].is_open.set()


def calling(name):
    async def call(ctx):
        with suppress(Rejected):
            await ctx.call(SHOP, Run(name))

    call.__name__ = f"calling_{name}"
    return call


async def reading(ctx):
    await ctx.step(asyncio.sleep, 0, repeatable=True)


async def being_declined(ctx):
    with suppress(StepFailed):
        await ctx.step(decline)


async def refunding_by_hand(ctx):
    await paying(ctx)
    await ctx.step(refund, 100, idempotent=True)
    await ctx.write_off()


async def refunding_a_nested_payment(ctx):
    await paying_inside_a_lookup(ctx)
    await ctx.step(refund, 100, idempotent=True)
    ctx.write_off()


async def using_a_saga(ctx):
    async with ctx.saga() as saga:
        await saga.step(pay, 100, idempotent=True, compensate=refund)
        await saga.step(decline, compensate=decline)


async def timing_out_on_a_busy_callee(ctx):
    with suppress(CallTimeout):
        await ctx.call(SHOP, Run("only_wait"), timeout=0.2)


async def asking_two_at_once(ctx):
    await asyncio.gather(ctx.call("shop/slow", Run("only_wait")), ctx.call(SHOP, Run("refuse")))


async def giving_up_a_payment_that_is_declined(ctx):
    banks[-1].error = StepFailed("no")
    await giving_up_a_slow_payment(ctx)


def then_reject(action):
    @program
    async def rejecting(agent, ctx):
        if isinstance(agent, Wallet):
            agent.balance -= 100
        await action(ctx)
        raise Rejected("sold out")

    return rejecting


@pytest.mark.parametrize(
    ("action", "named"),
    [
        (paying, "finished pay"),
        (paying_inside_a_lookup, "finished pay"),
        (paying_after_a_write_off, "has finished pay,"),
        (sending_the_refund, "finished pay"),
        (giving_up_a_slow_payment, "finished pay"),
        (calling("deposit"), f"finished a call of {SHOP}"),
        (calling("forward_by_send"), f"finished a call of {SHOP}"),
        (calling("deposit_and_refuse"), f"finished a call of {SHOP}"),
        (calling("pay_and_book"), f"finished a call of {SHOP}"),
    ],
)
async def test_a_rejection_after_a_side_effect_stops_the_agent_and_names_the_remedies(site, action, named):
    call = site.start(then_reject(action))
    reason = await site.stop_reason()
    assert named in reason
    assert all(word in reason for word in ("ctx.saga()", "ctx.commit()", "ctx.write_off()", STANDING))
    assert not call.done()


@pytest.mark.parametrize("agent", ["careless/ann", "fieldless/ann"])
async def test_neither_a_policy_nor_the_lack_of_fields_lets_the_turn_be_dropped(site, agent):
    site.start(then_reject(paying), agent)
    assert STANDING in await site.stop_reason(agent)
    assert not site.participant.dead_letters


@pytest.mark.parametrize(
    "action",
    [
        reading,
        being_declined,
        refunding_by_hand,
        refunding_a_nested_payment,
        using_a_saga,
        timing_out_on_a_busy_callee,
        asking_two_at_once,
        giving_up_a_payment_that_is_declined,
        calling("quote"),
        calling("refuse"),
        calling("note_and_refuse"),
    ],
)
async def test_a_rejection_that_leaves_nothing_standing_passes(site, action):
    with pytest.raises(Rejected):
        await asyncio.wait_for(site.start(then_reject(action)), 20)
    assert (await site.balance(), site.bank.total) == (100, 0)
    assert await site.balance("shop/slow") == 100
    assert await site.balance(SHOP) in {100, 101}


async def test_a_keyed_step_of_an_earlier_turn_does_not_stand_in_a_later_one(site):
    @program
    async def open_account(agent, ctx):
        await ctx.step(pay, 1, idempotent=True, key="fee")
        if agent.balance < 100:
            raise Rejected("it is open already")
        agent.balance -= 1

    await site.start(open_account)
    with pytest.raises(Rejected, match="open already"):
        await site.team.call(ANN, Run("open_account"), timeout=20)
    assert site.bank.total == 1


async def test_a_blocking_handler_can_write_off(site):
    with pytest.raises(Rejected):
        await site.start("write_off", "threaded/ann")


async def test_the_stop_outlasts_a_restart_and_an_operator_can_end_the_turn(bank, tmp_path):
    async with opened(tmp_path) as site:
        site.start(then_reject(paying))
        await site.stop_reason()
        await site.team.ingest(ANN, Run("pay_and_book"))
    async with opened(tmp_path) as site:
        await site.participant.resume_agent(ANN)
        assert STANDING in await site.stop_reason()
        assert bank.total == 100
        (turn,) = await site.team.blocked_turns()
        assert [effect.name for effect in turn.effects] == ["pay"]
        await site.team.end_turns(turn)
        assert await site.balance() == 0


async def test_a_replay_does_not_write_off_a_later_payment(bank, tmp_path):
    async def pay_and_sleep(ctx):
        await paying_after_a_write_off(ctx)
        bank.log.append("waits")
        await ctx.sleep(0.5)

    async with opened(tmp_path) as site:
        site.start(then_reject(pay_and_sleep))
        await site.reached("waits")
    async with opened(tmp_path) as site:
        assert "has finished pay," in await site.stop_reason()


# --- cancellations ----------------------------------------------------------------------------------------------------


@program
async def pay_in_a_step_and_book(agent, ctx):
    await ctx.step(check_out, 100, idempotent=True)
    agent.balance -= 100


@program
async def have_it_paid_and_book(agent, ctx):
    await ctx.call(SHOP, Run("pay_and_book"))
    agent.balance -= 100


@program
async def pay_twice_at_once_and_book(agent, ctx):
    await asyncio.gather(ctx.step(pay, 0, idempotent=True), ctx.step(pay, 100, idempotent=True))
    agent.balance -= 100


@pytest.mark.parametrize(
    ("function", "agent"),
    [
        (pay_and_book, ANN),
        (pay_in_a_step_and_book, ANN),
        (have_it_paid_and_book, ANN),
        (pay_twice_at_once_and_book, ANN),
        ("return", "threaded/ann"),
        ("commit", "threaded/ann"),
    ],
)
async def test_a_turn_that_is_cancelled_during_its_last_payment_books_it(site, function, agent):
    await site.cancel_during_payment(function, agent)
    assert (await site.balance(agent), site.bank.total) == (0, 100)


@pytest.mark.parametrize("how", ["step", "nested", "call"])
async def test_a_cancelled_batch_commits_its_running_payment_and_starts_no_other(site, how):
    @program
    async def batch(agent, ctx):
        for _ in range(ctx.committed, 3):
            if how == "call":
                await ctx.call(SHOP, Run("pay_and_book"))
            else:
                await ctx.step(pay if how == "step" else check_out, 100, idempotent=True)
            agent.balance -= 100
            await ctx.commit()

    call = await site.cancel_during_payment(batch)
    with pytest.raises(CallCancelled):
        await call
    assert (await site.balance(), site.bank.log) == (0, ["asked 100", "paid 100"])


async def test_a_commit_that_waits_for_a_given_up_payment_precedes_the_cancellation(site):
    @program
    async def book_anyway(agent, ctx):
        payment = asyncio.ensure_future(paying(ctx))
        await until(lambda: banks[-1].log)
        payment.cancel()
        agent.balance -= 100
        banks[-1].log.append("waits")
        await ctx.commit()
        await ctx.sleep("1h")

    site.bank.is_open.clear()
    call = await site.cancel_at_wait(book_anyway)
    site.bank.is_open.set()
    await until(lambda: call.done() or site.participant.stopped)
    assert not site.participant.stopped
    assert (await site.balance(), site.bank.total) == (0, 100)


async def test_a_cancelled_step_starts_no_further_step_inside_it(site):
    async def pay_both() -> None:
        await check_out(100)
        await check_out(7)

    @program
    async def nested_batch(agent, ctx):
        await ctx.step(pay_both, idempotent=True)

    await site.cancel_during_payment(nested_batch)
    assert "has finished pay, and is cancelled" in await site.stop_reason()
    assert site.bank.log == ["asked 100", "paid 100"]


async def test_a_cancellation_at_a_later_wait_stops_the_agent_until_a_deploy_declares_the_ending(bank, tmp_path):
    has_cleanup = False

    @program
    async def pay_and_wait(agent, ctx):
        agent.balance -= 100
        await paying(ctx)
        try:
            await long_wait(ctx)
        except asyncio.CancelledError:
            if ctx.cancelled and has_cleanup:
                await ctx.step(refund, 100, idempotent=True)
                ctx.write_off()
            raise

    async with opened(tmp_path) as site:
        await site.cancel_at_wait(pay_and_wait)
        assert "has finished pay, and is cancelled" in await site.stop_reason()
    has_cleanup = True
    async with opened(tmp_path) as site:
        await site.participant.resume_agent(ANN)
        with pytest.raises(CallCancelled):
            await site.start(pay_and_wait)
        assert (await site.balance(), bank.total) == (100, 0)


@pytest.mark.parametrize("ending", [Rejected, CallCancelled])
async def test_a_commit_before_the_ending_books_every_payment_of_a_stopped_batch(bank, tmp_path, ending):
    commits = False

    async def buy(agent, ctx):
        for cents in (30, 40):
            await ctx.step(pay, cents, idempotent=True)
            agent.balance -= cents
        if ending is Rejected:
            raise Rejected("too dear")
        await long_wait(ctx)

    @program
    async def batch(agent, ctx):
        try:
            await buy(agent, ctx)
        except Rejected, asyncio.CancelledError:
            if commits:
                await ctx.commit()
            raise

    async with opened(tmp_path) as site:
        if ending is Rejected:
            site.start(batch)
        else:
            await site.cancel_at_wait(batch)
        assert "just before this ending, await ctx.commit()" in await site.stop_reason()
    commits = True
    async with opened(tmp_path) as site:
        await site.participant.resume_agent(ANN)
        with pytest.raises(ending):
            await site.start(batch)
        assert (await site.balance(), bank.total) == (30, 70)


async def test_a_cancelled_callee_that_has_done_nothing_frees_its_caller(site):
    @program
    async def call_and_book(agent, ctx):
        agent.balance -= 100
        await ctx.call(SHOP, Run("only_wait"))

    with pytest.raises(CallCancelled):
        await (await site.cancel_at_wait(call_and_book))
    assert (await site.balance(), await site.balance(SHOP)) == (100, 100)


@pytest.mark.parametrize("backoff", [0, 0.02])
async def test_a_cancellation_ends_the_retries_of_a_payment_that_never_reached_the_bank(site, backoff):
    @program
    async def keep_trying(agent, ctx):
        await ctx.step(pay, 100, idempotent=True, retry=Retry(attempts=10**6, backoff=Backoff(first=backoff)))

    site.bank.error = NotDone("connection refused")
    with pytest.raises(CallCancelled):
        await (await site.cancel_during_payment(keep_trying))
    assert (await site.balance(), site.bank.log) == (100, ["asked 100"])


@pytest.mark.parametrize(("settlement", "balance"), [(Happened(), 0), (DidNotHappen(), 100)])
async def test_a_cancelled_payment_in_doubt_is_booked_as_an_operator_settles_it(site, settlement, balance):
    site.bank.error = ConnectionError("reset")
    await site.cancel_during_payment(pay_and_book)
    assert "has started pay" in await site.stop_reason()
    site.bank.error = None
    (step,) = await site.participant.effects(State.CLAIMED)
    await site.participant.settle(step.token, settlement)
    await site.participant.resume_agent(ANN)
    assert (await site.balance(), site.bank.log) == (balance, ["asked 100"])


async def test_a_payment_that_a_cancellation_leaves_in_doubt_is_listed(site, tmp_path):
    @program
    async def pay_twice(_, ctx):
        await ctx.step(pay, 1, idempotent=True)
        site.bank.error = ConnectionError("reset")
        await ctx.step(pay, 100, idempotent=True, retry=PATIENT)

    site.start(pay_twice)
    await site.reached("asked 100")
    assert "nothing is in doubt" in await command(tmp_path, "steps list --in-doubt")  # it is still being retried

    assert await site.participant.cancel(ANN, "t")
    reason = await site.stop_reason()
    assert STANDING in reason
    assert "`cleancut steps settle`" in reason
    (token,) = re.findall(r"^[0-9a-f]{32}", await command(tmp_path, "steps list --in-doubt"), re.MULTILINE)

    await site.participant.settle(token, DidNotHappen())
    await site.participant.resume_agent(ANN)
    await until(lambda: "has finished pay, and is cancelled" in site.participant.stopped.get(ANN, ""))


@pytest.mark.parametrize("pays_in_cleanup", [False, True])
async def test_a_cleanups_write_off_covers_the_doubt_of_an_earlier_attempt(site, pays_in_cleanup):
    async def lose_the_answer(token: str) -> None:
        raise ConnectionError("the connection was reset")

    @program
    async def buy(_, ctx):
        try:
            if ctx.attempt > 1:
                banks[-1].log.append("waits")
                await asyncio.Event().wait()
            await ctx.step(lose_the_answer, idempotent=True)
        except asyncio.CancelledError:
            ctx.write_off()
            if pays_in_cleanup:
                await paying(ctx)
            raise

    call = await site.cancel_at_wait(buy)
    if pays_in_cleanup:
        assert "has finished pay, and is cancelled" in await site.stop_reason()
    else:
        with pytest.raises(CallCancelled):
            await call


@program
async def take_seat(agent, _ctx):
    agent.balance -= 1


@program
async def release_seat(agent, _ctx):
    agent.balance += 1


def sale(cleanup, *, orders_another=False):
    @program
    async def sell(_, ctx):
        await ctx.call(SHOP, Run("take_seat"))
        if orders_another:
            ctx.send(SHOP, Run("take_seat"))
        try:
            banks[-1].log.append("waits")
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            await cleanup(ctx)
            raise

    return sell


async def test_a_write_off_does_not_drop_the_message_with_which_a_cleanup_releases_a_seat(site):
    ending = ["write_off"]

    async def release_by_send(ctx):
        ctx.send(SHOP, Run("release_seat"))
        await getattr(ctx, ending[0])()

    call = await site.cancel_at_wait(sale(release_by_send))
    assert f"has sent Run to {SHOP}, which ctx.write_off() would drop" in await site.stop_reason()
    ending[0] = "commit"
    await site.participant.resume_agent(ANN)
    with pytest.raises(CallCancelled):
        await call
    assert await site.team.call(SHOP, Balance()) == 100


async def test_a_write_off_drops_the_messages_from_before_the_cancellation(site):
    async def release_by_call(ctx):
        await ctx.call(SHOP, Run("release_seat"))
        ctx.write_off()

    call = await site.cancel_at_wait(sale(release_by_call, orders_another=True))
    with pytest.raises(CallCancelled):
        await call
    assert await site.team.call(SHOP, Balance()) == 100


async def test_a_payment_that_outlives_a_failed_attempt_is_not_forgotten(site):
    @program
    async def pay_beside_an_outage(agent, ctx):
        payment = asyncio.ensure_future(paying(ctx))
        if ctx.attempt == 1:
            await until(lambda: banks[-1].log)
            payment.add_done_callback(lambda _: payment.cancelled() or payment.exception())
            raise ConnectionError("an outage")
        banks[-1].log.append("waits")
        await payment
        await ctx.sleep("1h")

    site.bank.is_open.clear()
    await site.cancel_at_wait(pay_beside_an_outage, "fieldless/ann")
    site.bank.is_open.set()
    assert "has finished pay" in await site.stop_reason("fieldless/ann")


# --- steps inside a step ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("refusal", [StepFailed, Rejected])
async def test_a_step_cannot_deny_the_payment_inside_it(site, refusal):
    is_sold_out = True

    async def buy() -> None:
        await check_out(100)
        if is_sold_out:
            raise refusal("sold out")

    @program
    async def try_to_buy(agent, ctx):
        if agent.balance >= 100:
            with suppress(refusal):
                await ctx.step(buy, idempotent=True)
                agent.balance -= 100

    site.start(try_to_buy)
    assert "[check: denied-side-effect]" in await site.stop_reason()
    is_sold_out = False
    await site.participant.resume_agent(ANN)
    assert (await site.balance(), site.bank.total) == (0, 100)


async def test_a_step_that_is_not_done_after_its_payment_is_continued(site):
    outages = [NotDone("the warehouse is down")]

    async def ship() -> None:
        if outages:
            raise outages.pop()

    async def buy() -> None:
        await check_out(100)
        await current().step(ship)

    @program
    async def try_to_buy(agent, ctx):
        with suppress(NotDone):
            await ctx.step(buy, idempotent=True)
            agent.balance -= 100

    await site.start(try_to_buy)
    assert (await site.balance(), site.bank.total) == (0, 100)


async def test_a_step_may_fail_once_it_has_written_off_and_a_replay_knows_that(bank, tmp_path):
    async def buy() -> None:
        await check_out(100)
        await current().step(refund, 100, idempotent=True)
        current().write_off()
        raise StepFailed("sold out")

    async def try_to_buy(ctx):
        with suppress(StepFailed):
            await ctx.step(buy, idempotent=True)
        bank.log.append("waits")
        await ctx.sleep(0.5)

    rejecting = then_reject(try_to_buy)
    async with opened(tmp_path) as site:
        site.start(rejecting)
        await site.reached("waits")
    async with opened(tmp_path) as site:
        with pytest.raises(Rejected):
            await asyncio.wait_for(site.start(rejecting), 20)
    assert bank.total == 0


async def test_a_write_off_in_a_step_does_not_cover_the_handlers_payment(site):
    async def tidy_up() -> None:
        current().write_off()

    async def pay_and_tidy_up(ctx):
        await paying(ctx)
        await ctx.step(tidy_up, repeatable=True)

    site.start(then_reject(pay_and_tidy_up))
    assert "has finished pay" in await site.stop_reason()


# --- nothing overtakes a running side effect --------------------------------------------------------------------------


async def give_up(ctx, function=pay):
    with suppress(TimeoutError):
        async with asyncio.timeout(0.2):
            await ctx.step(function, 100, idempotent=True)
    asyncio.get_running_loop().call_later(0.1, banks[-1].is_open.set)


@program
async def refund_by_step(agent, ctx):
    await give_up(ctx)
    await ctx.step(refund, 100, idempotent=True)


@program
async def refund_a_nested_step(agent, ctx):
    await give_up(ctx, check_out)
    await ctx.step(refund, 100, idempotent=True)


@program
async def refund_inside_a_step(agent, ctx):
    async def book_or_release() -> None:
        await refund_by_step(agent, current())

    await ctx.step(book_or_release, idempotent=True)


@program
async def only_refund(agent, ctx):
    await ctx.step(refund, 100, idempotent=True)


@program
async def refund_by_call(agent, ctx):
    await give_up(ctx)
    await ctx.call(SHOP, Run("only_refund"))


@program
async def refund_by_send(agent, ctx):
    await give_up(ctx)
    ctx.send(SHOP, Run("only_refund"))


@program
async def refund_after_a_commit(agent, ctx):
    if not ctx.committed:
        await refund_by_send(agent, ctx)
        await ctx.commit()


@pytest.mark.parametrize(
    "function",
    [refund_by_step, refund_a_nested_step, refund_inside_a_step, refund_by_call, refund_by_send, refund_after_a_commit],
)
async def test_an_agents_refund_does_not_overtake_the_payment_that_it_has_given_up(site, function):
    site.bank.is_open.clear()
    await site.start(function)
    await site.reached("refunded 100")
    assert site.bank.log == ["asked 100", "paid 100", "refunded 100"]


async def test_a_fallback_does_not_wait_for_a_person_inside_the_step_that_it_has_given_up(site):
    async def approve_and_pay(cents: int) -> None:
        await current().ask("Pay?", answer=bool)
        await check_out(cents)

    @program
    async def escalate(agent, ctx):
        await give_up(ctx, approve_and_pay)
        await ctx.step(refund, 0, idempotent=True)

    await asyncio.wait_for(site.start(escalate), 20)
    assert site.bank.log == ["refunded 0"]


# --- workflows --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("by_call", [False, True])
async def test_a_retry_finishes_the_compensation_that_a_cancellation_has_given_up(site, by_call):
    is_down = True

    async def take_back(token: str) -> None:
        if is_down:
            banks[-1].log.append("waits")
            raise NotDone("connection refused")
        await refund(100, token)

    @program
    async def buy(_, ctx):
        await paying(ctx)
        try:
            await ctx.step(decline)
        except StepFailed:
            if by_call:
                await ctx.call(SHOP, Run("only_wait"))
            else:
                await ctx.step(take_back, idempotent=True, retry=PATIENT)
            return "refunded"

    run = await site.team.start(order, "7", "buy")
    await site.reached("waits")
    await run.cancel()
    (letter,) = await until(lambda: site.participant.dead_letters)
    assert "[check: abandoned-compensation]" in letter.reason
    if by_call:
        assert "do that by hand" in letter.reason  # its callee has answered the cancellation for good
        return
    is_down = False
    await site.participant.retry_dead_letters()
    await site.reached("refunded 100")
    await until(lambda: not site.participant.dead_letters)
    assert site.bank.total == 0


async def test_a_cancelled_refund_names_only_the_command_that_finishes_it(site, tmp_path):
    is_down = True

    async def take_back(token: str) -> None:
        if is_down:
            banks[-1].log.append("waits")
            raise NotDone("connection refused")
        await refund(100, token)

    @program
    async def refund_by_hand(_, ctx):
        await ctx.step(pay, 100, idempotent=True)
        try:
            await ctx.step(decline)
        except StepFailed:
            await ctx.step(take_back, idempotent=True, retry=PATIENT)

    run = await site.team.start(order, "7", "refund_by_hand")
    await site.reached("waits")
    await run.cancel()
    (letter,) = await until(lambda: site.participant.dead_letters)
    assert "ran take_back" not in letter.reason
    (remedy,) = re.findall(r"`cleancut (.*?)`", letter.reason)

    is_down = False
    await command(tmp_path, remedy)
    await site.reached("refunded 100")
    assert site.bank.total == 0


async def test_a_workflow_that_returns_despite_its_cancellation_is_done(site):
    @program
    async def pay_last(_, ctx):
        await ctx.step(pay, 100, idempotent=True)
        return "receipt"

    site.bank.is_open.clear()
    run = await site.team.start(order, "7", "pay_last")
    await site.reached("asked 100")
    await run.cancel()
    site.bank.is_open.set()
    assert await run.result(timeout=20) == "receipt"
    assert (await run.status()).state == "done"
    assert (await run.wait(20)).state == "done"


async def test_a_cancelled_fallback_with_nothing_to_compensate_ends_its_workflow(site):
    @program
    async def try_two_banks(_, ctx):
        try:
            await ctx.step(decline)
        except StepFailed:
            await ctx.step(pay, 100, idempotent=True, retry=PATIENT)

    site.bank.error = NotDone("connection refused")
    run = await site.team.start(order, "7", "try_two_banks")
    await site.reached("asked 100")
    await run.cancel()
    with pytest.raises(CallFailed, match="cancelled"):
        await run.result(timeout=20)
    assert not site.participant.dead_letters


@pytest.mark.parametrize("sends", [False, True])
async def test_a_workflow_that_is_cancelled_during_its_last_payment_is_done(site, sends):
    @program
    async def pay_and_return(_, ctx):
        await paying(ctx)
        if sends:
            ctx.send(SHOP, Run("quote"))
        return "paid"

    site.bank.is_open.clear()
    run = await site.team.start(order, "7", "pay_and_return")
    await site.reached("asked 100")
    await run.cancel()
    site.bank.is_open.set()
    assert await run.result(timeout=20) == "paid"


# --- totals -----------------------------------------------------------------------------------------------------------


async def test_a_total_has_a_doubt_while_the_caller_of_a_half_committed_deposit_is_stopped(site):
    money = Quantity({Shop: "balance"}, {Run: lambda run: 100 * run.program.startswith("deposit")})
    site.start(then_reject(calling("deposit_and_refuse")))
    await site.stop_reason()
    with pytest.raises(Refused, match="has committed a part of Run"):
        await site.team.total(money)
