"""Which errors of a workflow are final, which are retried, and how attempts are counted."""

import asyncio
import contextlib

import pytest

from cleancut import Backoff, Refused, Rejected, Retry
from tests.integration.in_process.workflows.workflow_shop import Note, World, act, attempt, both_modes, shipment, shop


async def too_slow(ctx):
    async with asyncio.timeout(60):
        await ctx.receive(Note)


async def send_undo(ctx):
    ctx.send("desk/2", Note("undo"))


async def at_once(ctx, what):
    return await attempt(ctx, what)


FAILURES = {
    "step": lambda ctx: attempt(ctx, "fly"),
    "failed step": lambda ctx: attempt(ctx, "declined"),
    "call": lambda ctx: ctx.call("desk/1", Note("fly")),
    "child": lambda ctx: ctx.call_workflow(shipment, "flight", "fly"),
    "gather": lambda ctx: asyncio.gather(attempt(ctx, "fly"), ctx.sleep(0)),
    "timeout": too_slow,
}
COMPENSATIONS = {
    "ran undo('undo')": lambda ctx: attempt(ctx, "undo"),
    "sent Note to desk/2": send_undo,
    "called desk/2 with Note": lambda ctx: ctx.call("desk/2", Note("undo")),
    "started shipment/back": lambda ctx: ctx.start(shipment, "back", "undo"),
}


def saga(fail=FAILURES["step"], compensate=COMPENSATIONS["ran undo('undo')"]):
    async def body(ctx):
        await ctx.step(act, "car")
        try:
            await fail(ctx)
        except Exception:
            await compensate(ctx)
            raise
        return await ctx.step(act, "booked")

    return body


@pytest.mark.parametrize("compensation", COMPENSATIONS)
@pytest.mark.parametrize("failure", FAILURES)
async def test_a_saga_continues_only_after_a_confirmation(failure, compensation):
    body = saga(FAILURES[failure], COMPENSATIONS[compensation])
    async with shop(body, child=at_once, outages={"fly": 1, "declined": 1}) as it:
        await it.advance(61)
        assert compensation in it.reasons[0]
        await it.send("in time for the retry")
        with pytest.raises(Refused, match="--confirm") as refusal:
            await it.order.retry_failed()
        assert compensation in str(refusal.value)
        assert "--confirm" in (await it.team.retry_tasks(tokens=["purchase/7"])).skipped["purchase/7"]
        await it.cluster.retry_dead_letters(agent="purchase/7")
        await it.advance("20m")
        assert World.done == ["car", "undo"]
        assert len(it.reasons) == 1
        await it.order.retry_failed(confirm=True)
        assert await it.result() == "booked"


@both_modes
async def test_a_confirmation_counts_for_one_retry(durability):
    async with shop(saga(), durability, outages={"fly": 2}) as it:
        await it.order.retry_failed(confirm=True)
        await it.advance("1m")
        await it.restart()
        await it.cluster.retry_dead_letters()
        await it.advance("20m")
        assert World.calls["fly"] == 2
        assert World.done == ["car", "undo"]


@both_modes
async def test_a_compensation_is_retried_and_its_cause_is_not(durability):
    async with shop(saga(), durability, outages={"fly": 1, "undo": 6}) as it:
        await it.advance(0.5)
        await it.restart()
        await it.advance("20m")
        assert World.done == ["car", "undo"]
        assert "fly is unreachable" in it.reasons[0]


async def test_an_own_error_after_a_fallback_is_a_dead_letter_whose_retry_keeps_the_fallback():
    async def body(ctx):
        with contextlib.suppress(ConnectionError):
            return await attempt(ctx, "fly")
        await attempt(ctx, "train")
        return World.bodies["fix"]

    async with shop(body, outages={"fly": 1}) as it:
        assert "ran train" in it.reasons[0]
        World.bodies["fix"] = "by train"
        await it.order.retry_failed()
        assert await it.result() == "by train"


async def test_an_outage_outside_steps_is_retried_and_keeps_an_earlier_fallback():
    outages = [ConnectionError("the timetable is unreachable")]

    async def body(ctx):
        with contextlib.suppress(ConnectionError):
            return await attempt(ctx, "fly")
        await attempt(ctx, "train")
        if outages:
            raise outages.pop()
        return "by train"

    async with shop(body, outages={"fly": 1}) as it:
        await it.advance("1m")
        assert it.reasons == []
        assert await it.result() == "by train"
        assert World.calls["fly"] == 1
        assert World.done == ["train"]


async def test_a_saga_that_has_compensated_for_its_own_error_needs_a_confirmation():
    async def has_a_bug(ctx):
        await World.bodies["fix"](ctx)

    async with shop(saga(has_a_bug)) as it:
        World.bodies["fix"] = FAILURES["step"]
        await it.cluster.retry_dead_letters()
        await it.advance("20m")
        assert "KeyError: 'fix'" in it.reasons[0]
        with pytest.raises(Refused, match="ran undo"):
            await it.order.retry_failed()
        assert World.done == ["car", "undo"]
        await it.order.retry_failed(confirm=True)
        assert await it.result() == "booked"


async def with_exit_stack(ctx):
    async with contextlib.AsyncExitStack() as undo:
        undo.push_async_callback(attempt, ctx, "undo")
        await attempt(ctx, "fly")
        undo.pop_all()


async def with_collected_errors(ctx):
    (error,) = await asyncio.gather(attempt(ctx, "fly"), return_exceptions=True)
    if isinstance(error, Exception):
        await attempt(ctx, "undo")
        raise error


async def with_task_group(ctx):
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(attempt(ctx, "fly"))
            group.create_task(ctx.sleep("1h"))
    except* ConnectionError:
        await asyncio.shield(attempt(ctx, "undo"))
        raise


async def with_a_flag(ctx):
    with contextlib.suppress(TimeoutError):
        return await too_slow(ctx)
    await attempt(ctx, "undo")
    raise LookupError("no approval")


async def in_a_branch(ctx):
    await asyncio.gather(with_exit_stack(ctx), ctx.sleep("1h"))


@pytest.mark.parametrize("body", [with_exit_stack, with_collected_errors, with_task_group, with_a_flag, in_a_branch])
async def test_a_saga_is_a_dead_letter_at_once_however_it_is_spelled(body):
    async with shop(body, outages={"fly": 1}) as it:
        await it.advance(61)
        assert World.done == ["undo"]
        assert "ran undo" in it.reasons[0]


async def test_a_retry_keeps_a_repeatable_result_that_has_led_to_a_compensation():
    async def has_seat():
        return "undo" in World.done

    async def body(ctx):
        if not await ctx.step(has_seat, repeatable=True):
            await send_undo(ctx)
            raise LookupError("no seat")
        await attempt(ctx, "booked")

    async with shop(body) as it:
        await it.advance("20m")
        await it.order.retry_failed()
        await it.advance("20m")
        assert World.done == ["undo"]


async def reports_the_error(ctx):
    try:
        await attempt(ctx, "fly")
    except ConnectionError as error:
        ctx.set_status(str(error))
        await ctx.step(act, "explain", repeatable=True)
        raise


async def fails_after_a_fallback(ctx):
    try:
        await attempt(ctx, "bus")
    except ConnectionError:
        await attempt(ctx, "taxi")
    await attempt(ctx, "fly")


async def fails_beside_other_branches(ctx):
    async def book(what):
        await attempt(ctx, what)
        await attempt(ctx, f"pay for {what}")

    await asyncio.gather(book("hotel"), book("fly"), book("car"))


@pytest.mark.parametrize("body", [reports_the_error, fails_after_a_fallback, fails_beside_other_branches])
async def test_an_error_on_which_nothing_has_acted_is_retried(body):
    async with shop(body, outages={"fly": 3, "bus": 1}) as it:
        await it.advance("1m")
        await it.result()
        assert "fly" in World.done
        assert "bus" not in World.done


async def test_a_timeout_of_receive_stays_once_a_message_has_announced_it():
    async def body(ctx):
        if await ctx.receive(Note, timeout=5) is None:
            await send_undo(ctx)
            raise LookupError("no approval")
        await ctx.step(act, "booked")

    async with shop(body) as it:
        await it.advance(6)
        await it.send("approved")
        await it.advance("20m")
        assert World.done == ["undo"]


@pytest.mark.parametrize(("failures", "done"), [(2, 3), (3, 0)])
async def test_progress_resets_the_count_of_attempts(monkeypatch, failures, done):
    monkeypatch.setattr(shipment, "failure", Retry(attempts=3))

    async def child(ctx, _):
        await ctx.sleep(1)
        for leg in "abc":
            await attempt(ctx, leg)

    async with shop(start_only, child=child, outages=dict.fromkeys("abc", failures)) as it:
        await it.advance("1m")
        assert len(World.done) == done


async def start_only(ctx):
    await ctx.start(shipment, "1")


@both_modes
async def test_the_count_and_the_next_time_of_a_step_survive_restarts(durability):
    hourly = Retry(attempts=3, backoff=Backoff(first=3600, maximum=3600))
    async with shop(saga(lambda ctx: attempt(ctx, "fly", retry=hourly)), durability, outages={"fly": 9}) as it:
        calls = []
        for _ in range(5):
            await it.advance("25m")
            await it.restart()
            calls.append(World.calls["fly"])
        assert calls == [1, 1, 2, 2, 3]
        assert World.done == ["car", "undo"]


async def returns_an_object(ctx):
    return object()


@pytest.mark.parametrize(
    "body",
    [
        lambda ctx: ctx.sleep("soon"),
        lambda ctx: ctx.receive("approval"),
        lambda ctx: ctx.receive(Note, where=act),
        lambda ctx: ctx.step(act, "pay", retry=Retry()),
        lambda ctx: ctx.start(shipment, 7),
        lambda ctx: ctx.call_workflow(shipment, "1", "a", "b"),
        lambda ctx: ctx.send("nobody", Note()),
        lambda ctx: ctx.emit("no such sink", 1),
        lambda ctx: ctx.commit(),
        returns_an_object,
    ],
)
async def test_wrong_arguments_are_not_retried(body):
    async with shop(body) as it:
        assert [letter.attempts for letter in it.cluster.dead_letters] == [1]


async def test_any_text_can_be_a_status_or_a_rejection():
    text = "no\n\tseat \x00\udc80 left"

    async def body(ctx):
        for status in (text, "x" * 999, "", OSError("down")):
            ctx.set_status(status)
            await ctx.receive(Note)
        raise Rejected(text)

    async with shop(body) as it:
        for expected in ("no seat left", "x" * 197 + "...", "", "down"):
            assert (await it.order.status()).status == expected
            await it.send(expected[:9])
        with pytest.raises(Rejected, match="seat"):
            await it.result()


async def test_only_what_is_never_awaited_is_reported(caplog):
    async def body(ctx):
        attempt(ctx, "forgotten")
        ctx.start(shipment, "1")
        later = attempt(ctx, "later")
        attempt(ctx, "closed").close()
        asyncio.ensure_future(attempt(ctx, "cancelled")).cancel()
        with contextlib.closing(later):  # or Python warns of it in whichever test collects the error
            await asyncio.gather(attempt(ctx, "gathered"), ctx.sleep(0))
            await later
        await ctx.receive(Note)

    async with shop(body):
        warnings = (
            message for message in caplog.messages if "never awaited" in message and "dead letter" not in message
        )
        reports = [message.split(": ")[1] for message in warnings]
        assert [report.partition(" was")[0] for report in reports] == ["ctx.step(forgotten, ...)", "ctx.start(...)"]
