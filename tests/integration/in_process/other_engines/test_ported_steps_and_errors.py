"""Steps, their retries, and failures."""

import asyncio
import functools

import pytest

from cleancut import (
    Backoff,
    CallFailed,
    DeadLetter,
    Rejected,
    Retry,
    workflow,
)
from tests.integration.in_process.other_engines.rig import Finish, act, decline, effects, flaky

HOURLY = Backoff(first=3600, maximum=3600)


async def test_steps_in_a_row_run_once_and_a_second_start_gets_their_result(rig):
    """features: local_activity/serial. Restate: executedOnlyOnce, callWithIdempotencyKey."""

    @workflow
    async def job(ctx, word: str) -> list[str]:
        return [await ctx.step(act, word) for _ in range(3)]

    await rig.start(job, "a")
    assert await rig.result() == ["A"] * 3
    assert await rig.result(await rig.team.start(job, "1", "a")) == ["A"] * 3
    assert effects == ["a"] * 3


async def test_parallel_steps_keep_their_results_and_errors_apart(rig):
    """features: activity/running_concurrently, local_activity/one_success_one_fail."""

    @workflow
    async def job(ctx):
        steps = ctx.step(act, "a"), ctx.step(decline, "b"), ctx.step(act, "c")
        outcomes = await asyncio.gather(*steps, return_exceptions=True)
        await ctx.receive(Finish)
        return [str(outcome) for outcome in outcomes]

    await rig.start(job)
    await rig.send(Finish())
    assert await rig.result() == ["A", "b was declined", "C"]
    assert sorted(effects) == ["a", "b", "c"]


@pytest.mark.parametrize(("failures", "result"), [(2, "A"), (9, "attempt 3")])
async def test_a_step_is_retried_on_time_until_its_attempts_end(rig, failures, result):
    """features: activity/retry_on_error. samples: polling/infrequent. Restate: withExhaustedAttempts."""

    @workflow
    async def job(ctx):
        try:
            return await ctx.step(flaky, "a", failures, idempotent=True, retry=Retry(attempts=3, backoff=HOURLY))
        except ConnectionError as error:
            return str(error)

    rig.may_stay_in_memory = True
    await rig.start(job)
    await rig.advance("40m", "40m")
    assert len(effects) == 2
    await rig.advance("50m")
    assert await rig.result() == result
    assert len(effects) == 3


async def test_a_final_error_is_not_retried_and_reaches_the_caller(rig):
    """features: local_activity/non_retryable_error_from_activity. Restate: sideEffectWithTerminalError."""

    async def check() -> None:
        await act("check")
        raise Rejected("no stock")

    @workflow
    async def job(ctx):
        await ctx.step(check, idempotent=True, retry=Retry(attempts=5))

    await rig.start(job)
    with pytest.raises(Rejected, match="no stock"):
        await rig.result()
    assert effects == ["check"]


class OverdrawnError(Exception):
    def __init__(self, account, *, cents):
        super().__init__(f"{account} lacks {cents}")
        self.cents = cents


async def test_a_caught_error_keeps_its_class_and_fields(rig):
    """DBOS: error_serialization."""

    async def check() -> None:
        await act("check")
        raise OverdrawnError("ann", cents=5)

    @workflow
    async def job(ctx):
        try:
            await ctx.step(check, repeatable=True)
        except OverdrawnError as error:
            await ctx.receive(Finish)
            return [str(error), error.cents]

    await rig.start(job)
    await rig.send(Finish())
    assert await rig.result() == ["ann lacks 5", 5]
    assert effects == ["check"]


async def test_a_steps_timeout_is_replayed(rig):
    """DBOS: step_timeout_is_checkpointed_and_replayed."""
    started = asyncio.Event()

    async def hang() -> None:
        await act("hang")
        started.set()
        await asyncio.Event().wait()

    @workflow
    async def job(ctx):
        try:
            await ctx.step(hang, repeatable=True, timeout=0.01)
        except TimeoutError:
            await ctx.step(act, "fallback")
        await ctx.receive(Finish)

    await rig.start(job)
    await started.wait()
    rig.cluster.clock.move_to(rig.cluster.clock.now() + 10**9)
    await rig.send(Finish())
    await rig.result()
    assert effects == ["hang", "fallback"]


async def test_a_workflow_outlasts_a_transient_error(rig):
    """Restate: invocationWithEventualSuccess."""

    @workflow
    async def job(ctx):
        await ctx.step(act, "pay")
        return await ctx.step(flaky, "ship", 2, idempotent=True)

    rig.may_stay_in_memory = True
    await rig.start(job)
    await rig.advance("1m")
    assert await rig.result() == "SHIP"
    assert effects == ["pay", "ship", "ship", "ship"]


async def test_a_dead_letter_continues_where_it_failed(rig):
    """DBOS: dead_letter_queue, fork_from_failure."""

    async def ship() -> str:
        if "repair" not in effects:
            raise ConnectionError("no carrier")
        return await act("ship")

    @workflow(failure=DeadLetter())
    async def job(ctx):
        await ctx.step(act, "pay")
        return await ctx.step(ship, idempotent=True)

    rig.may_stay_in_memory = True
    await rig.start(job)
    with pytest.raises(CallFailed, match="no carrier"):
        await rig.result()
    await act("repair")
    await rig.run.retry_failed()
    await rig.save()  # a rollback to an earlier epoch would undo the operator's decision
    assert await rig.result() == "SHIP"
    assert effects == ["pay", "repair", "ship"]


async def test_a_saga_compensates_in_reverse_and_stays_failed(rig):
    """samples: message_passing/waiting_for_handlers_and_compensation."""

    @workflow
    async def job(ctx):
        booked = []
        try:
            for part in ("car", "hotel"):
                booked.append(await ctx.step(act, part))
                await ctx.sleep("1h")
            await ctx.step(flaky, "flight", 1, idempotent=True, retry=Retry(attempts=1))
        except Exception:
            for booking in reversed(booked):
                await ctx.step(act, f"undo {booking}")
                await ctx.sleep("1h")
            raise

    await rig.start(job)
    await rig.advance(*["61m"] * 4)
    rig.may_stay_in_memory = True
    await rig.advance("1h")
    with pytest.raises(CallFailed, match="attempt 1"):
        await rig.result()
    assert effects == ["car", "hotel", "flight", "undo HOTEL", "undo CAR"]


async def test_a_decorated_workflow_calls_a_clients_method_with_stable_ids(rig):
    """samples: hello_activity_method. DBOS: workflow_wrapped_by_custom_decorator."""

    class Mailer:
        def send(self, text: str) -> None:
            effects.append(text)

    def traced(function):
        @functools.wraps(function)
        async def wrapper(*arguments):
            return await function(*arguments)

        return wrapper

    @workflow
    @traced
    async def job(ctx, word: str) -> str:
        text = f"{word} {ctx.uuid()} {ctx.now()} {ctx.random.random()}"
        await ctx.step(Mailer().send, text)
        await ctx.sleep("1h")
        return text

    await rig.start(job, "a")
    await rig.advance("2h")
    assert [await rig.result()] == effects
