"""Changed code never repeats a finished payment through another function, and needs no person if it keeps its steps."""

import sys
from types import ModuleType

import pytest

from cleancut import DidNotHappen, Participant, Retry, Say, Stop, TakeRecorded
from participant.agents.persistence.code_digest import code_digest
from tests.support.old_turns import without_scripts
from tests.support.waiting import until

PROGRAM = """
import asyncio
from cleancut import Agent, Backoff, Context, Retry, Say, current, handler

async def charge(order: str) -> str:
    bank.append("charge")
    return "receipt"

async def create_payment(order: str) -> str:
    bank.append("create_payment")
    return "receipt"

async def charge_raw(order: str):
    bank.append("charge")
    return object()

async def checkout(ctx):
    {body}

class Shop(Agent, kind="shop"):
    failure = Retry(attempts=10_000, backoff=Backoff(first=0.05, factor=1))

    @handler
    async def on_say(self, ctx: Context, say: Say) -> str:
        await checkout(ctx)
        return "sold"
"""
CHARGE = "ctx.step(charge, 'o7')"


@pytest.fixture
def bank():
    return []


@pytest.fixture
def deploy(tmp_path, monkeypatch, bank):
    """A script would hold most of these edits first. These rules remain for an adopted turn and accepted code."""

    def participant(body):
        module = ModuleType("deployed_shop")
        module.bank = bank
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(PROGRAM.format(body=body), vars(module))
        return Participant(module.Shop("main"), folder=tmp_path)

    with without_scripts():
        yield participant


async def fail_once(shop):
    async with shop:
        await shop.ingest("shop/main", Say("buy"), token="o7", call=True)
        await until(lambda: shop.retrying)


def reply_of(shop):
    return shop.call("shop/main", Say("buy"), token="o7", timeout=30)


@pytest.mark.parametrize(
    "fix",
    ["ctx.step(create_payment, 'o7')", "ctx.step(create_payment, 'O-7', key=7, idempotent=True)"],
    ids=["another function", "other arguments and a key"],
)
async def test_a_fix_that_pays_through_another_function_waits_for_a_person(deploy, bank, fix):
    await fail_once(deploy(f"await {CHARGE}; raise KeyError"))
    async with deploy(f"await {fix}") as shop:
        await until(lambda: shop.parked)
        await shop.settle(shop.parked[0].token, TakeRecorded())
        assert await reply_of(shop) == "sold"
    assert bank == ["charge"]


async def test_a_person_can_allow_a_step_that_a_fix_inserts_before_the_payment(deploy, bank):
    await fail_once(deploy(f"await {CHARGE}; raise KeyError"))
    async with deploy(f"await ctx.step(create_payment, 'o7'); await {CHARGE}") as shop:
        await until(lambda: shop.parked)
        await shop.settle(shop.parked[0].token, DidNotHappen())
        assert await reply_of(shop) == "sold"
    assert bank == ["charge", "create_payment"]


@pytest.mark.parametrize(
    "fix",
    [
        "await {old}; await {new}",
        "await asyncio.gather({new}, {old})",
        "task = asyncio.ensure_future({new}); await asyncio.sleep(0); await {old}; await task",
    ],
    ids=["after", "beside", "started earlier"],
)
async def test_a_fix_that_keeps_the_payment_and_adds_a_step_needs_nobody(deploy, bank, fix):
    old = "ctx.step(charge, 'o7', key=7)"
    await fail_once(deploy(f"await {old}; raise KeyError"))
    async with deploy(fix.format(old=old, new="ctx.step(create_payment, 'o7', key=7)")) as shop:
        assert await reply_of(shop) == "sold"
    assert bank == ["charge", "create_payment"]


async def test_the_same_code_does_not_pay_on_another_branch_after_a_restart(deploy, bank):
    body = f"await (ctx.step(create_payment, 'o7') if 'open' in bank else {CHARGE}); bank.index('open')"
    await fail_once(deploy(body))
    bank.append("open")
    async with deploy(f"{body}  # a new comment") as shop:
        await until(lambda: shop.parked)
    assert bank == ["charge", "open"]


@pytest.mark.parametrize("decision", [TakeRecorded(), DidNotHappen()])
async def test_replacing_a_step_whose_result_could_not_be_saved_does_not_pay_again(deploy, bank, decision):
    await fail_once(deploy("await ctx.step(charge_raw, 'o7')"))
    fix = "await asyncio.gather(ctx.step(create_payment, 'o7'), return_exceptions=True)"
    async with deploy(fix) as shop:
        await until(lambda: shop.parked or len(bank) > 1)
        assert bank == ["charge"]
        await shop.settle(shop.parked[0].token, decision)
        assert await reply_of(shop) == "sold"
    assert bank == (["charge"] if isinstance(decision, TakeRecorded) else ["charge", "create_payment"])


def test_a_failure_policy_has_the_digest_that_version_0_6_0_recorded():
    shop = type("Shop", (), {"failure": Retry(then=Stop())})
    assert code_digest(shop) == "8dd11cc862c5f1b25a14617330453cfb"
