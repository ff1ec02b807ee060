"""Every saga of up to three actions, under every single fault at every request to a bank. The bank's books decide.

Each restart is also a deploy that raises the fee, and each action fills the same request object again. In the end the
customer has paid for all actions or for none, to the cent, and nothing waits for an operator.

The sagas of two and three actions are sampled. ``CLEANCUT_ALL_SAGAS=1`` runs them all.
"""

import asyncio
import itertools
import os
from dataclasses import dataclass, field

import pytest

from cleancut import (
    Agent,
    Backoff,
    Context,
    NotDone,
    Rejected,
    Retry,
    StepFailed,
    WorkflowContext,
    current,
    handler,
    workflow,
)
from tests.integration.in_process.sagas.agency import agency, running
from tests.support.waiting import until

ACTIONS = {"step": 1, "call": 1, "child": 1, "nested": 2, "group": 2}
"""With the number of their charges."""
ERRORS = ["refused", "unreachable", "lost"]
INTERRUPTIONS = ["crash", "rollback", "cancel", "crash+cancel", "rollback+cancel"]
SAMPLE_STEP = 1 if os.environ.get("CLEANCUT_ALL_SAGAS") else 23
TWICE = Retry(attempts=2, backoff=Backoff(first=0))
SAFE = {"idempotent": True, "retry": TWICE}


@dataclass
class Bank:
    """It deduplicates by token, and a refund voids its item. It believes the amount of a refund."""

    fault: str = ""
    at: int = -1
    """The number of the request that meets the fault."""
    is_after: bool = False
    """Whether an interruption comes after that request's effect."""
    fee: int = 500
    requests: int = 0
    books: dict[str, int] = field(default_factory=dict)
    served: set[str] = field(default_factory=set)
    failing: str = ""
    reached: asyncio.Event = field(default_factory=asyncio.Event)
    proceed: asyncio.Event = field(default_factory=asyncio.Event)
    mistakes: list[str] = field(default_factory=list)

    async def serve(self, item: str, cents: int, token: str) -> None:
        is_hit = self.requests == self.at
        self.requests += 1
        if is_hit and self.fault in ERRORS:
            self.reached.set()
            self.failing = token if cents > 0 else ""  # a refund fails only once
        if is_hit or token == self.failing:
            if self.fault == "refused" and cents > 0:
                raise StepFailed("declined")
            if self.fault in {"refused", "unreachable"}:
                raise NotDone("connection refused")
        if is_hit and not self.is_after:
            await self.interrupt()
        if token not in self.served:
            self.served.add(token)
            self.book(item, cents)
        if is_hit and self.fault == "lost":
            raise ConnectionError("the answer is lost")
        if is_hit and self.is_after:
            await self.interrupt()

    async def interrupt(self) -> None:
        if self.fault in INTERRUPTIONS:
            self.reached.set()
            await self.proceed.wait()

    def book(self, item: str, cents: int) -> None:
        if cents > 0 and item in self.books:
            self.mistakes.append(f"{item} is charged twice, or after its refund")
        if cents > 0 or item in self.books:
            self.books[item] = self.books.get(item, 0) + cents
            return
        self.books[item] = 0
        # After a crash nobody knows whether a request has left, and one refund covers both halves of a nested step.
        may_be_unknown = "crash" in self.fault or "rollback" in self.fault or item.startswith("nested")
        if not may_be_unknown:
            self.mistakes.append(f"{item} is refunded, although it was never charged")


bank = Bank()


async def charge(request: dict, token: str) -> None:
    await bank.serve(request["item"], request["cents"], token)


async def refund(request: dict, token: str) -> None:
    await bank.serve(request["item"], -request["cents"], token)


def halves(request: dict) -> list[dict]:
    return [{**request, "item": f"{request['item']}{half}"} for half in "ab"]


async def charge_halves(request: dict) -> None:
    for half in halves(request):
        await current().step(charge, half, **SAFE)


async def refund_halves(request: dict) -> None:
    for half in halves(request):
        await current().step(refund, half, idempotent=True)


@workflow(failure=Retry(attempts=5))
async def checkout(ctx: WorkflowContext, item: str, cents: int) -> None:
    async with ctx.saga() as saga:
        await saga.step(charge, {"item": item, "cents": cents}, compensate=refund, **SAFE)


@dataclass
class Pay:
    item: str
    cents: int


class Cashier(Agent, kind="cashier"):
    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> None:
        request = {"item": pay.item, "cents": abs(pay.cents)}
        if pay.cents < 0:
            await ctx.step(refund, request, idempotent=True, retry=TWICE)
            return
        async with ctx.saga() as saga:
            await saga.step(charge, request, compensate=refund, **SAFE)


def program_of(actions, ending):
    async def program(ctx, planner):
        async def charge_by_child(request: dict) -> None:
            await ctx.call_workflow(checkout, request["item"], request["item"], request["cents"])

        request = {}
        async with ctx.saga() as saga:
            for number, action in enumerate(actions):
                item = f"{action}{number}"
                request.update(item=item, cents=bank.fee)
                if action == "step":
                    await saga.step(charge, request, intent=item, compensate=refund, **SAFE)
                elif action == "call":
                    await saga.call("cashier/it", Pay(item, 500), compensate=Pay(item, -500))
                elif action == "child":
                    await saga.step(charge_by_child, request, intent=item, idempotent=True, compensate=refund)
                elif action == "nested":
                    await saga.step(charge_halves, request, intent=item, compensate=refund_halves, **SAFE)
                else:
                    async with asyncio.TaskGroup() as group:
                        for half in halves(request):
                            group.create_task(saga.step(charge, half, intent=half["item"], compensate=refund, **SAFE))
            if ending == "rejects":
                raise Rejected("sold out")
            await ctx.sleep("1m")

    return program


def cases(length):
    runs = []
    for actions in itertools.product(ACTIONS, repeat=length):
        charges = sum(ACTIONS[action] for action in actions)
        # A saga that is rejected makes each request twice, and its first half equals that of one that completes.
        points = [("completes", at) for at in range(charges)]
        points += [("rejects", at) for at in range(charges, 2 * charges)]
        faults = [(fault, False) for fault in ERRORS] + list(itertools.product(INTERRUPTIONS, (False, True)))
        for (ending, at), (fault, is_after) in itertools.product(points, faults):
            form = "workflow" if "child" in actions or len(runs) % 2 else "handler"
            name = f"{form}-{'.'.join(actions)}-{ending}-{fault}-{'after' if is_after else 'at'}{at}"
            runs.append(pytest.param((form, actions, ending, fault, at, is_after), id=name))
    return runs[:: SAMPLE_STEP ** (length - 1)]


@pytest.mark.parametrize("case", cases(1))
async def test_a_saga_of_one_action_pays_all_or_nothing(tmp_path, case):
    await check_books(tmp_path, *case)


@pytest.mark.thorough
@pytest.mark.parametrize("case", cases(2) + cases(3))
async def test_a_saga_of_several_actions_pays_all_or_nothing(tmp_path, case):
    await check_books(tmp_path, *case)


async def check_books(tmp_path, form, actions, ending, fault, at, is_after):
    bank.__init__(fault, at, is_after)
    durability = "epoch" if "rollback" in fault else "turn"
    program = program_of(actions, ending)
    async with running(program, form, tmp_path, hosts=[Cashier, checkout], durability=durability) as trip:
        cluster = trip.cluster
        await until(bank.reached.is_set)
        if fault.startswith(("crash", "rollback")):
            await cluster.crash("p1")
            bank.fee = 900
            await (cluster.restore() if "rollback" in fault else cluster.resume())
        if "cancel" in fault:
            await trip.task.cancel()
        bank.proceed.set()
        await cluster.advance("10m")
        assert [turn.reason for turn in await cluster.client.blocked_turns()] == []
        assert [letter.reason for letter in cluster.dead_letters] == []

    assert not bank.mistakes
    is_done = ending == "completes" and fault in {"lost", "crash", "rollback"}
    assert agency.outcomes[-1:] == ["done"] or not is_done
    if is_done:
        assert len(bank.books) == sum(ACTIONS[action] for action in actions)
        assert set(bank.books.values()) <= {500, 900}
    else:
        assert set(bank.books.values()) <= {0}, bank.books
