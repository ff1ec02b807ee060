"""`ctx.patched` is false in a turn that older code took past its line, and its answer survives every kind of rerun."""

import asyncio
import contextlib

import pytest

from cleancut import Agent, Backoff, BlockingContext, Context, DidNotHappen, LocalProtocolError, Retry, Say, handler
from cleancut.testing import Cluster
from tests.support.old_turns import without_scripts
from tests.support.waiting import until


@pytest.fixture
def _no_scripts():
    """A script would hold the edit. The other rules remain for adopted turns, accepted code and nested steps."""
    with without_scripts():
        yield


class Shop:
    """The deployed handler, and what it has done outside."""

    def __init__(self, cluster, first_epoch, restart_kind):
        self.cluster = cluster
        self._first_epoch = first_epoch
        self._restart_kind = restart_kind

    async def order(self, body, agent="clerk/main"):
        Clerk.body = body
        await self.cluster.send(agent, Say("order"))
        await self.cluster.idle()

    async def deploy(self, body):
        cluster = self.cluster
        epoch = self._first_epoch
        if self._restart_kind in {"epoch", "move"}:
            epoch = await cluster.epoch()
        Clerk.body = body
        if self._restart_kind == "move":
            await cluster.restore(epoch, placement={"p1": ["manager/main"], "p2": ["clerk/main", "blocking/main"]})
        else:
            await cluster.crash("p1")
            await (cluster.resume() if self._restart_kind == "log" else cluster.restore(epoch))
        await cluster.idle()

    async def approve(self):
        for question in self.cluster.questions():
            await self.cluster.answer(question.token, True)
        await self.cluster.idle()

    async def finish(self):
        """Answer all questions, let all sleeps end, and return the handler's result."""

        async def has_result():
            assert not [turn.reason for host in self.cluster.participants.values() for turn in host.parked]
            await self.approve()
            await self.cluster.advance("1h")
            return RESULTS

        return (await until(has_result))[-1]


PAID = []
RESULTS = []


class Clerk(Agent, kind="clerk"):
    failure = Retry(attempts=3, backoff=Backoff(first=5))
    body = None
    is_versioned = True

    def __cleancut_program__(self):
        return (Clerk.body.__name__,) if Clerk.is_versioned else ()

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        RESULTS.append(await Clerk.body(ctx))


class BlockingClerk(Agent, kind="blocking"):
    @handler(blocking=True)
    def on_say(self, ctx: BlockingContext, say: Say) -> None:
        RESULTS.append(Clerk.body(ctx))


class Manager(Agent, kind="manager"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> bool:
        return await ctx.ask(say.text, answer=bool)


async def pay(item: str) -> None:
    PAID.append(item)


async def look_up() -> None:
    pass


def ask(ctx, question="Ship it?"):
    return ctx.ask(question, answer=bool)


WAITS = {
    "question": ask,
    "call": lambda ctx: ctx.call("manager/main", Say("Ship it?"), timeout=None),
    "sleep": lambda ctx: ctx.sleep("1h"),
}


@contextlib.asynccontextmanager
async def open_shop(folder, restart_kind):
    PAID.clear()
    RESULTS.clear()
    agents = [Clerk("main"), BlockingClerk("main")], Manager("main")
    async with Cluster(*agents, local=str(folder), durability="turn" if restart_kind == "log" else "epoch") as cluster:
        yield Shop(cluster, await cluster.epoch(), restart_kind)


@pytest.fixture(params=["log", "epoch", "ledger-only"])
async def shop(request, tmp_path):
    async with open_shop(tmp_path, request.param) as opened:
        yield opened


@pytest.fixture(params=[True, False], ids=["new-version", "same-version"])
def _any_version(request, monkeypatch):
    """The code version misses some edits, such as those in an object that the agent is given."""
    monkeypatch.setattr(Clerk, "is_versioned", request.param)


async def old_checkout(ctx):
    await ctx.step(pay, "goods")
    await ask(ctx)


async def new_checkout(ctx):
    if is_new := ctx.patched("insurance"):
        await ctx.step(pay, "insurance")
    await old_checkout(ctx)
    return is_new


@pytest.mark.usefixtures("_any_version")
async def test_an_open_turn_keeps_the_old_branch_and_the_next_message_takes_the_new_one(shop):
    await shop.order(old_checkout)
    await shop.deploy(new_checkout)
    await shop.deploy(new_checkout)
    await shop.approve()
    await shop.order(new_checkout)
    await shop.approve()
    assert RESULTS == [False, True]
    assert PAID == ["goods", "insurance", "goods"]


async def test_the_new_branch_survives_restarts_and_later_releases(shop):
    async def later_checkout(ctx):
        return await new_checkout(ctx)

    await shop.order(new_checkout)
    for body in (new_checkout, later_checkout, new_checkout):
        await shop.deploy(body)
    assert await shop.finish() is True
    assert PAID == ["insurance", "goods"]


@pytest.mark.parametrize("first", [old_checkout, new_checkout])
async def test_patched_result_moves_with_its_agent(tmp_path, first):
    async with open_shop(tmp_path, "move") as shop:
        await shop.order(first)
        await shop.deploy(new_checkout)
        assert await shop.finish() is (first is new_checkout)


@pytest.mark.usefixtures("_any_version")
@pytest.mark.parametrize("wait", WAITS)
async def test_patched_is_false_only_before_the_wait_of_an_old_turn(shop, wait):
    async def old(ctx):
        await ctx.step(pay, "goods")
        await WAITS[wait](ctx)

    async def new(ctx):
        await ctx.step(pay, "goods")
        before = ctx.patched("before")
        await WAITS[wait](ctx)
        return before, ctx.patched("after"), ctx.patched("before")

    await shop.order(old)
    await shop.deploy(new)
    assert await shop.finish() == (False, True, False)


@pytest.mark.parametrize("wait", WAITS)
async def test_removed_harmless_step_does_not_make_a_later_patched_false(shop, wait):
    async def old(ctx):
        await ctx.step(look_up, repeatable=True)
        await WAITS[wait](ctx)

    async def new(ctx):
        await WAITS[wait](ctx)
        return ctx.patched("after")

    await shop.order(old)
    await shop.deploy(new)
    assert await shop.finish() is True


PLACES = {
    "task": lambda ctx, body: asyncio.create_task(body(ctx)),
    "nested-step": lambda ctx, body: ctx.step(lambda: body(ctx), repeatable=True),
}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("first", [old_checkout, new_checkout])
async def test_tasks_and_nested_steps_share_the_answer_of_their_handler(shop, place, first):
    async def old(ctx):
        await PLACES[place](ctx, first)

    async def new(ctx):
        return await PLACES[place](ctx, new_checkout), await asyncio.to_thread(ctx.patched, "insurance")

    await shop.order(old)
    await shop.deploy(new)
    assert await shop.finish() == (first is new_checkout,) * 2
    assert PAID.count("goods") == 1


async def test_a_blocking_handler_gets_the_same_answers(shop):
    def new(ctx):
        before = ctx.patched("before")
        ask(ctx)
        return before, ctx.patched("after")

    await shop.order(ask, "blocking/main")
    await shop.deploy(new)
    assert await shop.finish() == (False, True)


async def test_a_faster_task_of_the_same_code_is_not_older_code(shop):
    downloaded = asyncio.Event()

    async def new(ctx):
        async def download():
            await downloaded.wait()
            return ctx.patched("insurance")

        return (await asyncio.gather(download(), old_checkout(ctx)))[0]

    await shop.order(new)
    downloaded = asyncio.Event()
    downloaded.set()
    await shop.deploy(new)
    assert await shop.finish() is True


async def test_the_error_path_of_a_failed_attempt_is_not_older_code(shop):
    async def new(ctx):
        if ctx.attempt == 1:
            await ctx.step(look_up, repeatable=True)
            await ctx.sleep(1)
            raise ConnectionError
        return ctx.patched("insurance")

    await shop.order(new)
    assert await shop.finish() is True


@pytest.mark.usefixtures("_any_version")
@pytest.mark.parametrize("first", [old_checkout, new_checkout])
async def test_a_retry_takes_the_branch_of_the_failed_attempt(shop, first):
    async def failing(ctx):
        await first(ctx)
        raise ConnectionError

    await shop.order(failing)
    await shop.approve()
    await shop.deploy(new_checkout)
    assert await shop.finish() is (first is new_checkout)
    assert PAID.count("goods") == 1


async def test_the_new_branch_survives_a_reverted_deploy(shop):
    await shop.order(new_checkout)
    await shop.deploy(old_checkout)
    await shop.deploy(new_checkout)
    assert await shop.finish() is True
    assert PAID == ["insurance", "goods"]


async def old_offer(ctx, cents=50):
    if await ask(ctx, f"Pay {cents}?"):
        await ctx.step(pay, str(cents))
    await ask(ctx)
    return cents


async def new_offer(ctx):
    if ctx.patched("insurance"):
        await ctx.step(pay, "insurance")
        return await old_offer(ctx, 60)
    return await old_offer(ctx)


def asked(shop):
    return [question.question for question in shop.cluster.questions()]


def parked(shop):
    return [turn for host in shop.cluster.participants.values() for turn in host.parked]


@pytest.mark.parametrize("meanwhile", [new_offer, old_offer])
@pytest.mark.usefixtures("_no_scripts")
async def test_patched_code_asks_again_if_reverted_code_has_got_the_answer(shop, meanwhile):
    await shop.order(new_offer)
    await shop.deploy(old_offer)
    assert asked(shop) == ["Pay 50?"]
    await shop.approve()
    assert parked(shop)
    await shop.deploy(new_offer)
    await shop.deploy(meanwhile)
    await shop.deploy(new_offer)
    assert asked(shop) == ["Pay 60?"]
    assert PAID == ["insurance"]
    await shop.approve()
    await shop.deploy(new_offer)
    assert asked(shop) == ["Ship it?"]
    assert await shop.finish() == 60
    assert PAID == ["insurance", "60"]


@pytest.mark.usefixtures("_no_scripts")
async def test_a_restore_keeps_the_second_answer(tmp_path):
    async with open_shop(tmp_path, "epoch") as shop:
        await shop.order(new_offer)
        await shop.deploy(old_offer)
        await shop.approve()
        with_first_answer = await shop.cluster.epoch()
        await shop.deploy(new_offer)
        await shop.approve()
        await shop.cluster.restore(with_first_answer)
        await shop.cluster.idle()
        assert asked(shop) == ["Ship it?"]
        assert await shop.finish() == 60
    assert PAID == ["insurance", "60"]


@pytest.mark.usefixtures("_no_scripts")
async def test_nobody_is_asked_again_if_reverted_code_has_acted_on_the_answer(shop):
    await shop.order(new_offer)
    await shop.deploy(old_offer)
    await shop.approve()
    await shop.cluster.participant_of("clerk/main").settle(parked(shop)[0].token, DidNotHappen())
    await until(lambda: "50" in PAID)
    await shop.deploy(new_offer)
    assert "Pay 50?" in parked(shop)[0].reason
    assert "Pay 60?" not in asked(shop)
    assert PAID == ["insurance", "50"]


@pytest.mark.usefixtures("_no_scripts")
async def test_an_unpatched_edit_of_an_answered_question_still_stops_a_patched_turn(shop):
    def offer(cents):
        async def body(ctx):
            if ctx.patched("insurance"):
                await ask(ctx, f"Pay {cents}?")
                await ctx.sleep("1h")

        body.__name__ = f"offer of {cents}"
        return body

    await shop.order(offer(60))
    await shop.approve()
    await shop.deploy(offer(70))
    assert "Pay 60?" in parked(shop)[0].reason


@pytest.mark.usefixtures("_no_scripts")
async def test_the_old_branch_counts_if_a_reverted_deploy_took_it_before_the_new_one_began(shop):
    is_suspended = True

    async def new(ctx):
        if ctx.patched("insurance") and is_suspended:
            await ctx.sleep("1h")
        return await new_checkout(ctx)

    await shop.order(new)
    await shop.deploy(old_checkout)
    is_suspended = False
    await shop.deploy(new)
    assert await shop.finish() is False
    assert PAID == ["goods"]


@pytest.mark.usefixtures("_any_version")
@pytest.mark.parametrize("first", [old_checkout, new_checkout])
async def test_patched_result_survives_commits(shop, first):
    async def new(ctx):
        is_new = ctx.patched("insurance")
        if not ctx.committed:
            await new_checkout(ctx)
            await ctx.commit()
            await ctx.commit()
        await ask(ctx, "Has it arrived?")
        return is_new, ctx.patched("insurance")

    await shop.order(first)
    await shop.deploy(new)
    await shop.approve()
    await shop.deploy(new)
    assert await shop.finish() == (first is new_checkout,) * 2
    assert PAID.count("goods") == 1


@pytest.mark.parametrize("is_edited", [True, False])
async def test_a_commit_with_nothing_after_it_counts_only_if_other_code_made_it(tmp_path, is_edited):
    has_committed = asyncio.Event()

    async def old(ctx):
        if not ctx.committed:
            await ctx.commit()
            has_committed.set()
            await asyncio.Event().wait()
        return ctx.patched("insurance")

    async def new(ctx):
        return await old(ctx)

    async with open_shop(tmp_path, "epoch") as shop:
        Clerk.body = old
        await shop.cluster.send("clerk/main", Say("order"))
        await has_committed.wait()
        await shop.deploy(new if is_edited else old)
        assert await shop.finish() is not is_edited


async def test_patched_is_false_just_before_a_commit_by_older_code(shop):
    async def old(ctx):
        if not ctx.committed:
            await ctx.commit()
        await old_checkout(ctx)

    async def new(ctx):
        is_new = ctx.patched("insurance")
        await old(ctx)
        return is_new

    await shop.order(old)
    await shop.deploy(new)
    assert await shop.finish() is False


async def test_misuse_is_refused_with_the_remedy(shop):
    async def new(ctx):
        async def charge() -> None:
            with pytest.raises(LocalProtocolError, match="call it in the handler"):
                ctx.patched("insurance")

        await ctx.step(charge)
        with pytest.raises(TypeError, match="the name of an edit"):
            ctx.patched(2)
        with pytest.raises(ValueError, match="1 to 200 characters"):
            ctx.patched("")
        return "refused"

    await shop.order(new)
    assert await shop.finish() == "refused"
