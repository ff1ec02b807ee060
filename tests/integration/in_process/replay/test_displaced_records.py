"""A replay that wants another payment must not damage the record of the one that was made."""

import asyncio
import time
import uuid
from functools import partial

import pytest
from pydantic import BaseModel, Field

from cleancut import Agent, Context, DidNotHappen, Say, handler
from cleancut.testing import Cluster
from tests.support.old_turns import without_scripts
from tests.support.redeployed import BOOK, Payment, redeployed
from tests.support.waiting import until

ANN = str(uuid.uuid4())
BOB = str(uuid.uuid4())


@pytest.fixture(autouse=True)
def _tolerant_rules():
    """A script would hold these turns before the matcher sees their calls."""
    with without_scripts():
        yield


class Invoice(BaseModel):
    payee: str = Field(exclude=True)


class Bank:
    book: dict[str, str]
    """The payee of each step id."""
    hangs = ""
    """Whether a payment hangs "before" or "after" it is booked."""
    is_hanging = False


async def pay(payee: str, *, token: str) -> str:
    if Bank.hangs != "before":
        Bank.book[token] = payee
    if Bank.hangs:
        Bank.is_hanging = True
        await asyncio.Event().wait()
    return payee


async def pay_invoice(invoice: Invoice, *, token: str) -> str:
    return await pay(invoice.payee, token=token)


async def find(token: str) -> str | DidNotHappen:
    return Bank.book.get(token, DidNotHappen())


def by_invoice(payee):
    return lambda ctx: ctx.step(pay_invoice, Invoice(payee=payee), resolve=find)


def by_uuid(payee):
    return lambda ctx: ctx.step(partial(pay, payee), resolve=find)


def by_argument(payee):
    return lambda ctx: ctx.step(pay, payee)


def in_task(action):
    async def perform(ctx):
        return await action(ctx)

    return lambda ctx: asyncio.create_task(perform(ctx))


class Clerk(Agent, kind="clerk"):
    actions = ()

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        receipts = [await action(ctx) for action in Clerk.actions]
        await ctx.ask({"receipts": receipts})


@pytest.fixture
async def cluster(tmp_path):
    Bank.book = {}
    Bank.is_hanging = False
    async with Cluster(Clerk("main"), local=str(tmp_path)) as running:
        await running.epoch()
        yield running


async def start(cluster, *actions, hangs=""):
    Clerk.actions = actions
    Bank.hangs = hangs
    await cluster.send("clerk/main", Say("pay"))
    await until(lambda: Bank.is_hanging or cluster.questions())


async def rerun(cluster, *actions):
    """Crash, and continue from the newest epoch. Return the receipts, or None if the turn is parked."""
    await cluster.crash("p1")
    Clerk.actions = actions
    Bank.hangs = ""
    await cluster.restore()
    await cluster.idle()
    if cluster.participant_of("clerk/main").parked:
        return None
    return cluster.questions()[-1].question["receipts"]


@pytest.mark.parametrize("hangs", ["", "after"])
@pytest.mark.parametrize(
    "other",
    [by_invoice("bob"), in_task(by_invoice("bob"))],
    ids=["same-lane", "other-lane"],
)
async def test_a_payment_keeps_its_record_while_a_replay_with_another_hidden_value_is_parked(cluster, other, hangs):
    await start(cluster, by_invoice("ann"), hangs=hangs)
    assert await rerun(cluster, other) is None
    Clerk.actions = (by_invoice("ann"),)
    cluster.participant_of("clerk/main")._running().scheduler.resume("clerk/main")
    await cluster.idle()
    assert cluster.questions()[-1].question == {"receipts": ["ann"]}
    assert not cluster.participant_of("clerk/main").parked
    assert [*Bank.book.values()] == ["ann"]


async def test_an_interrupted_payment_is_not_repeated_after_a_similar_call_has_resolved_it(cluster):
    await start(cluster, by_uuid(ANN), hangs="after")
    assert await rerun(cluster, by_uuid(BOB), by_uuid(ANN)) is None
    assert [*Bank.book.values()] == [ANN]


@pytest.mark.parametrize("payees", [[BOB], [BOB, ANN]], ids=["in its place", "before it"])
async def test_a_payment_to_another_uuid_does_not_take_the_record_of_an_interrupted_one(cluster, payees):
    await start(cluster, by_uuid(ANN), hangs="before")
    assert await rerun(cluster, *map(by_uuid, payees)) is None
    assert not Bank.book

    Clerk.actions = (by_uuid(ANN),)
    cluster.participant_of("clerk/main")._running().scheduler.resume("clerk/main")
    await cluster.idle()
    assert cluster.questions()[-1].question == {"receipts": [ANN]}
    assert [*Bank.book.values()] == [ANN]


async def test_an_epoch_with_a_call_that_never_started_does_not_hide_the_one_that_did(cluster):
    await start(cluster, by_argument("deposit"))
    assert await rerun(cluster, by_invoice("ann")) is None
    await cluster.epoch()
    for payment in (by_invoice("bob"), in_task(by_invoice("bob"))):
        assert await rerun(cluster, by_argument("deposit"), payment) == ["deposit", "bob"]
    assert [*Bank.book.values()] == ["deposit", "bob"]


@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_a_call_in_a_task_is_not_paid_again_with_other_data_after_a_rollback(tmp_path, durability):
    memos = iter(["first run", "second run"])

    async def body(ctx, clerk):
        await ctx.sleep(0)
        await in_task(lambda ctx: ctx.call("bank/main", Payment("ann", next(memos))))(ctx)

    async with redeployed(tmp_path, body, durability=durability) as turn:
        await turn.cluster.advance(1)
        await turn.cluster.restore()
        await turn.cluster.idle()
        assert turn.parked.agent == "bank/main"
        assert BOOK == ["ann"]


def with_clock(payee):
    def action(ctx):
        sent_at = time.time()

        async def send(*, token: str) -> str:
            assert sent_at
            return await pay(payee, token=token)

        return ctx.step(send)

    return action


async def test_payments_with_clock_readings_keep_their_records_when_a_gather_is_reordered(cluster):
    def gathered(*payees):
        return lambda ctx: asyncio.gather(*(in_task(with_clock(payee))(ctx) for payee in payees))

    await start(cluster, gathered("ann", "bob"))
    assert await rerun(cluster, gathered("bob", "ann")) == [["bob", "ann"]]
    assert [*Bank.book.values()] == ["ann", "bob"]


async def test_an_idempotent_step_with_another_closure_runs_again_and_its_payments_are_compared(cluster):
    def checkout(label, payee):
        def action(ctx):
            async def outer() -> str:
                return f"{label}: {await ctx.step(pay, payee)}"

            return ctx.step(outer, idempotent=True)

        return action

    await start(cluster, checkout("first", "ann"))
    assert await rerun(cluster, checkout("second", "ann")) == ["second: ann"]
    assert await rerun(cluster, checkout("second", "bob")) is None
    assert [*Bank.book.values()] == ["ann"]
