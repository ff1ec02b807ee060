"""A step that contains steps has a script of its own, and an answer binds every replay, also after a commit."""

import asyncio
import contextlib
from functools import partial
from types import SimpleNamespace

import pytest

from cleancut import StepFailed
from tests.support.old_turns import as_earlier_release
from tests.support.redeployed import BOOK, Payment, pay, redeployed

world = SimpleNamespace()


@pytest.fixture(autouse=True)
def _world():
    world.needs_approval = True
    world.payee = "ann"


async def holds(turn):
    return await turn.cluster.client.blocked_turns(cause="held")


async def refuse(turn):
    await turn.cluster.answer(turn.cluster.questions()[0].token, False)
    await turn.cluster.idle()


def nested(function, depth=1):
    """Return a handler that runs `function` inside this many steps."""

    async def body(ctx, _agent=None):
        inner = function if depth == 1 else nested(function, depth - 1)
        return await ctx.step(partial(inner, ctx), idempotent=True, name="outer", intent=depth)

    return body


async def pay_and_wait(ctx):
    receipt = await ctx.step(pay, world.payee)
    await ctx.ask("Has it arrived?")
    return receipt


async def claim(ctx, then=lambda ctx: ctx.step(pay, "ann")):
    if world.needs_approval and not await ctx.ask("Pay?", answer=bool):
        await ctx.ask("Has the customer been told?")
        return "refused"
    return await then(ctx)


async def swallow_and_pay(ctx):
    with contextlib.suppress(BaseException):
        await ctx.step(pay, "bob")
    with contextlib.suppress(BaseException):
        await ctx.step(pay, "cy")
    return "swallowed"


async def omit_everything(_ctx):
    return "nothing"


async def fail_early(_ctx):
    raise StepFailed("nothing was paid")


EDITS = {
    "another payee": lambda ctx: ctx.step(pay, "bob"),
    "a question first": lambda ctx: ctx.ask("Really?"),
    "a call in its place": lambda ctx: ctx.call("bank/main", Payment("ann")),
    "no request at all": omit_everything,
    "a final failure": fail_early,
    "a function that swallows the hold": swallow_and_pay,
}


@pytest.mark.parametrize(("depth", "durability"), [(1, "turn"), (2, "epoch")])
@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
async def test_an_edit_inside_a_step_holds_the_turn_until_the_code_returns(tmp_path, edit, depth, durability):
    async def edited(ctx):
        return await edit(ctx)

    first = nested(pay_and_wait, depth)
    async with redeployed(tmp_path, first, nested(edited, depth), durability=durability) as turn:
        (held,) = await holds(turn)
        assert "step outer of its open turn has recorded step pay" in held.reason
        await turn.deploy(first)
        assert await turn.result() == "receipt ann"
    assert BOOK == ["ann"]


async def test_a_changed_setting_cannot_skip_a_refusal_inside_a_step(tmp_path):
    body = nested(claim)
    async with redeployed(tmp_path, body) as turn:
        await refuse(turn)
        world.needs_approval = False
        await turn.deploy(body)
        assert await holds(turn)
    assert BOOK == []


async def add_lookup(ctx):
    await ctx.step(len, "rates", repeatable=True)
    return await pay_and_wait(ctx)


async def add_at_the_end(ctx):
    receipt = await pay_and_wait(ctx)
    await ctx.step(len, "thanks")
    return receipt


async def add_under_patch(ctx):
    if ctx.patched("fee"):
        await ctx.step(pay, "fee")
    return await pay_and_wait(ctx)


@pytest.mark.parametrize("edited", [pay_and_wait, add_lookup, add_at_the_end, add_under_patch])
async def test_an_edit_that_a_handler_may_have_passes_inside_a_step(tmp_path, edited):
    async with redeployed(tmp_path, nested(pay_and_wait), nested(edited)) as turn:
        assert await turn.result() == "receipt ann"
    assert BOOK == ["ann"]


async def test_the_tasks_of_a_step_may_start_in_another_order(tmp_path):
    payees = ["ann", "bob"]

    async def pay_all(ctx):
        async def pay_one(payee):
            return await ctx.step(pay, payee)

        payees.reverse()
        receipts = await asyncio.gather(*map(pay_one, payees))
        await ctx.ask("Have they arrived?")
        return sorted(receipts)

    body = nested(pay_all)
    async with redeployed(tmp_path, body, body) as turn:
        assert await turn.result() == ["receipt ann", "receipt bob"]
    assert len(BOOK) == 2


async def test_an_operator_can_accept_an_edit_inside_a_step(tmp_path):
    async def sleep_first(ctx):
        await ctx.sleep(1)
        return await pay_and_wait(ctx)

    async with redeployed(tmp_path, nested(pay_and_wait), nested(sleep_first)) as turn:
        await turn.accept_code()
        await turn.cluster.advance(10)
        assert await turn.result() == "receipt ann"
    assert BOOK == ["ann"]


@pytest.mark.parametrize("level", [0, 3])
async def test_a_step_of_an_earlier_release_gets_no_script(tmp_path, level):
    payees = ["ann", "bob"]

    async def pay_in_any_order(ctx):
        payees.reverse()
        receipts = [await ctx.step(pay, payee) for payee in payees]
        await ctx.ask("Have they arrived?")
        return sorted(receipts)

    body = nested(pay_in_any_order)
    async with redeployed(tmp_path, body, body, body, begun_by=partial(as_earlier_release, level)) as turn:
        assert await turn.result() == ["receipt ann", "receipt bob"]
    assert len(BOOK) == 2


# --- after a commit ---------------------------------------------------------------------------------------------------


def after_commit(then=lambda ctx: ctx.step(pay, "ann"), on_the_way_back=lambda _ctx: asyncio.sleep(0)):
    async def body(ctx, agent):
        await on_the_way_back(ctx)
        if not ctx.committed:
            agent.status = "pending"
            await ctx.commit()
        return await claim(ctx, then)

    return body


async def commit_approval(ctx):
    ctx.send("bank/main", Payment("ann"))
    await ctx.commit()


INSTEAD = {
    "a step": lambda ctx: ctx.step(pay, "ann"),
    "a step with a key": lambda ctx: ctx.step(pay, "ann", key="claim"),
    "a call": lambda ctx: ctx.call("bank/main", Payment("ann")),
    "a commit": commit_approval,
}


@pytest.mark.parametrize("then", INSTEAD.values(), ids=INSTEAD)
async def test_a_changed_setting_cannot_skip_a_refusal_after_a_commit(tmp_path, then):
    body = after_commit(then)
    async with redeployed(tmp_path, body) as turn:
        await refuse(turn)
        await turn.deploy(body)
        world.needs_approval = False
        for _ in range(2):
            await turn.deploy(body)
            assert await holds(turn)
        world.needs_approval = True
        await turn.deploy(body)
        assert await turn.result() == "refused"
    assert BOOK == []


async def read_clock(ctx):
    ctx.now()


ON_THE_WAY_BACK = {
    "a clock reading": read_clock,
    "a step with a key": lambda ctx: ctx.step(len, "login", key="login"),
    "a repeatable step": lambda ctx: ctx.step(len, "login", repeatable=True),
}


@pytest.mark.parametrize("request_", ON_THE_WAY_BACK.values(), ids=ON_THE_WAY_BACK)
async def test_a_restarted_handler_may_make_harmless_requests_before_its_answer(tmp_path, request_):
    body = after_commit(on_the_way_back=request_)
    async with redeployed(tmp_path, body) as turn:
        await refuse(turn)
        await turn.deploy(body)
        await turn.deploy(body)
        assert await turn.result() == "refused"
