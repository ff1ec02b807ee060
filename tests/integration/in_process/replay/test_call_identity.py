"""A side effect happens once and gets its own result, however the handler spells it and whatever a deploy edits."""

import asyncio
import contextlib
import dataclasses
import secrets
import threading
import time
import uuid
from datetime import UTC, date, datetime, timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from pydantic import BaseModel, Field, SecretStr, create_model

from cleancut import DidNotHappen, Say, TakeRecorded, once
from participant.runtime.execution.replay import clocks
from tests.support.old_turns import as_earlier_release, without_scripts
from tests.support.redeployed import BOOK, Payment, pay, redeployed


@pytest.fixture
def _no_scripts():
    """A script would hold the edit. The other rules remain for adopted turns, accepted code and nested steps."""
    with without_scripts():
        yield


@dataclasses.dataclass
class Invoice:
    supplier: str
    status: str = "open"
    receipt: str = ""

    async def pay(self):
        self.status = "paid"
        return await pay(self.supplier)

    async def notify(self):
        return await pay(f"notice to {self.supplier}")

    @once
    async def pay_once(self):
        return await pay(self.supplier)


class PlainInvoice:
    def __init__(self, supplier):
        self._supplier = supplier
        self.lock = threading.Lock()

    async def __call__(self):
        return await pay(self._supplier)


class Transfer(BaseModel):
    secret: SecretStr = SecretStr("")
    excluded: str = Field("", exclude=True)


async def transfer(order):
    return await pay(order.excluded or order.secret.get_secret_value())


@once
async def settle(invoice):
    return await invoice()


def holding(value, read):
    async def send():
        return await pay(read(value))

    return send


def with_default(name):
    async def send(name=name):
        return await pay(name)

    return send


def through_helper(name):
    helper = partial(pay, name)

    async def send():
        return await helper()

    return send


ANN = Invoice("ann")
BOB = Invoice("bob")

SPELLINGS = {
    "argument": lambda ctx, name: ctx.step(pay, name),
    "closure": lambda ctx, name: ctx.step(holding(name, str)),
    "dict in a closure": lambda ctx, name: ctx.step(holding({"to": [name]}, lambda order: order["to"][0])),
    "path in a closure": lambda ctx, name: ctx.step(holding(Path(name), str)),
    "namespace in a closure": lambda ctx, name: ctx.step(holding(SimpleNamespace(to=name), lambda order: order.to)),
    "function in a closure": lambda ctx, name: ctx.step(through_helper(name)),
    "default": lambda ctx, name: ctx.step(with_default(name)),
    "partial": lambda ctx, name: ctx.step(partial(pay, name)),
    "partial keyword": lambda ctx, name: ctx.step(partial(pay, supplier=name)),
    "named": lambda ctx, name: ctx.step(partial(pay, name), name="payment"),
    "method": lambda ctx, name: ctx.step(Invoice(name).pay),
    "method of a global": lambda ctx, name: ctx.step({"ann": ANN, "bob": BOB}[name].pay),
    "callable object": lambda ctx, name: ctx.step(PlainInvoice(name)),
    "secret": lambda ctx, name: ctx.step(transfer, Transfer(secret=SecretStr(name))),
    "excluded field": lambda ctx, name: ctx.step(transfer, Transfer(excluded=name)),
    "once method": lambda ctx, name: Invoice(name).pay_once(),
    "once closure": lambda ctx, name: once(holding(name, str))(),
    "once object": lambda ctx, name: settle(PlainInvoice(name)),
}


def paying(spelling, *names):
    async def body(ctx, agent):
        return [await spelling(ctx, name) for name in names]

    return body


@pytest.mark.parametrize("how", SPELLINGS)
@pytest.mark.usefixtures("_no_scripts")
async def test_reordered_payments_get_their_own_receipts(tmp_path, how):
    async with redeployed(tmp_path, paying(SPELLINGS[how], "ann", "bob"), paying(SPELLINGS[how], "bob", "ann")) as turn:
        assert await turn.result() == ["receipt bob", "receipt ann"]
    assert BOOK == ["ann", "bob"]


@pytest.mark.thorough(
    but=[
        "argument-turn",
        "path in a closure-turn",
        "default-turn",
        "named-turn",
        "callable object-turn",
        "once method-turn",
        "method-epoch",
    ]
)
@pytest.mark.parametrize(
    ("how", "durability"),
    [*((how, "turn") for how in SPELLINGS), ("method", "epoch"), ("secret", "epoch"), ("argument", "epoch")],
)
@pytest.mark.usefixtures("_no_scripts")
async def test_a_changed_payment_is_parked_and_runs_after_one_operator_decision(tmp_path, how, durability):
    versions = paying(SPELLINGS[how], "ann"), paying(SPELLINGS[how], "bob", "ann")
    async with redeployed(tmp_path, *versions, durability=durability) as turn:
        assert BOOK == ["ann"]
        await turn.settle(DidNotHappen())
        assert await turn.result() == ["receipt bob", "receipt ann"]
    assert BOOK == ["ann", "bob"]


async def test_a_retry_that_skips_a_paid_invoice_does_not_book_the_next_with_its_receipt(tmp_path):
    invoices = [Invoice("ann"), Invoice("bob")]

    async def body(ctx, agent):
        receipts = []
        for invoice in [invoice for invoice in invoices if invoice.status == "open"]:
            receipts.append(await ctx.step(invoice.pay))
            if invoice.supplier == "ann":
                raise ConnectionError
        return receipts

    async with redeployed(tmp_path, body) as turn:
        await turn.cluster.advance(60)
        await turn.settle(DidNotHappen())
        await turn.cluster.answer(turn.cluster.questions()[0].token, True)
        await turn.cluster.idle()
        assert "has taken another branch" in turn.cluster.stopped["clerk/main"]  # the result lacks Ann's receipt
    assert BOOK == ["ann", "bob"]


async def test_the_operator_sees_the_ids_of_a_closure_and_no_other_value(tmp_path):
    def spelling(ctx, name):
        return ctx.step(holding(SimpleNamespace(id=name, pin="hunter2"), lambda order: order.id))

    async with redeployed(tmp_path, paying(spelling, "ann"), paying(spelling, "bob")) as turn:
        assert "id='ann'" in turn.parked.reason
        assert "id='bob'" in turn.parked.reason
        assert "hunter2" not in turn.parked.reason


async def test_one_decision_accepts_a_closure_that_is_random_in_every_run(tmp_path):
    body = paying(lambda ctx, name: ctx.step(partial(pay, name, secrets.token_urlsafe())), "ann")
    async with redeployed(tmp_path, body, body) as turn:
        await turn.settle(TakeRecorded())
        assert await turn.result() == ["receipt ann"]
    assert BOOK == ["ann"]


async def test_values_that_cannot_be_read_run_once_and_equal_nothing(tmp_path):
    class Unreadable(list):
        def __iter__(self):
            raise OSError

    body = paying(lambda ctx, name: ctx.step(partial(pay, name, Unreadable())), "ann")
    async with redeployed(tmp_path, body, body) as turn:
        await turn.settle(TakeRecorded())
        assert await turn.result() == ["receipt ann"]


@pytest.mark.parametrize("fresh", [time.time, time.monotonic, uuid.uuid4, lambda: f"at {datetime.now(UTC)}"])
async def test_fresh_bound_values_keep_their_records(tmp_path, fresh):
    body = paying(lambda ctx, name: ctx.step(partial(pay, name, fresh())), "ann", "bob")
    begun_by = as_earlier_release if fresh is uuid.uuid4 else contextlib.nullcontext  # a new turn compares UUIDs
    async with redeployed(tmp_path, body, body, body, begun_by=begun_by) as turn:
        assert await turn.result() == ["receipt ann", "receipt bob"]
    assert BOOK == ["ann", "bob"]


@pytest.mark.parametrize("is_adopted", [False, True])
@pytest.mark.usefixtures("_no_scripts")
async def test_a_payment_that_differs_only_in_a_uuid_is_parked(tmp_path, is_adopted):
    first = str(uuid.uuid4())
    second = str(uuid.uuid4())
    versions = paying(SPELLINGS["partial"], first), paying(SPELLINGS["partial"], second, first)
    begun_by = as_earlier_release if is_adopted else contextlib.nullcontext
    async with redeployed(tmp_path, *versions, begun_by=begun_by) as turn:
        assert ("gave its result to another call" in turn.parked.reason) == is_adopted
        await turn.settle(DidNotHappen())
        assert await turn.result() == [f"receipt {second}", f"receipt {first}"]
    assert [first, second] == BOOK


async def test_a_uuid_in_a_secret_is_not_fresh(tmp_path):
    versions = [paying(SPELLINGS["secret"], str(uuid.uuid4())) for _ in range(2)]
    async with redeployed(tmp_path, *versions) as turn:
        assert turn.parked.cause == "diverged"


async def test_what_steps_change_in_their_own_values_does_not_count(tmp_path):
    async def body(ctx, agent):
        invoice = Invoice("ann")
        invoice.receipt = await ctx.step(invoice.pay)
        await ctx.step(invoice.notify)
        sent = []
        count = 0

        async def send():
            nonlocal count
            count += 1
            sent.append(await pay("letter"))

        await ctx.step(send)
        await ctx.step(send)
        return invoice.receipt

    async with redeployed(tmp_path, body, body) as turn:
        assert await turn.result() == "receipt ann"
    assert BOOK == ["ann", "notice to ann", "letter", "letter"]


async def test_what_the_handler_changes_in_a_reused_object_counts(tmp_path):
    def reusing(*names):
        async def body(ctx, agent):
            invoice = Invoice("")
            for invoice.supplier in names:
                await ctx.step(invoice.pay)

        return body

    async with redeployed(tmp_path, reusing("ann", "bob"), reusing("ann", "cy")) as turn:
        assert turn.parked.cause == "diverged"


RECORDS = {
    "new field": (
        dataclasses.make_dataclass("Order", ["cents"]),
        dataclasses.make_dataclass("Order", ["cents", ("tags", list, dataclasses.field(default_factory=list))]),
    ),
    "new field of a model": (
        create_model("Order", cents=(int, ...)),
        create_model("Order", cents=(int, ...), coupon=(str | None, None)),
    ),
    "new default": (create_model("Order", cents=(int, ...)), create_model("Order", cents=(int, 5))),
    "renamed class": (dataclasses.make_dataclass("Order", ["cents"]), dataclasses.make_dataclass("Sale", ["cents"])),
}


@pytest.mark.parametrize("edit", RECORDS)
async def test_an_edited_record_class_needs_no_operator_forward_and_back(tmp_path, edit):
    def version(order_class):
        async def body(ctx, agent):
            order = order_class(cents=5)
            await ctx.step(pay, "argument", [order])
            await ctx.step(partial(pay, "bound", order))
            await ctx.step(pay, "key", order, key=1)
            await ctx.step(pay, "intent", intent=order)
            return await once(pay)("once", order)

        return body

    old, new = map(version, RECORDS[edit])
    async with redeployed(tmp_path, old, new, old, new) as turn:
        assert await turn.result() == "receipt once"
    assert BOOK == ["argument", "bound", "key", "intent", "once"]


@pytest.mark.parametrize("durability", ["turn", "epoch"])
async def test_the_date_may_change_overnight(tmp_path, monkeypatch, durability):
    """Today's date is in a step's argument, a bound argument, two calls and a question.

    The turn replays on each of the next two days, which must neither repeat a payment nor lose the answer.
    """
    ordered = date(2031, 5, 9)
    real = clocks.read_now()

    def on(today):
        async def body(ctx, agent):
            noon = datetime(today.year, today.month, today.day, 12, tzinfo=UTC).timestamp()
            monkeypatch.setattr(clocks, "read_now", lambda: real._replace(wall=noon, utc_offset=0))
            memo = f"Ordered {ordered}, paid {today:%A, %B %d, %Y}"

            async def in_task():
                await ctx.call("bank/main", Payment("task", memo))

            await ctx.step(pay, "argument", today)
            await ctx.step(partial(pay, "bound", memo))
            await ctx.call("bank/main", Payment("call", memo))
            await asyncio.gather(in_task())
            return await ctx.ask(f"{memo}. Right?")

        return body

    async with redeployed(tmp_path, on(ordered), durability=durability) as turn:
        (question,) = turn.cluster.questions()
        await turn.deploy(on(ordered + timedelta(1)))
        await turn.cluster.answer(question.token, "yes")
        await turn.deploy(on(ordered + timedelta(2)))
        assert await turn.result() == "yes"
    assert BOOK == ["argument", "bound", "call", "task"]


async def look_up(what):
    return f"about {what}"


async def refresh():
    await asyncio.sleep(0)


@pytest.mark.parametrize("option", ["idempotent", "repeatable"])
@pytest.mark.parametrize("edited", ["x$", "$x", "$", "yx$", "xy$", "$yx", "ry$x"])
@pytest.mark.usefixtures("_no_scripts")
async def test_harmless_steps_may_be_added_removed_and_moved(tmp_path, option, edited):
    def version(plan):
        async def body(ctx, agent):
            answers = {}
            for step in plan:
                if step == "$":
                    await ctx.step(pay, "ann")
                elif step == "r":
                    await ctx.step(refresh, **{option: True})
                else:
                    answers[step] = await ctx.step(look_up, step, **{option: True})
            if plan == edited:
                await ctx.step(pay, "bob")
            return answers

        return body

    async with redeployed(tmp_path, version("x$r"), version(edited)) as turn:
        assert await turn.result() == {step: f"about {step}" for step in edited if step in "xy"}
    assert BOOK == ["ann", "bob"]


@pytest.mark.parametrize("is_bound", [False, True])
@pytest.mark.usefixtures("_no_scripts")
async def test_an_idempotent_step_that_generates_a_new_key_does_not_run_again(tmp_path, is_bound):
    async def body(ctx, agent):
        call = pay, "ann", secrets.token_urlsafe()
        return await ctx.step(*([partial(*call)] if is_bound else call), idempotent=True)

    async with redeployed(tmp_path, body, body) as turn:
        assert turn.parked.cause == "diverged"
    assert BOOK == ["ann"]


@pytest.mark.usefixtures("_no_scripts")
async def test_an_added_harmless_step_does_not_change_the_winner_of_a_recorded_race(tmp_path):
    """In the first run a timeout beats the model.

    A deploy adds a step before the race, and the model now answers at once. The timeout must still win, because the
    payment has used that outcome.
    """

    def version(*, added):
        async def body(ctx, agent):
            if added:
                await ctx.step(refresh, idempotent=True)
            quick = asyncio.create_task(ctx.call("bank/main", Say("quote")))
            try:
                async with asyncio.timeout(0.05):
                    await ctx.step(answer_if_added, repeatable=True, intent=())
                winner = "model"
            except TimeoutError:
                winner = "fallback"
            await quick
            return await ctx.step(pay, winner)

        async def answer_if_added():
            if not added:
                await asyncio.Event().wait()

        return body

    async with redeployed(tmp_path, version(added=False), version(added=True)) as turn:
        assert await turn.result() == "receipt fallback"


@pytest.mark.parametrize("wraps", [True, False])
@pytest.mark.usefixtures("_no_scripts")
async def test_moving_a_payment_into_or_out_of_an_idempotent_step_parks_the_turn(tmp_path, wraps):
    async def bare(ctx, agent):
        return await ctx.step(pay, "ann")

    async def wrapped(ctx, agent):
        return await ctx.step(partial(bare, ctx, agent), idempotent=True)

    async with redeployed(tmp_path, *((bare, wrapped) if wraps else (wrapped, bare))) as turn:
        await turn.settle(TakeRecorded())
        assert await turn.result() == "receipt ann"
    assert BOOK == ["ann"]


def calling_in_tasks(memo, *names, **options):
    async def body(ctx, agent):
        async def call(name):
            return await ctx.call("bank/main", Payment(name, memo), **options)

        return await asyncio.gather(*map(call, names))

    return body


@pytest.mark.usefixtures("_no_scripts")
async def test_a_reworded_call_in_a_task_has_diverged(tmp_path, caplog):
    async with redeployed(tmp_path, calling_in_tasks("a", "ann", "bob"), calling_in_tasks("b", "bob", "ann")) as turn:
        await turn.cluster.advance(3600)
        assert "the call of bank/main has diverged" in caplog.text
    assert BOOK == ["ann", "bob"]


@pytest.mark.usefixtures("_no_scripts")
async def test_a_reworded_call_in_a_task_is_not_paid_again_after_a_rollback(tmp_path):
    versions = calling_in_tasks("a", "ann"), calling_in_tasks("b", "ann")
    async with redeployed(tmp_path, *versions, durability="epoch") as turn:
        assert turn.parked.agent == "bank/main"
    assert BOOK == ["ann"]


@pytest.mark.usefixtures("_no_scripts")
async def test_a_reworded_call_in_a_task_may_take_its_reply(tmp_path):
    versions = [calling_in_tasks(memo, "ann", "bob", diverged="replay") for memo in "abc"]
    async with redeployed(tmp_path, *versions) as turn:
        assert await turn.result() == ["receipt ann", "receipt bob"]
    assert BOOK == ["ann", "bob"]


@pytest.mark.usefixtures("_no_scripts")
async def test_a_new_call_in_a_task_leaves_other_tasks_their_records(tmp_path):
    async with redeployed(tmp_path, calling_in_tasks("a", "ann"), calling_in_tasks("a", "bob", "ann")) as turn:
        assert await turn.result() == ["receipt bob", "receipt ann"]
    assert BOOK == ["ann", "bob"]


@pytest.mark.parametrize("option", ["key", "timeout", "repeatable", "codec"])
async def test_an_option_goes_to_keywords(tmp_path, option):
    async def post(**keywords):
        return list(keywords)

    async def body(ctx, agent):
        return await ctx.step(post, **{option: 1})

    async with redeployed(tmp_path, body) as turn:
        assert await turn.result() == [option]
