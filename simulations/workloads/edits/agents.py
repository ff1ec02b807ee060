"""The agents of the `edits` workload: a buyer that interprets an order's plan, and a teller that pays when called."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from participant import Agent, Backoff, Context, Retry, handler, message, value
from protocol.errors import LocalProtocolError
from simulations.workloads.edits.invoices import make_invoice
from simulations.workloads.edits.plans import (
    DATA_EDITS,
    ROUTINE_EDITS,
    Action,
    Commit,
    Gather,
    Lookup,
    Patched,
    Pay,
    Plan,
    Wait,
)
from simulations.workloads.edits.requests import END, TASKS, Requests
from simulations.workloads.edits.spellings import pay_in_step

if TYPE_CHECKING:
    from simulations.workloads.edits.bank import Bank
    from simulations.workloads.edits.workload import Deployment


class Buy(msgspec.Struct, frozen=True):
    """Starts the order after which the buyer is named."""


class Transfer(msgspec.Struct, frozen=True):
    """A call to a teller."""

    payee: str
    cents: int


@message("Transfer")
class TransferWithNote(msgspec.Struct, frozen=True):
    """`Transfer` in release 1."""

    payee: str
    cents: int
    note: str = ""


@dataclass
class Order:
    """What the simulator knows of an order. No rollback affects it."""

    name: str
    plan: Plan
    acknowledged: bool = False
    release: int = 0
    """The release of the latest run."""
    pinned_release: int | None = None
    """The release to which the operator has switched this order."""
    took_new_branch: bool = False
    """Whether ``ctx.patched`` has ever been true."""
    was_reverted: bool = False
    """Whether the old release has run since then."""
    releases_seen: set[int] = field(default_factory=set)
    questions_listed: set[str] = field(default_factory=set)
    needs_decision: bool = False
    """Whether it has rightly stopped in a way that neither release may get past."""
    changed_branch: bool = False
    """Whether an automatic retry has skipped a payment, and may therefore be refused its commit."""
    turns: tuple[Requests, Requests] = field(default_factory=lambda: (Requests(), Requests()))
    """What its runs have asked for, before and after the commit."""
    is_past_commit: bool = False
    """Whether the latest run is."""
    has_restarted: bool = False
    """Whether any run has started from the top after the commit."""
    payments: list[int] = field(default_factory=lambda: [0, 0])
    """How many its own steps have made, before and after the commit."""
    lanes: dict[str, str] = field(default_factory=dict)
    """For each payee, the lane in which the latest run has asked to pay it."""

    @property
    def requests(self) -> Requests:
        """Those of the turn that has run last."""
        return self.turns[self.is_past_commit]

    def predicted(self, verdict: str) -> None:
        """Record the verdict of ``cleancut check``, or with "" that the last one no longer applies."""
        for requests in self.turns:
            requests.verdict = verdict

    def held(self, bank: Bank, reason: str) -> None:
        """Check a turn that its script has held, and switch to the other release."""
        self.requests.held(reason)
        # The faulty release may have run a lookup before it failed. The records then fit neither release.
        self.needs_decision |= self.plan.edit == "unguarded-commit" and self.release == 0
        # An ``idempotent`` step has a line, so to add or move one is no longer routine.
        self.stopped(bank, reason, is_expected=self.plan.edit.endswith("lookup"))

    def stopped(self, bank: Bank, reason: str, *, is_expected: bool = False) -> None:
        """Check that the edit may stop a turn, and switch to the other release, as an operator would."""
        self.predicted("")
        # Code from before the patch cannot know the payments of its new branch. If the answer was given long before
        # that branch, the old code may also take its own, which the recorded answer then contradicts.
        lacks_branch = self.was_reverted and (self.release == 0 or self.plan.asks_at_top)
        # An order that already waits for a decision stops again at each restart.
        if self.plan.edit in ROUTINE_EDITS and not (is_expected or lacks_branch or self.needs_decision):
            bank.report(f"the edit {self.plan.edit!r} needs an operator: {reason}")
        self.pinned_release = 1 - self.release
        # With these edits a run may continue on other data, and leave records that fit neither release.
        self.needs_decision |= self.plan.edit in {"skip-paid", "swap-ids"}


class _Teller(Agent, kind="base-teller"):
    def __init__(self, name: str, bank: Bank) -> None:
        super().__init__(name)
        self._bank = bank

    async def _pay(self, ctx: Context, transfer: Transfer) -> str:
        return await ctx.step(self._bank.pay, transfer, resolve=partial(self._bank.find, transfer.payee))


class Teller(_Teller, kind="teller"):
    """The teller of release 0."""

    @handler
    async def on_transfer(self, ctx: Context, transfer: Transfer) -> str:
        """Pay, and return the receipt."""
        return await self._pay(ctx, transfer)


class NewTeller(_Teller, kind="teller"):
    """The teller of release 1."""

    @handler
    async def on_transfer(self, ctx: Context, transfer: TransferWithNote) -> str:
        """Pay, and return the receipt."""
        return await self._pay(ctx, Transfer(transfer.payee, transfer.cents))


class Buyer(Agent, kind="buyer"):
    """Handles one order."""

    failure = Retry(attempts=6, backoff=Backoff(first=0.05))
    status = value(str, default="new")
    forgot_payment = value(bool, default=False)
    """Set by a retry that skips a step of its failed attempt. That must never be committed."""

    def __init__(self, order: Order, bank: Bank, deployment: Deployment) -> None:
        super().__init__(order.name)
        self._order = order
        self._bank = bank
        self._deployment = deployment

    def __cleancut_program__(self) -> tuple[object, ...]:
        # Both releases share this class, so its code cannot tell them apart.
        if self._order.plan.edit in DATA_EDITS:
            return ()
        return (self._order.release,)

    @handler
    async def on_buy(self, ctx: Context, _buy: Buy) -> None:
        """Run the plan of the deployed release."""
        order = self._order
        self._deployment.begin_run(order)
        order.is_past_commit = self.status == "committed"
        order.has_restarted |= order.is_past_commit
        order.requests.run_begins(ctx)
        order.lanes.clear()  # a step that outlives its run says nothing about this one
        if order.plan.edit in DATA_EDITS and (order.is_past_commit or ctx.attempt > 1):
            order.requests.release_past()  # a retry or a restart of the same code may read other data
        actions = order.plan.versions[order.release]
        if order.plan.asks_at_top and order.release:
            self._is_patched(ctx)  # the answer must then last through the commit
        if self.status == "committed":
            # The mistake of this edit is to start from the top after the commit.
            forgets_commit = order.plan.edit == "unguarded-commit" and order.release == 1
            rest = actions[actions.index(Commit()) + 1 :]
            if not forgets_commit:
                actions = rest
            elif self._has_record_among(rest):
                # This read declares a loop. Only the record of what came next still shows the repetition.
                _ = ctx.committed
        receipts: dict[Pay, str] = {}
        try:
            for action in actions:
                await self._perform(ctx, action, receipts)
        except LocalProtocolError as error:
            order.stopped(self._bank, str(error))  # a diverged call or a repetition fails the attempt
            raise
        order.requests.ask(END)
        for payment, receipt in receipts.items():
            self._bank.check_receipt(payment, receipt)
        self.status = "done"

    def _has_record_among(self, actions: tuple[Action, ...]) -> bool:
        """Whether one of these is a question that was listed, or a step that has paid."""
        if any(isinstance(action, Wait) and action.question in self._order.questions_listed for action in actions):
            return True
        steps = (action for action in actions if isinstance(action, Pay) and action.spelling != "call")
        return any(step.payee in self._bank.book for step in steps)

    async def _perform(self, ctx: Context, action: Action, receipts: dict[Pay, str], *, in_task: bool = False) -> None:
        requests = self._order.requests
        match action:
            case Pay():
                await self._pay(ctx, action, receipts, in_task=in_task)
            case Lookup():
                if action.option != "repeatable":
                    requests.ask(f"a lookup of {action.topic}")
                options: dict[str, Any] = {action.option: True}
                await ctx.step(self._bank.look_up, action.topic, **options)
            case Wait(question=""):
                requests.ask("a sleep")
                await ctx.sleep(0.7)
            case Wait():
                addition = " The price has changed." if self._order.plan.quoted_payment in receipts else ""
                requests.ask(action.question + addition)
                await ctx.ask(action.question + addition, answer=bool)
            case Commit():
                self.status = "committed"
                requests.ask(END)
                await ctx.commit()
                self._order.is_past_commit = True
                self._order.requests.run_begins(ctx)
                if self._order.plan.edit in DATA_EDITS and self._order.has_restarted:
                    self._order.requests.release_past()  # a restart may have read other data before the rollback
                await asyncio.sleep(0.3)  # a restart now finds no record of what comes next
            case Gather():
                requests.ask(TASKS, bound=repr(action))
                await asyncio.gather(*(self._perform(ctx, inner, receipts, in_task=True) for inner in action.actions))
            case Patched():
                if self._is_patched(ctx):
                    for payment in action.new:
                        await self._pay(ctx, payment, receipts, in_task=in_task)
                else:
                    await self._pay(ctx, action.old, receipts, in_task=in_task)

    def _is_patched(self, ctx: Context) -> bool:
        order = self._order
        is_new = ctx.patched("edit")
        order.took_new_branch |= is_new
        if not is_new and 0 not in order.releases_seen:
            self._bank.report(f"ctx.patched is false in {order.name}, which the old code has never run")
        return is_new

    async def _pay(self, ctx: Context, payment: Pay, receipts: dict[Pay, str], *, in_task: bool) -> None:
        order = self._order
        lane = payment.arguments if in_task else ""  # tasks may start in any order
        reads_open_invoices = order.plan.edit == "skip-paid" and order.pinned_release is None
        if reads_open_invoices and payment.payee in self._bank.book:
            if ctx.attempt > 1:
                order.changed_branch = True
                # A commit ends the turn that has paid, and a rollback undoes a call.
                self.forgot_payment |= not ctx.commit_count and payment.spelling != "call"
            order.requests.ask("no payment", lane)
            return
        order.requests.ask(payment.arguments, lane, bound=repr(payment))
        order.lanes[payment.payee] = lane
        receipt = await self._make_payment(ctx, payment)
        if receipt is None:
            return
        receipts[payment] = receipt
        self._bank.check_receipt(payment, receipt)
        if reads_open_invoices and ctx.attempt == 1:
            raise ConnectionError("the accounts are unavailable")

    async def _make_payment(self, ctx: Context, payment: Pay) -> str | None:
        order = self._order
        if payment.spelling == "call":
            transfer = (Transfer, TransferWithNote)[self._deployment.release](payment.payee, payment.cents)
            return await ctx.call(f"teller/{order.name}", transfer, answer=str, timeout=None)
        invoice = make_invoice(payment, has_new_field=order.plan.edit == "field" and order.release == 1)
        return await pay_in_step(ctx, payment.spelling, self._bank, invoice, self._deployment.stamp(payment.stamp))
