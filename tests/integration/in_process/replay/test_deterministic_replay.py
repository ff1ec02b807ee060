"""P11, point by point: a turn that runs again sees the same, or stops and says so."""

import asyncio
import contextlib
import contextvars
import functools
import itertools
import logging
import time
from dataclasses import dataclass
from datetime import timedelta

import anyio
import pytest

from cleancut import (
    Agent,
    Backoff,
    BlockingContext,
    Context,
    DidNotHappen,
    LocalProtocolError,
    NotDone,
    Participant,
    Refused,
    Retry,
    State,
    StepFailed,
    TakeRecorded,
    handler,
    value,
)
from cleancut.testing import Cluster
from participant.agents.steps.matching import Matcher
from tests.support.old_turns import without_scripts
from tests.support.programs import generated_handlers
from tests.support.waiting import until


@pytest.fixture
def _no_scripts():
    """A script would hold the edit. The other rules remain for adopted turns, accepted code and nested steps."""
    with without_scripts():
        yield


@dataclass
class Go:
    text: str = ""


class World:
    """What is outside, and the code that is deployed."""

    done: list[str]
    seen: list[object]
    body = None


@pytest.fixture(autouse=True)
def _fresh_world():
    World.done = []
    World.seen = []


class Clerk(Agent, kind="clerk"):
    failure = Retry(attempts=4, backoff=Backoff(first=0, maximum=0))
    results = value(list[str], default=[])

    @handler
    async def on_go(self, ctx: Context, go: Go) -> None:
        self.results.append(str(await World.body(self, ctx, go)))


class Other(Agent, kind="other"):
    pass


async def pay(what: str) -> str:
    World.done.append(what)
    return f"receipt for {what}"


async def pay_by_card(what: str) -> str:
    return await pay(f"{what} by card")


async def never(what: str) -> None:
    World.done.append(what)
    await asyncio.Event().wait()


HOW = ["from before the turn", "from a cut in the turn", "from the log", "moved"]


@contextlib.asynccontextmanager
async def waiting_turn(tmp_path, body, how):
    """A cluster whose turn waits for a person, and a function that has that turn run again."""
    World.body = body
    durability = "turn" if how == "from the log" else "epoch"
    async with Cluster(Clerk("main"), Other("main"), local=str(tmp_path), durability=durability) as cluster:
        before = await cluster.epoch()
        await cluster.send("clerk/main", Go(), token="go")
        await until(cluster.questions)
        await cluster.idle()

        async def again():
            epoch = before if how == "from before the turn" else None
            if how in {"from a cut in the turn", "moved"}:
                epoch = await cluster.epoch()
            if how == "moved":
                await cluster.restore(epoch, placement={"p1": ["other/main"], "p2": ["clerk/main"]})
            else:
                await cluster.crash("p1")
                await (cluster.resume() if epoch is None else cluster.restore(epoch))
            await cluster.idle()

        yield cluster, again


async def answer_all(cluster, answer=True):
    await until(cluster.questions)
    for question in cluster.questions():
        await cluster.answer(question.token, answer)
    await cluster.idle()


def parked(cluster):
    return cluster.participant_of("clerk/main").parked


# --- 1 to 3: the same ends, for the same calls, in the same order -----------------------------------------------------


async def test_first_of_two_simultaneous_timeouts_wins_despite_slow_cancellation(tmp_path):
    """A step takes more rounds of the loop to be cancelled once it has begun, and that differs from run to run."""
    rounds = iter((0, 20))

    async def gives_up(soon):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.01):
                try:
                    soon.set()
                    await asyncio.Event().wait()
                finally:
                    for _ in range(next(rounds)):
                        await asyncio.sleep(0)
        return "gave up"

    async def body(agent, ctx, go):
        await ctx.step(pay, "first")
        soon = asyncio.Event()
        inner = asyncio.create_task(gives_up(soon))
        await soon.wait()
        asyncio.get_running_loop().call_soon(time.sleep, 0.05)  # so that both limits are over in the same round
        await asyncio.wait([inner], timeout=0.02)
        World.seen.append(inner.done())
        await inner
        return await ctx.ask("?", answer=bool)

    async with waiting_turn(tmp_path, body, "from the log") as (cluster, again):
        await again()
        await answer_all(cluster)
    assert World.seen == [True, True]


@pytest.mark.parametrize("how", HOW)
@pytest.mark.parametrize("seed", [3, 7, 11])
async def test_a_generated_handler_replays_deterministically(tmp_path, monkeypatch, how, seed):
    monkeypatch.setattr(
        generated_handlers, "LEAVES", ("step", "closure", "default", "fails", "method", "time", "pause")
    )

    async def body(_agent, ctx, _go):
        way = generated_handlers.Way(ctx)
        await ctx.step(pay, "first")
        await way.walk(generated_handlers.draw(generated_handlers.random.Random(seed), 3), "tree")
        World.seen.append(way.seen)
        return await ctx.ask("Go on?")

    # In seed 3, a race cancels tasks that may or may not have reached a step. A script holds a replay that differs.
    with without_scripts() if seed == 3 else contextlib.nullcontext():
        async with waiting_turn(tmp_path, body, how) as (cluster, again):
            await again()
            await answer_all(cluster)
            assert cluster["clerk/main"].results == ["True"]
    assert World.seen[1] == World.seen[0]


class Declined(NotDone):
    def __init__(self, *, code: int) -> None:
        super().__init__(f"declined with {code}")
        self.code = code


@pytest.mark.parametrize("how", HOW)
async def test_caught_error_is_replayed_without_repeating_its_step(tmp_path, how):
    async def first_provider():
        World.done.append("tried")
        raise Declined(code=51)

    async def body(_agent, ctx, _go):
        try:
            await ctx.step(first_provider, key="o1")
        except Declined as error:
            World.seen.append((error.code, str(error)))
            await ctx.step(pay, "o1")
        return await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, body, how) as (cluster, again):
        await again()
        await answer_all(cluster)
    assert World.done == ["tried", "o1"]
    assert World.seen == [(51, "declined with 51")] * 2


@pytest.mark.parametrize("how", HOW[:3])
async def test_abandoned_step_is_abandoned_again_in_replay_without_an_operator(tmp_path, how):
    async def body(_agent, ctx, _go):
        try:
            return await asyncio.wait_for(ctx.step(never, "slow", timeout=0.4), 0.2)
        except TimeoutError:
            return await ctx.step(pay, "fallback"), await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, body, how) as (cluster, again):
        await again()
        await answer_all(cluster)
        assert not parked(cluster)
        assert cluster["clerk/main"].results == ["('receipt for fallback', True)"]
    assert World.done == ["slow", "fallback"]


@pytest.mark.parametrize("stalls", [(1.1, 0), (0, 1.1)])
async def test_an_already_expired_timeout_replays_like_any_other(tmp_path, stalls):
    """The process stands still between two lines, as in a garbage collection. asyncio then sets no timer."""
    pauses = iter(stalls)

    async def soon():
        await asyncio.sleep(0 if World.seen or not stalls[0] else 30)
        return "done"

    async def body(_agent, ctx, _go):
        await ctx.step(pay, "first")
        limit = asyncio.timeout(1)
        time.sleep(next(pauses))  # noqa: ASYNC251
        try:
            async with limit:
                await asyncio.sleep(0)
                World.seen.append(await ctx.step(soon, repeatable=True))
        except TimeoutError:
            World.seen.append("gave up")
        return await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, body, "from the log") as (_, again):
        await again()
        await until(lambda: len(World.seen) == 2)
    assert World.seen == ["gave up" if stalls[0] else "done"] * 2


async def test_replay_keeps_step_completion_order_when_lane_delays_change(tmp_path):
    async def lane(ctx, name, seconds):
        await asyncio.sleep(seconds)  # for 0, asyncio sets no timer
        World.seen.append(await ctx.step(pay, name))

    async def body(_agent, ctx, _go):
        await ctx.step(pay, "first")
        await asyncio.gather(lane(ctx, "a", 0.5 if World.seen else 0), lane(ctx, "b", 0 if World.seen else 0.5))
        return await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, body, "from the log") as (_, again):
        await again()
        await until(lambda: len(World.seen) == 4)
    assert World.seen[2:] == World.seen[:2]


async def test_a_timeout_is_deferred_until_replay_reaches_the_recorded_steps(tmp_path):
    """The first run goes straight, so it has written no replay history. The second one is slower between two steps."""

    async def body(_agent, ctx, _go):
        await ctx.step(pay, "first")
        try:
            async with asyncio.timeout(1):
                await asyncio.sleep(1.2 if World.seen else 0)
                World.seen.append(await ctx.step(pay, "in time"))
        except TimeoutError:
            World.seen.append("gave up")
        return await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, body, "from the log") as (_, again):
        await again()
        await until(lambda: len(World.seen) == 2)
    assert World.seen == ["receipt for in time"] * 2


async def test_a_step_reached_earlier_in_replay_takes_no_other_steps_position(tmp_path):
    """The second run leaves out two pauses: one that had ended, and one that the limit had cut short."""

    async def other(ctx):
        await asyncio.sleep(0 if World.seen else 0.01)
        return await ctx.step(pay, "other")

    async def body(_agent, ctx, _go):
        await ctx.step(pay, "first")
        beside = asyncio.create_task(other(ctx))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.3):
                await asyncio.sleep(0 if World.seen else 30)
                await ctx.step(pay, "too late")
        World.seen.append([await ctx.step(pay, "fallback"), await beside])
        return await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, body, "from the log") as (cluster, again):
        await again()
        await until(lambda: len(World.seen) == 2 or parked(cluster))
    assert World.seen == [["receipt for fallback", "receipt for other"]] * 2
    assert World.done == ["first", "other", "fallback"]


@pytest.mark.parametrize(
    "pauses",
    [
        [(30, 0), (0, 0), (0.01, 0)],
        [(30, 0.01), (0, 0.01), (0.01, 0)],
        [(0.01, 30), (0.01, 0), (0, 0.01)],
        [(0, 30), (0, 0), (0.01, 0)],
        [(30, 0), (0.01, 0), (0, 0)],
    ],
    ids=str,
)
@pytest.mark.parametrize("how", ["from the log", "moved"])
async def test_only_one_of_two_equal_payments_beats_a_timeout_whichever_task_asks_first(tmp_path, how, pauses):
    """`pauses` has the sleeps of both tasks in each run. In the first only one pays, and later both reach the step."""
    runs = iter(pauses)

    async def twin(ctx, seconds):
        await asyncio.sleep(seconds)
        World.seen.append(await ctx.step(pay, "twin"))

    async def body(_agent, ctx, _go):
        await ctx.step(pay, "first")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.3):
                await asyncio.gather(*(twin(ctx, seconds) for seconds in next(runs)))
        World.seen.append(await ctx.step(pay, "fallback"))
        return await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, body, how) as (cluster, again):
        for count in (2, 3):
            await again()
            await until(lambda count=count: World.seen.count("receipt for fallback") == count)
        await answer_all(cluster)
        assert cluster["clerk/main"].results == ["True"]
    assert World.done == ["first", "twin", "fallback"]
    assert World.seen == ["receipt for twin", "receipt for fallback"] * 3


@pytest.mark.parametrize("how", HOW)
@pytest.mark.parametrize("why", ["a longer limit", "a pause before the fallback", "a reworded rival"])
async def test_a_step_reached_earlier_and_abandoned_does_not_take_the_fallbacks_record(tmp_path, how, why):
    """Each reason lets the step look for a place while the only record of its name in its lane is the fallback's."""

    async def think(prompt):
        return prompt

    async def rival(ctx, limit):
        await ctx.step(think, f"prompt {bool(World.seen)}", repeatable=True)
        limit.cancel()

    async def too_late(ctx):
        await asyncio.sleep(0 if World.seen else 30)
        await ctx.step(pay, "too late")

    async def body(_agent, ctx, _go):
        await ctx.step(pay, "first")
        if why == "a reworded rival":
            with anyio.CancelScope() as scope:
                beside = asyncio.create_task(rival(ctx, scope))
                await too_late(ctx)
            await beside
        else:
            with anyio.move_on_after(0.2 if World.seen and why == "a longer limit" else 0.1):
                await too_late(ctx)
        await asyncio.sleep(0.05 if World.seen and why == "a pause before the fallback" else 0)
        World.seen.append(await ctx.step(pay, "fallback"))
        return await ctx.ask("Ship?")

    # A script holds the turn if another task, and no timeout, had prevented the step.
    with without_scripts() if why == "a reworded rival" else contextlib.nullcontext():
        async with waiting_turn(tmp_path, body, how) as (cluster, again):
            for runs in (2, 3):
                await again()
                await until(lambda runs=runs: len(World.seen) == runs or parked(cluster))
    assert World.done == ["first", "fallback"]
    assert World.seen == ["receipt for fallback"] * 3


@pytest.mark.parametrize("why", ["a longer limit", "a reworded rival"])
async def test_step_reached_earlier_in_replay_waits_for_the_event_that_cancelled_it(tmp_path, monkeypatch, why):
    """The first run is cancelled while it sleeps before `pay_by_card`.

    The replay does not sleep, so it reaches that step before the cancellation. The step must neither run nor be matched
    to a record.
    """
    placed = []
    at_last = Matcher.match_by_position

    def note(self, call, **options):
        placed.append((call.name, len(World.seen)))
        return at_last(self, call, **options)

    async def rival(ctx, scope):
        await ctx.step(str, len(World.seen), name="think", repeatable=True, diverged="replay")
        scope.cancel()

    async def body(_agent, ctx, _go):
        await ctx.step(pay, "first")
        async with asyncio.TaskGroup() as group:
            with anyio.move_on_after(0.1 * (1 + len(World.seen)) if why == "a longer limit" else None) as scope:
                if why == "a reworded rival":
                    group.create_task(rival(ctx, scope))
                await asyncio.sleep(0 if World.seen else 30)
                await ctx.step(pay_by_card, "too late")
        World.seen.append("gave up")
        return await ctx.ask("Ship?")

    monkeypatch.setattr(Matcher, "match_by_position", note)
    with without_scripts() if why == "a reworded rival" else contextlib.nullcontext():
        async with waiting_turn(tmp_path, body, "from the log") as (_, again):
            await again()
            await until(lambda: len(World.seen) == 2)
    assert World.done == ["first"]
    assert ("pay_by_card", 1) not in placed


@pytest.mark.parametrize("how", ["from a cut in the turn", "from the log", "moved"])
async def test_record_released_after_a_commit_reaches_a_thread_after_another_crash(tmp_path, how):
    """After a deploy, a new step that is cancelled competes for the record of the fallback payment, which has moved to
    a thread. After two restarts the thread must get the recorded receipt, and not pay again.
    """
    fallback = functools.partial(pay, "fallback")

    async def before(_agent, ctx, _go):
        await ctx.commit()
        await ctx.step(str, "prompt", name="think", repeatable=True)
        await ctx.step(fallback)
        return await ctx.ask("Ship?")

    async def deployed(_agent, ctx, _go):
        assert ctx.committed
        hedge = asyncio.ensure_future(ctx.step(functools.partial(pay, "hedge")))
        await ctx.step(str, "new prompt", name="think", repeatable=True)
        hedge.cancel()
        await ctx.ask("Ship?")
        World.seen.append(await asyncio.to_thread(ctx.blocking.step, fallback))

    async with waiting_turn(tmp_path, before, how) as (cluster, again):
        World.body = deployed
        await again()
        await again()
        await answer_all(cluster)
        await until(lambda: World.seen or parked(cluster))
    assert World.done == ["fallback"]
    assert World.seen == ["receipt for fallback"]


@pytest.mark.parametrize("fallback", ["at once", "in a task", "never"])
@pytest.mark.usefixtures("_no_scripts")
async def test_a_new_step_that_is_cancelled_and_not_awaited_leaves_the_next_one_its_record(tmp_path, caplog, fallback):
    """A deploy starts a hedge where the fallback payment was recorded, and cancels it.

    The fallback must still get that record. If the new code never asks for it, the log must say so.
    """

    async def before(_agent, ctx, _go):
        await ctx.step(str, "prompt", name="think", repeatable=True)
        await ctx.step(pay, "fallback")
        return await ctx.ask("Ship?")

    async def pays(ctx):
        World.seen.append(await ctx.step(pay, "fallback"))

    async def deployed(_agent, ctx, _go):
        hedge = asyncio.ensure_future(ctx.step(pay, "hedge"))
        await ctx.step(str, "new prompt", name="think", repeatable=True)
        hedge.cancel()
        if fallback != "never":
            await (pays(ctx) if fallback == "at once" else asyncio.create_task(pays(ctx)))
        return await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, before, "from a cut in the turn") as (cluster, again):
        World.body = deployed
        await again()
        await answer_all(cluster)
    assert World.done == ["fallback"]
    assert World.seen == ["receipt for fallback"] * (fallback != "never")
    assert ("that the last run did not reach, such as pay" in caplog.text) == (fallback == "never")


@pytest.mark.parametrize("pauses", [(0, 0.3), (0.01, 0)], ids=["a new pause", "a pause left out"])
async def test_sleep_that_lost_a_race_loses_again_despite_other_lanes_timing(tmp_path, pauses):
    """A step beats a long sleep in the first run.

    In the replay the sleep is short, and the task that the step depends on takes another time. The recorded winner must
    still win.
    """

    async def limited(ctx, paid):
        await asyncio.sleep(pauses[len(World.seen)])
        await ctx.step(pay, "other")
        paid.set()

    async def body(_agent, ctx, _go):
        await ctx.step(pay, "first")
        paid = asyncio.Event()

        async def slow():
            await paid.wait()

        beside = asyncio.create_task(limited(ctx, paid))
        step = asyncio.ensure_future(ctx.step(slow))
        patience = asyncio.create_task(asyncio.sleep(0.1 if World.seen else 30))
        done, _ = await asyncio.wait([step, patience], return_when=asyncio.FIRST_COMPLETED)
        patience.cancel()
        await beside
        World.seen.append(done == {step})
        return await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, body, "from the log") as (_, again):
        await again()
        await until(lambda: len(World.seen) == 2)
    assert World.seen == [True, True]


async def test_timeout_deferred_for_a_removed_step_eventually_fires(tmp_path, monkeypatch):
    monkeypatch.setattr("participant.agents.replay.stuck.REPLAY_TIMEOUT_SECONDS", 0.2)

    async def before(_agent, ctx, _go):
        await ctx.step(pay, "first")
        await ctx.step(pay, "second")
        return await ctx.ask("Ship?")

    async def deployed(_agent, ctx, _go):
        await ctx.step(pay, "first")
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await asyncio.sleep(600)
        World.seen.append("gave up")

    async with waiting_turn(tmp_path, before, "from the log") as (_, again):
        World.body = deployed
        await again()
        await until(lambda: World.seen)
    assert World.done == ["first", "second"]


async def test_process_pause_does_not_change_replay_order(tmp_path, monkeypatch):
    """During the replay the event loop is blocked for longer than the replay waits for a recorded event.

    That time must not count as waiting, or the loser would overtake the winner.
    """
    monkeypatch.setattr("participant.agents.replay.stuck.REPLAY_TIMEOUT_SECONDS", 1.0)

    async def body(_agent, ctx, _go):
        ended = []
        paid = asyncio.Event()

        async def late():
            await paid.wait()

        async def winner():
            if World.seen:
                asyncio.get_running_loop().call_later(0.1, time.sleep, 1.1, context=contextvars.Context())
                await asyncio.sleep(0.2)
            ended.append(await ctx.step(pay, "winner"))
            paid.set()

        async def loser():
            ended.append(await ctx.step(late))

        await ctx.step(pay, "first")
        await asyncio.gather(winner(), loser())
        World.seen.append(ended)
        return await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, body, "from the log") as (_, again):
        await again()
        await until(lambda: len(World.seen) == 2)
    assert World.seen == [["receipt for winner", None]] * 2


async def test_anyio_timeout_fires_again_in_replay(tmp_path):
    async def body(_agent, ctx, _go):
        with pytest.raises(TimeoutError), anyio.fail_after(0.2):
            await ctx.step(never, "slow", timeout=0.4)
        return await ctx.step(pay, "fallback"), await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, body, HOW[0]) as (cluster, again):
        await again()
        await answer_all(cluster)
        assert cluster["clerk/main"].results == ["('receipt for fallback', True)"]


async def test_a_delay_between_two_steps_does_not_change_the_replay_order(tmp_path):
    """`quick` finishes before `slow` in the first run.

    The replay reaches `quick` late, when the result of `slow` is already known. `as_completed` must still yield them in
    the recorded order.
    """
    gate = asyncio.Event()
    waits = asyncio.Event()

    async def slowly(what):
        await until(lambda: "quick" in World.done)
        await asyncio.sleep(0.05)
        return what

    async def body(_agent, ctx, _go):
        await ctx.step(pay, "first")
        waits.set()
        await gate.wait()

        async def later():
            await asyncio.sleep(0.05 if World.seen else 0)
            return await ctx.step(pay, "quick")

        World.seen.append([await future for future in asyncio.as_completed([ctx.step(slowly, "slow"), later()])])
        return await ctx.ask("Ship?")

    gate.set()
    async with waiting_turn(tmp_path, body, HOW[1]) as (_, again):
        gate.clear()
        waits.clear()
        running = asyncio.create_task(again())
        await waits.wait()
        for _ in range(50):
            await asyncio.sleep(0)
        gate.set()
        await running
    assert World.seen == [["receipt for quick", "slow"]] * 2


async def test_a_finished_sleep_is_not_repeated(tmp_path):
    pauses = [0.01, 3600]

    async def body(_agent, ctx, _go):
        await ctx.step(pay, "a")
        await asyncio.sleep(pauses.pop(0))
        await ctx.step(pay, "b")
        return await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, body, HOW[1]) as (cluster, again):
        await again()
        await answer_all(cluster)
        assert cluster["clerk/main"].results == ["True"]


@pytest.mark.parametrize("how", HOW)
async def test_named_lanes_keep_their_results_when_their_tasks_begin_in_another_order(tmp_path, how):
    order = ["left", "right"]

    async def roll():
        World.done.append("roll")
        return len(World.done)

    async def body(_agent, ctx, _go):
        async def tool(name):
            with ctx.lane(name):
                return name, await ctx.step(roll), ctx.random.random()

        World.seen.append(sorted(await asyncio.gather(*map(tool, order))))
        return await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, body, how) as (_, again):
        order.reverse()
        await again()
    assert World.seen[1] == World.seen[0]
    assert World.done == ["roll", "roll"]


@pytest.mark.usefixtures("_no_scripts")
async def test_a_sequential_handler_matches_steps_in_any_order_and_writes_no_page(tmp_path):
    order = ["a", "b", "c"]

    async def body(_agent, ctx, _go):
        World.seen.append({payee: await ctx.step(pay, payee) for payee in order})
        return await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, body, HOW[0]) as (cluster, again):
        assert len(cluster.effects.ledger.entries) == 4
        order.reverse()
        await again()
        assert not parked(cluster)
    assert World.seen[1] == World.seen[0]
    assert World.done == ["a", "b", "c"]


@pytest.mark.parametrize("ends", ["itself", "as a cause", "while it is handled", "in another error", "as a time limit"])
async def test_the_step_that_failed_an_attempt_is_retried(tmp_path, ends):
    """A step fails once, and its error ends the attempt: directly, inside another error, or as a timeout.

    The retry must call the step again, since replaying the recorded failure would fail for ever.
    """

    async def flaky():
        World.done.append("tried")
        if len(World.done) > 1:
            return "at last"
        if ends == "as a time limit":
            await asyncio.Event().wait()
        raise NotDone("down")

    async def body(_agent, ctx, _go):
        try:
            async with asyncio.timeout(0.1 if ends == "as a time limit" and ctx.attempt == 1 else 30):
                return await ctx.step(flaky, idempotent=True)
        except NotDone as error:
            if ends == "itself":
                raise
            if ends != "in another error":
                await ctx.step(len, "a report")
                if ends == "as a cause":
                    raise RuntimeError from error
                raise RuntimeError  # noqa: B904 - as people write it
        raise RuntimeError("it has not worked")

    World.body = body
    async with Cluster(Clerk("main"), local=str(tmp_path)) as cluster:
        await cluster.send("clerk/main", Go())
        await cluster.advance(1)
        assert cluster["clerk/main"].results == ["at last"]


async def test_the_retry_asks_the_first_service_again_if_the_fallback_has_done_nothing(tmp_path):
    async def provider(name):
        World.done.append(name)
        if len(World.done) < 3:
            raise NotDone(name)
        return name

    async def body(_agent, ctx, _go):
        try:
            return await ctx.step(provider, "first")
        except NotDone:
            return await ctx.step(provider, "second")

    World.body = body
    async with Cluster(Clerk("main"), local=str(tmp_path)) as cluster:
        await cluster.send("clerk/main", Go())
        await cluster.advance(1)
    assert World.done == ["first", "second", "first"]


async def test_failed_run_keeps_the_errors_that_later_steps_depend_on(tmp_path):
    runs = []

    async def down():
        World.done.append("tried")
        raise NotDone

    async def body(_agent, ctx, _go):
        runs.append(ctx.attempt)
        with contextlib.suppress(NotDone):
            return await ctx.step(down)
        if len(runs) == 2:
            raise RuntimeError("a passing trouble")
        return await ctx.step(pay, "fallback"), await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, body, HOW[1]) as (cluster, again):
        await again()
        await answer_all(cluster)
    assert runs == [1, 1, 2]
    assert World.done == ["tried", "fallback"]


async def test_the_loser_of_a_race_need_not_be_awaited(tmp_path):
    async def body(_agent, ctx, _go):
        tasks = [
            asyncio.ensure_future(step) for step in (ctx.step(never, "slow", repeatable=True), ctx.step(pay, "fast"))
        ]
        done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        pending.pop().cancel()
        return done.pop().result()

    World.body = body
    async with Cluster(Clerk("main"), local=str(tmp_path)) as cluster:
        await cluster.send("clerk/main", Go())
        await cluster.idle()
        assert cluster["clerk/main"].results == ["receipt for fast"]
        assert cluster.statistics()["turns_failed"] == 0


class Charges:
    async def create(self, order):
        return await pay(f"charge {order}")


class Refunds:
    async def create(self, order):
        return await pay(f"refund {order}")


async def test_methods_of_two_classes_with_one_name_and_key_are_each_done_once(tmp_path):
    async def body(_agent, ctx, go):
        return await ctx.step({"buy": Charges, "back": Refunds}[go.text]().create, "o1", key="o1")

    World.body = body
    async with Cluster(Clerk("main"), local=str(tmp_path)) as cluster:
        for text in ("buy", "back", "back", "buy"):
            await cluster.send("clerk/main", Go(text))
        await cluster.idle()
        kinds = [result.split()[2] for result in cluster["clerk/main"].results]
    assert kinds == ["charge", "refund", "refund", "charge"]
    assert World.done == ["charge o1", "refund o1"]


async def two_lambdas(_agent, ctx, _go):
    await ctx.step(lambda: pay("o1"), key="o1")
    return await ctx.step(lambda: pay_by_card("o1"), key="o1")


async def test_two_lambdas_with_one_key_do_not_share_a_result_silently(tmp_path):
    World.body = two_lambdas
    async with Cluster(Clerk("main"), local=str(tmp_path)) as cluster:
        await cluster.send("clerk/main", Go())
        await cluster.idle()
        assert "name=... tells them apart" in parked(cluster)[0].reason


# --- 4: nothing new while something old is left over ------------------------------------------------------------------


@pytest.mark.parametrize("how", HOW)
@pytest.mark.parametrize(
    ("decision", "done", "receipt"),
    [(TakeRecorded(), ["o1"], "receipt for o1"), (DidNotHappen(), ["o1", "o1 by card"], "receipt for o1 by card")],
)
@pytest.mark.usefixtures("_no_scripts")
async def test_an_unmatched_step_blocks_a_new_one_until_an_operator_decides(tmp_path, how, decision, done, receipt):
    """The turn has paid with `pay`, and its replay calls `pay_by_card` there.

    That could be the same payment, so the turn is parked before it pays. The operator's decision says how it continues.
    """
    function = [pay]

    async def body(_agent, ctx, _go):
        paid = await ctx.step(function[0], "o1")
        await ctx.ask("Ship?")
        await ctx.step(len, "a later step")
        return paid

    async with waiting_turn(tmp_path, body, how) as (cluster, again):
        function[0] = pay_by_card
        await again()
        (turn,) = parked(cluster)
        assert turn.cause == "diverged"
        assert turn.step == "pay"
        assert World.done == ["o1"]
        assert "left over" in turn.reason
        await cluster.settle(turn.token, decision)
        await cluster.idle()
        await answer_all(cluster)
        assert cluster["clerk/main"].results == [receipt]
    assert World.done == done


@pytest.mark.usefixtures("_no_scripts")
async def test_an_unmatched_step_blocks_even_after_other_turns_ran_first(tmp_path):
    function = [pay]

    async def body(_agent, ctx, go):
        return go.text and (await ctx.step(function[0], "o1"), await ctx.ask("Ship?"))

    World.body = body
    async with Cluster(Clerk("main"), local=str(tmp_path)) as cluster:
        before = await cluster.epoch()
        for text in ("", "", "pay"):
            await cluster.send("clerk/main", Go(text))
            await cluster.idle()
            await cluster.epoch()
        function[0] = pay_by_card
        await cluster.restore(before)
        await cluster.idle()
        assert [turn.step for turn in parked(cluster)] == ["pay"]


@pytest.mark.parametrize("durability", ["epoch", "turn"])
@pytest.mark.usefixtures("_no_scripts")
async def test_an_unmatched_step_blocks_across_repeated_rollbacks(tmp_path, durability):
    """The turn pays after seven epochs, and then its code changes.

    Each restore of an earlier epoch must park it again: if a rollback forgot the unmatched payment, the new step would
    pay twice.
    """
    function = [pay]

    async def body(_agent, ctx, go):
        return go.text and (await ctx.step(function[0], "o1"), await ctx.ask("Ship?"))

    World.body = body
    async with Cluster(Clerk("main"), local=str(tmp_path), durability=durability) as cluster:
        epochs = []
        for text in (*[""] * 6, "pay"):
            epochs.append(await cluster.epoch())
            await cluster.send("clerk/main", Go(text))
            await cluster.idle()
        await cluster.restore(epochs[-1])
        await cluster.idle()
        function[0] = pay_by_card
        for epoch in (epochs[-2], epochs[0]):
            await cluster.restore(epoch)
            await cluster.idle()
            assert [turn.step for turn in parked(cluster)] == ["pay"]
        if durability == "turn":
            await cluster.crash("p1")
            await cluster.resume()
            await cluster.idle()
            assert [turn.step for turn in parked(cluster)] == ["pay"]
    assert World.done == ["o1"]


@pytest.mark.parametrize("how", HOW)
@pytest.mark.parametrize("pauses", [(60, 0), (0, 60)])
async def test_a_race_of_timers_before_the_first_call_ends_the_same_way(tmp_path, how, pauses):
    left = list(pauses)

    async def body(_agent, ctx, _go):
        way = "in time"
        try:
            async with asyncio.timeout(0.2):
                await asyncio.sleep(left.pop(0) + 0.001)
        except TimeoutError:
            way = "late"
        World.seen.append(way)
        return await ctx.step(pay, way), await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, body, how) as (cluster, again):
        await again()
        await until(lambda: len(World.seen) == 2)
        assert parked(cluster) == ()
    assert World.seen == 2 * World.done


async def test_a_turn_that_only_has_timers_leaves_nothing_in_the_effect_ledger(tmp_path):
    World.body = lambda *_: asyncio.wait_for(asyncio.sleep(0.001), 60)
    async with Cluster(Clerk("main"), local=str(tmp_path)) as cluster:
        await cluster.call("clerk/main", Go())
        await cluster.idle()
        assert await cluster.effects.entries(tuple(State)) == []


async def decline(what: str) -> str:
    raise StepFailed(f"{what} is declined")


@pytest.mark.parametrize("first", [lambda ctx: ctx.step(decline, "o1"), lambda ctx: ctx.step(pay, "o1")])
async def test_no_timeout_fires_while_a_recorded_outcome_is_read_from_a_slow_ledger(tmp_path, monkeypatch, first):
    """In the replay, the ledger answers only after the handler's timeout has expired.

    The first run saw the step's outcome and no timeout, so the replay must see the same.
    """
    limits = []

    async def body(_agent, ctx, _go):
        try:
            async with asyncio.timeout(0.01 if limits else 60) as limit:
                limits.append(limit)
                World.seen.append(await first(ctx))
        except (StepFailed, TimeoutError) as error:
            World.seen.append(repr(error))
        return await ctx.ask("Ship?")

    async with waiting_turn(tmp_path, body, "from before the turn") as (cluster, again):
        claim = cluster.effects.claim

        async def slow(*arguments):
            await until(lambda: asyncio.get_running_loop().time() > limits[-1].when() + 0.05)
            return await claim(*arguments)

        monkeypatch.setattr(cluster.effects, "claim", slow)
        await again()
        await until(lambda: len(World.seen) == 2)
    assert World.seen[0] == World.seen[1]


async def test_no_epoch_commits_while_the_effect_ledger_knows_nothing_of_the_last_rollback(tmp_path, monkeypatch):
    monkeypatch.setattr("participant.runtime.execution.steps.rollbacks.ROLLBACK_NOTIFY_SECONDS", 0.2)
    reachable = asyncio.Event()
    async with Cluster(Clerk("main"), local=str(tmp_path)) as cluster:
        before = await cluster.epoch()
        reopen = cluster.effects.reopen

        async def late(*arguments):
            await reachable.wait()
            await reopen(*arguments)

        monkeypatch.setattr(cluster.effects, "reopen", late)
        await cluster.restore(before)
        with pytest.raises(Refused, match=r"effect ledger.*must learn of the last rollback"):
            await cluster.epoch()
        reachable.set()
        assert (await cluster.epoch()).number > before.number


async def test_after_other_messages_a_turn_may_take_another_path_unless_its_code_has_changed(tmp_path, monkeypatch):
    World.body = lambda _agent, ctx, go: ctx.step(pay, go.text) if go.text else asyncio.sleep(0)
    async with Cluster(Clerk("main"), local=str(tmp_path)) as cluster:
        before = await cluster.epoch()
        for text in ("", "o1"):
            await cluster.send("clerk/main", Go(text))
            await cluster.idle()
        other_pasts = itertools.count(1)
        monkeypatch.setattr("participant.agents.hosting.turn.next_history_digest", lambda *_: next(other_pasts))
        World.body = lambda _agent, ctx, go: ctx.step(pay_by_card, go.text) if go.text else asyncio.sleep(0)
        await cluster.restore(before)
        await cluster.idle()
        assert World.done == ["o1", "o1 by card"]
        assert parked(cluster) == ()

        monkeypatch.setattr(Clerk, "__cleancut_program__", lambda _: (never,))
        World.body = lambda _agent, ctx, go: ctx.step(never, go.text) if go.text else asyncio.sleep(0)
        await cluster.restore(before)
        await until(lambda: parked(cluster))
        assert parked(cluster)[0].step == "pay"


async def test_a_later_attempt_on_another_path_is_parked_before_it_pays_again(tmp_path):
    async def body(_agent, ctx, _go):
        if ctx.attempt == 1:
            await ctx.step(pay, "o1")
            raise RuntimeError
        return await ctx.step(pay_by_card, "o1")

    World.body = body
    async with Cluster(Clerk("main"), local=str(tmp_path)) as cluster:
        await cluster.send("clerk/main", Go())
        await cluster.advance(1)
        (turn,) = parked(cluster)
        assert "step pay('o1',) was done and is left over" in turn.reason
    assert World.done == ["o1"]


@pytest.mark.usefixtures("_no_scripts")
async def test_a_handler_that_catches_the_parking_exception_in_a_loop_has_no_further_effect(tmp_path):
    function = [pay]

    async def body(_agent, ctx, _go):
        while True:
            with contextlib.suppress(Exception):
                await ctx.step(function[0], "o1")
                return await ctx.ask("Ship?")
            with contextlib.suppress(Exception):
                await ctx.step(pay, "a model is told", repeatable=True)

    async with waiting_turn(tmp_path, body, HOW[1]) as (cluster, again):
        function[0] = pay_by_card
        await again()
        assert len(parked(cluster)) == 1
    assert World.done == ["o1"]


# --- 5: a question keeps its text -------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", HOW)
@pytest.mark.usefixtures("_no_scripts")
async def test_a_question_with_another_text_has_another_token_and_the_old_one_takes_no_answer(tmp_path, how):
    text = ["Pay 5?"]

    async def body(_agent, ctx, _go):
        return await ctx.ask(text[0], answer=bool)

    async with waiting_turn(tmp_path, body, how) as (cluster, again):
        tokens = [cluster.questions()[0].token]
        for text[0] in ("Pay 900000?", "Pay 5?"):
            await again()
            (question,) = cluster.questions()
            assert question.question == text[0]
            assert question.token not in tokens
            for token in tokens:
                with pytest.raises(Refused, match="withdrawn"):
                    await cluster.participant_of("clerk/main").answer(token, True)
            tokens.append(question.token)
        await answer_all(cluster, False)
        assert cluster["clerk/main"].results == ["False"]


async def test_a_question_that_was_answered_after_the_cut_is_never_listed_again(tmp_path):
    gate = asyncio.Event()

    async def body(_agent, ctx, _go):
        await gate.wait()
        return await ctx.ask("Ship?")

    gate.set()
    async with waiting_turn(tmp_path, body, HOW[0]) as (cluster, _):
        asking = await cluster.epoch()
        await answer_all(cluster)
        gate.clear()
        restoring = asyncio.create_task(cluster.restore(asking))
        while not restoring.done():  # also between the loading of the agent and its first turn
            assert cluster.questions() == ()
            await asyncio.sleep(0)
        await restoring
        assert cluster.questions() == ()
        await until(lambda: not cluster.participants["p1"]._driver.scheduler.needing_attention()[0].questions)
        gate.set()
        await cluster.idle()
        assert cluster["clerk/main"].results == ["True"]


async def test_a_restart_from_the_log_never_lists_a_question_that_was_answered_before_the_crash(tmp_path):
    gate = asyncio.Event()

    async def body(_agent, ctx, _go):
        answer = await ctx.ask("Ship?")
        await gate.wait()
        return answer

    async with waiting_turn(tmp_path, body, "from the log") as (cluster, _):
        await cluster.epoch()
        await cluster.answer(cluster.questions()[0].token, True)
        await cluster.crash("p1")
        resuming = asyncio.create_task(cluster.resume())
        while not resuming.done():
            assert cluster.questions() == ()
            await asyncio.sleep(0)
        await resuming
        gate.set()
        await cluster.idle()
        assert cluster["clerk/main"].results == ["True"]


# --- 6: a model's answer stands ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", HOW)
@pytest.mark.parametrize(("options", "stands"), [({"diverged": "replay"}, True), ({"diverged": "refuse"}, False)])
async def test_a_repeatable_step_with_a_new_prompt_may_keep_its_recorded_result(tmp_path, how, options, stands):
    prompt = ["be brief"]

    async def body(_agent, ctx, _go):
        async def chat(user):
            return await ctx.step(pay, f"{prompt[0]}, {user}", repeatable=True, **options)

        World.seen.append(await asyncio.gather(chat("ann"), chat("bob")))
        return await ctx.ask("Send?")

    async with waiting_turn(tmp_path, body, how) as (cluster, again):
        prompt[0] = "be kind"
        await again()
        assert bool(parked(cluster)) != stands
    assert World.seen == [["receipt for be brief, ann", "receipt for be brief, bob"]] * (1 + stands)


@pytest.mark.parametrize("how", HOW)
async def test_a_model_with_a_new_prompt_wins_its_race_again(tmp_path, how):
    prompt = ["be brief"]

    async def body(_agent, ctx, _go):
        model = asyncio.ensure_future(ctx.step(pay, prompt[0], repeatable=True, diverged="replay"))
        pause = asyncio.ensure_future(asyncio.sleep(0.01 if World.seen else 30))
        done, _ = await asyncio.wait([model, pause], return_when=asyncio.FIRST_COMPLETED)
        World.seen.append(done == {model})
        pause.cancel()
        return await ctx.ask("Send?")

    async with waiting_turn(tmp_path, body, how) as (_, again):
        prompt[0] = "be kind"
        await again()
    assert World.seen == [True, True]


# --- 7: time and chance -----------------------------------------------------------------------------------------------


def draws(ctx):
    return ctx.now(), ctx.random.random(), ctx.uuid(), ctx.uuid()


class Plain(Agent, kind="plain"):
    @handler
    def on_go(self, ctx: Context, go: Go) -> None:
        World.seen.append(draws(ctx))


class Awaiting(Agent, kind="awaiting"):
    @handler
    async def on_go(self, ctx: Context, go: Go) -> None:
        drawn = draws(ctx)
        await asyncio.sleep(0)
        World.seen.append(drawn)


class InATask(Agent, kind="in-a-task"):
    @handler
    async def on_go(self, ctx: Context, go: Go) -> None:
        async def draw():
            World.seen.append(draws(ctx))

        await asyncio.wait([asyncio.create_task(draw()), asyncio.create_task(asyncio.sleep(0.01))])


class Blocking(Agent, kind="blocking"):
    @handler(blocking=True)
    def on_go(self, ctx: BlockingContext, go: Go) -> None:
        ctx.sleep(0)
        World.seen.append(draws(ctx))


@pytest.mark.parametrize("cls", [Plain, Awaiting, InATask, Blocking])
async def test_time_and_random_values_replay_and_differ_per_message(tmp_path, cls, caplog):
    async with Cluster(cls("main"), local=str(tmp_path)) as cluster:
        before = await cluster.epoch()
        for _ in range(2):
            await cluster.send(f"{cls.kind}/main", Go())
            await cluster.advance(60)
        await cluster.crash("p1")
        await cluster.restore(before)
        await cluster.idle()
        assert cluster.statistics()["turns_failed"] == 0
        assert await cluster.participants["p1"].effects(State.DONE) == ()
    first, second = World.seen[:2]
    assert World.seen == [first, second] * 2
    assert timedelta(seconds=60) <= second[0] - first[0] < timedelta(seconds=61)
    assert len({*first, *second}) == 8
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.mark.parametrize("duration", ["2h", 7200, timedelta(hours=2)])
async def test_a_sleep_keeps_its_end_through_a_rollback(tmp_path, duration):
    async def body(_agent, ctx, _go):
        await ctx.sleep(duration)
        return "awake"

    World.body = body
    async with Cluster(Clerk("main"), local=str(tmp_path)) as cluster:
        before = await cluster.epoch()
        await cluster.send("clerk/main", Go())
        await cluster.advance(3600)
        await cluster.crash("p1")
        await cluster.restore(before)
        await cluster.advance(3500)
        assert cluster["clerk/main"].results == []
        await cluster.advance(200)
        assert cluster["clerk/main"].results == ["awake"]


async def test_a_sleep_that_has_ended_does_not_wait_for_a_clock_that_is_behind(tmp_path):
    async def body(_agent, ctx, _go):
        await asyncio.gather(ctx.sleep(0.5), ctx.sleep(0.7))
        return await ctx.ask("Awake?")

    World.body = body
    async with Cluster(Clerk("main"), local=str(tmp_path)) as cluster:
        before = await cluster.epoch()
        await cluster.send("clerk/main", Go())
        await cluster.advance(1)
        cluster.clock._began -= 3600 * 10**9
        await cluster.restore(before)
        await cluster.idle()
        assert len(cluster.questions()) == 1


async def test_a_turn_continues_after_cancelling_its_steps_during_a_ledger_read(tmp_path):
    """After a rollback, the read of the ledger is held until the handler has cancelled its only step.

    The turn must finish although no step waits for that read any more.
    """
    given_up = asyncio.Event()

    async def body(_agent, ctx, _go):
        step = asyncio.ensure_future(ctx.step(never, "lost"))
        await asyncio.sleep(0)
        step.cancel()
        given_up.set()
        await asyncio.sleep(0.01)
        return "on"

    class Unordered(Clerk, kind="clerk"):
        failure = Retry(overtake=True)  # other agents begin no turn before the ledger is read

    World.body = body
    async with Cluster(Unordered("main"), local=str(tmp_path)) as cluster:
        before = await cluster.epoch()
        await cluster.send("clerk/main", Go())
        await until(lambda: cluster["clerk/main"].results)
        given_up.clear()
        loose = cluster.effects.loose

        async def slowly():
            await given_up.wait()
            return await loose()

        cluster.effects.loose = slowly
        await cluster.restore(before)
        await given_up.wait()
        await until(lambda: cluster["clerk/main"].results)


async def test_invalid_arguments_are_refused_by_name(tmp_path):
    async def body(_agent, ctx, _go):
        for duration in (-1, "soon", None, float("nan")):
            with pytest.raises(ValueError, match="sleep"):
                ctx.sleep(duration)
        with pytest.raises(LocalProtocolError, match=r"ctx.now\(\) inside of step"):
            await ctx.step(lambda: ctx.now(), retry=Retry(attempts=1))  # noqa: PLW0108 - for its name
        return "refused"

    World.body = body
    async with Cluster(Clerk("main"), local=str(tmp_path)) as cluster:
        await cluster.send("clerk/main", Go())
        await cluster.idle()
        assert cluster["clerk/main"].results == ["refused"]


# --- what it costs ----------------------------------------------------------------------------------------------------


async def test_history_pages_need_no_sync_and_are_deleted_with_their_turns(tmp_path):
    async def body(_agent, ctx, _go):
        for round_ in range(5):
            await ctx.step(pay, f"{round_} at {ctx.now()}")

    World.body = body
    async with Participant(Clerk("main"), folder=tmp_path) as team:
        await team.call("clerk/main", Go())
        before = team.statistics()["effect_log_syncs"]
        await team.call("clerk/main", Go())
        assert team.statistics()["effect_log_syncs"] - before <= 2 * 5 + 2, (
            "two for each step, and one for each turn's end"
        )
        assert team.statistics()["effects"] == 2 * (5 + 5)
        await until(lambda: not team._driver.steps.busy)
        await team.prune_effects(10**6)
        assert team.statistics()["effects"] == 0


# --- an argument that is called like an option ------------------------------------------------------------------------


async def test_option_name_goes_to_a_required_parameter_and_warns_for_an_optional_one(tmp_path, caplog):
    async def greet(name, intent):
        return f"{intent} {name}"

    async def label(name="nobody"):
        return name

    async def body(_agent, ctx, _go):
        return await ctx.step(greet, name="Ann", intent="hello"), await ctx.step(label, name="Ann")

    World.body = body
    async with Cluster(Clerk("main"), local=str(tmp_path)) as cluster:
        await cluster.send("clerk/main", Go())
        await cluster.idle()
        assert cluster["clerk/main"].results == ["('hello Ann', 'nobody')"]
    assert "step label: name=... is taken as an option of the step" in caplog.text
    assert "step greet" not in caplog.text
