"""A saga block's side effects all stand or are all compensated, whatever ends it."""

import asyncio
from contextlib import suppress

import pytest
import sqlalchemy

from cleancut import Backoff, NotDone, Refused, Rejected, Retry, StepFailed, WorkflowContext, transaction, workflow
from tests.integration.in_process.sagas.agency import agency, book, booking, cancel, reservation, running
from tests.support.accounts import alerts_of
from tests.support.waiting import until

TWICE = Retry(attempts=2, backoff=Backoff(first=1))
COMPENSATED = "rejected: the request could not be completed, and was undone"
BOOKED = ["reserve budget", "book car", "book hotel"]
UNDONE = ["cancel hotel", "cancel car", "release budget"]


async def holiday(ctx, planner):
    async with ctx.saga() as saga:
        assert await reservation(saga) == 5
        assert await booking(saga, "car") == "car 7"
        await booking(saga, "hotel")
        await booking(saga, "flight")
    if planner is not None:
        planner.spent += 5


async def test_a_block_that_completes_compensates_nothing(form, tmp_path):
    async with running(holiday, form, tmp_path) as trip:
        await trip.cluster.advance(1)
    assert agency.log == [*BOOKED, "book flight"]
    assert agency.outcomes == ["done"]


async def test_a_failed_step_compensates_the_others_last_first(form, tmp_path, caplog):
    agency.errors["book flight"] = StepFailed("full")
    async with running(holiday, form, tmp_path) as trip:
        await trip.cluster.advance(1)
        assert trip.cluster["budget/it"].reserved == 0
        assert not trip.failure
        (record,) = (step for step in await trip.history() if step.kind == "saga")
    assert agency.log == [*BOOKED, *UNDONE]
    assert agency.outcomes == [COMPENSATED]
    assert record.name == "book, book, Reserve to budget/it"
    assert (record.state, record.reason) == ("compensated", "StepFailed: full")
    assert "state does not show" not in caplog.text


@pytest.mark.parametrize("text", ["it was done, and then reversed by the bank", "withdrawn"])
async def test_a_refused_step_is_not_compensated_whatever_its_error_says(form, tmp_path, text):
    agency.errors["book flight"] = StepFailed(text)
    async with running(holiday, form, tmp_path) as trip:
        await trip.cluster.advance(1)
    assert agency.log == [*BOOKED, *UNDONE]


async def test_the_programs_own_rejection_keeps_its_class(form, tmp_path):
    class TooDear(Rejected):
        pass

    async def program(ctx, planner):
        with suppress(TooDear):
            async with ctx.saga() as saga:
                await booking(saga, "car")
                raise TooDear

    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(1)
    assert agency.log == ["book car", "cancel car"]
    assert agency.outcomes == ["done"]


@pytest.mark.parametrize("error", [ConnectionError("down"), TimeoutError("slow"), NotDone("busy")], ids=repr)
async def test_an_outage_cannot_be_caught_and_the_retry_continues_the_block(form, tmp_path, error):
    async def program(ctx, planner):
        try:
            await holiday(ctx, planner)
        except Exception:  # noqa: BLE001 - a careless fallback
            await ctx.step(book, "train", idempotent=True)

    agency.errors["book flight"] = error
    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(10)
        assert agency.log == BOOKED
        agency.errors.clear()
        await trip.cluster.advance(60)
    assert agency.log == [*BOOKED, "book flight"]
    assert agency.outcomes == ["done"]


@pytest.mark.parametrize("crashes", [False, True])
async def test_a_step_whose_own_retries_run_out_is_compensated_and_no_longer_in_doubt(form, tmp_path, crashes):
    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await booking(saga, "car")
            await booking(saga, "flight", retry=TWICE)

    agency.lost.add("book flight")
    agency.errors["cancel car"] = ConnectionError("down")
    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(5)
        if crashes:
            await trip.crash()
        agency.errors.clear()
        await trip.cluster.advance(90)
        assert await trip.cluster.effects.entries(["claimed"]) == []
        assert not any(step.how == "in-doubt" for step in await trip.history())
    assert agency.log == ["book car", "book flight", "cancel flight", "cancel car"]
    assert len(agency.tokens["book flight"]) == 2
    assert agency.outcomes == [COMPENSATED]


@pytest.mark.parametrize("crashes", ["never", "after the lost answer", "while compensating"])
async def test_a_refusal_after_a_lost_answer_is_compensated(form, tmp_path, crashes):
    """The service may refuse before it looks at the token, as for an expired login."""
    agency.lost.add("book flight")
    agency.errors["cancel flight"] = ConnectionError("down")
    async with running(holiday, form, tmp_path) as trip:
        await agency.reached("book flight")
        agency.errors["book flight"] = StepFailed("full")
        if crashes == "after the lost answer":
            await trip.crash()
        await trip.cluster.advance(10)
        if crashes == "while compensating":
            await trip.crash()
        del agency.errors["cancel flight"]
        await trip.cluster.advance(90)
    assert agency.log == [*BOOKED, "book flight", "cancel flight", *UNDONE]
    assert agency.outcomes == [COMPENSATED]


async def test_cancelling_a_turn_that_is_parked_compensates_its_step_in_doubt(form, tmp_path):
    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await booking(saga, "car", idempotent=False)

    agency.lost.add("book car")
    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(5)
        assert trip.cluster.participants["p1"].parked
        await trip.task.cancel()
        await trip.cluster.advance(30)
        assert await trip.cluster.effects.entries(["claimed"]) == []
        assert not alerts_of(trip.cluster, "step-in-doubt")
    assert agency.log == ["book car", "cancel car"]
    assert agency.outcomes == ["cancelled"]


async def test_a_step_whose_result_cannot_be_saved_is_compensated(form, tmp_path):
    async def book_oddly(item: str, token: str):
        await book(item, token)
        return object()

    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await saga.step(book_oddly, "car", compensate=cancel)

    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(1)
    assert agency.log == ["book car", "cancel car"]


# --- cancellations ----------------------------------------------------------------------------------------------------


async def test_a_cancellation_waits_for_the_running_attempt(form, tmp_path):
    answers = agency.delay("book hotel")
    async with running(holiday, form, tmp_path) as trip:
        await agency.reached("book hotel")
        await trip.task.cancel()
        await until(lambda: trip.cluster.participants["p1"]._driver.roster.get(trip.agent).turn.context.cancelled)
        for _ in range(100):
            await asyncio.sleep(0)
        assert "cancel hotel" not in agency.tokens
        answers.set()
        await trip.cluster.advance(1)
        assert (await trip.task.status()).state == "cancelled"
    assert agency.log == [*BOOKED, *UNDONE]
    assert agency.outcomes == ["cancelled"]


@pytest.mark.parametrize("service", ["cancel car", "release budget"])
@pytest.mark.parametrize("crashes", [False, True])
async def test_compensations_outlast_an_outage_cancellations_and_a_crash(form, tmp_path, service, crashes):
    agency.errors.update({"book flight": StepFailed("full"), service: ConnectionError("down")})
    async with running(holiday, form, tmp_path) as trip:
        await trip.cluster.advance(5)
        for _ in range(2):  # an impatient customer
            await trip.task.cancel()
            await trip.cluster.advance(5)
        if crashes:
            await trip.crash()
            await trip.cluster.advance(5)
        del agency.errors[service]
        await trip.cluster.advance(90)
        assert trip.cluster["budget/it"].reserved == 0
        assert (await trip.task.status()).state == "cancelled"
    assert agency.log == [*BOOKED, *UNDONE]
    assert len(set(agency.tokens[service])) == 1


async def test_a_call_that_compensates_after_a_late_cancellation_is_not_sent_again_after_a_crash(form, tmp_path):
    agency.errors.update({"book flight": StepFailed("full"), "cancel car": ConnectionError("down")})
    answers = agency.delay("release budget")
    async with running(holiday, form, tmp_path) as trip:
        await trip.cluster.advance(5)
        await trip.task.cancel()
        await trip.cluster.advance(5)
        agency.errors.clear()
        trip.cluster.clock.move_to(trip.cluster.clock.now() + 90 * 10**9)
        await agency.reached("release budget")
        await trip.crash()
        answers.set()
        await trip.cluster.advance(5)
        assert trip.cluster["budget/it"].reserved == 0
    assert agency.log == [*BOOKED, *UNDONE]


async def test_a_replay_that_passes_the_cancelled_wait_at_once_continues_the_compensation(form, tmp_path):
    is_waiting, may_continue = asyncio.Event(), asyncio.Event()

    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await booking(saga, "car")
            is_waiting.set()
            await may_continue.wait()

    answers = agency.delay("cancel car")
    async with running(program, form, tmp_path) as trip:
        await is_waiting.wait()
        await trip.task.cancel()
        await agency.reached("cancel car")
        may_continue.set()
        await trip.crash()
        answers.set()
        await trip.cluster.advance(5)
    assert agency.log == ["book car", "cancel car"]
    assert agency.outcomes == ["cancelled"]


async def test_a_cancellation_between_two_attempts_compensates(form, tmp_path):
    agency.lost.add("book hotel")
    async with running(holiday, form, tmp_path) as trip:
        await trip.cluster.advance(5)
        await trip.task.cancel()
        await trip.cluster.advance(5)
    assert agency.log == [*BOOKED, *UNDONE]


async def test_a_dead_letter_keeps_its_block_open_after_a_cancellation_until_it_is_retried(form, tmp_path):
    agency.errors["book flight"] = NotDone("busy")
    async with running(holiday, form, tmp_path) as trip:
        await trip.cluster.advance("1h")
        await trip.task.cancel()
        assert (await trip.task.status()).state == "cancelled"
        if form == "workflow":  # a handler is still being retried, so it has compensated at once
            assert agency.log == BOOKED
            await trip.retry()
    assert agency.log == [*BOOKED, *UNDONE]


async def fail_for_good(trip):
    """Make a dead letter of an open block. The outage is over afterwards, so a retry could complete the block."""
    agency.errors["book flight"] = NotDone("busy")
    await trip.cluster.advance("1h")
    assert (await trip.task.wait()).state == "failed"
    agency.errors.clear()


@pytest.mark.parametrize("in_bulk", [False, True])
@pytest.mark.parametrize("crashes", [False, True])
async def test_no_retry_completes_a_block_that_was_cancelled_as_a_dead_letter(tmp_path, in_bulk, crashes):
    async with running(holiday, "workflow", tmp_path) as trip:
        team = trip.cluster.client
        await fail_for_good(trip)
        if in_bulk:
            assert (await team.cancel_tasks(state="failed")).tasks == [trip.task.token]
        else:
            assert (await trip.task.cancel()).state == "cancelled"
        if crashes:
            await trip.crash()

        with pytest.raises(Refused, match="dead-letters retry"):
            await trip.task.retry_failed()
        assert (await team.retry_tasks(tokens=[trip.task.token])).retried == 0
        await trip.cluster.retry_dead_letters(agent=trip.agent)
        await trip.cluster.advance(5)
        assert trip.cluster["budget/it"].reserved == 0
        assert not trip.failure
    assert agency.log == [*BOOKED, *UNDONE]
    assert agency.outcomes == ["cancelled"]


async def test_a_pause_leaves_a_dead_letter_retryable_and_a_cancellation_leaves_a_finished_block(tmp_path):
    async with running(holiday, "workflow", tmp_path) as trip:
        await fail_for_good(trip)
        assert (await trip.task.pause()).state == "failed"
        await trip.retry()
        assert (await trip.task.wait()).state == "done"
        assert (await trip.task.cancel()).state == "done"
        assert (await trip.cluster.client.cancel_tasks(tokens=[trip.task.token])).tasks == []
    assert agency.log == [*BOOKED, "book flight"]


async def test_a_rollback_during_the_compensation_repeats_no_step(form, tmp_path):
    agency.errors.update({"book flight": StepFailed("full"), "cancel car": ConnectionError("down")})
    async with running(holiday, form, tmp_path, durability="epoch") as trip:
        await trip.cluster.advance(5)
        await trip.cluster.crash("p1")
        agency.errors.clear()
        await trip.cluster.restore()
        await trip.cluster.advance(90)
        assert trip.cluster["budget/it"].reserved == 0
    assert agency.log == [*BOOKED, *UNDONE]


# --- timeouts ---------------------------------------------------------------------------------------------------------


async def test_a_deadline_inside_the_block_is_final(form, tmp_path):
    async def program(ctx, planner):
        async with ctx.saga() as saga, asyncio.timeout(0.05):
            await booking(saga, "car")
            await ctx.sleep("1h")

    async with running(program, form, tmp_path) as trip:
        await until(lambda: agency.outcomes)
        assert not trip.failure
    assert agency.log == ["book car", "cancel car"]
    assert agency.outcomes == [COMPENSATED]


async def test_no_retry_continues_a_block_that_a_deadline_around_it_has_compensated(form, tmp_path):
    async def program(ctx, planner):
        async with asyncio.timeout(None) as deadline, ctx.saga() as saga:
            await booking(saga, "car")
            deadline.reschedule(asyncio.get_running_loop().time() + 0.05)
            await booking(saga, "flight", retry=Retry(attempts=1000, backoff=Backoff(first=1)))

    agency.errors["book flight"] = NotDone("busy")
    async with running(program, form, tmp_path) as trip:
        await until(lambda: trip.failure)
        agency.errors.clear()
        await trip.retry(confirm=True)
        await until(lambda: trip.failure)
        assert "TimeoutError" in trip.failure
    assert agency.log == ["book car", "cancel car"]


async def test_a_block_stays_compensated_when_a_retry_avoids_its_error(form, tmp_path):
    """The first attempt rejects the block and then fails. The second one's code has no reason to reject it."""
    has_reason = True

    async def program(ctx, planner):
        nonlocal has_reason
        try:
            async with ctx.saga() as saga:
                await booking(saga, "car")
                if has_reason:
                    raise Rejected("too dear")  # noqa: TRY301 - the block must see it
        except Rejected:
            has_reason = False
            await ctx.step(book, "train", idempotent=True)

    agency.errors["book train"] = ConnectionError("down")
    async with running(program, form, tmp_path) as trip:
        await agency.reached("book train")
        agency.errors.clear()
        await trip.cluster.advance(30)
    assert agency.held == {"train"}


async def test_a_retry_that_rejects_before_an_earlier_attempts_action_does_not_end_as_rejected(form, tmp_path):
    async def program(ctx, planner):
        async with ctx.saga() as saga:
            if ctx.attempt > 1:
                raise Rejected("too late")
            await booking(saga, "car")
            raise ConnectionError("down")

    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(5)
        assert "an earlier attempt has finished book, which this attempt has not reached" in trip.failure


async def test_an_edit_that_holds_the_turn_compensates_nothing(form, tmp_path):
    items = ["car", "hotel"]

    async def program(ctx, planner):
        async with ctx.saga() as saga:
            for item in items:
                await booking(saga, item)
            await ctx.sleep("1h")

    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(5)
        items[1] = "tent"
        await trip.crash()
        await trip.cluster.advance("2h")
        assert not agency.outcomes
        items[1] = "hotel"
        await trip.crash()
        await trip.cluster.advance("2h")
    assert agency.log == ["book car", "book hotel"]
    assert agency.outcomes == ["done"]


# --- calls ------------------------------------------------------------------------------------------------------------


async def car_then_budget(ctx, planner):
    async with ctx.saga() as saga:
        await booking(saga, "car")
        await reservation(saga)


async def test_a_rejected_call_is_not_compensated(form, tmp_path):
    agency.errors["reserve budget"] = Rejected("no money")
    async with running(car_then_budget, form, tmp_path) as trip:
        await trip.cluster.advance(1)
    assert agency.log == ["book car", "cancel car"]
    assert agency.outcomes == ["rejected: no money"]


async def test_a_call_that_was_cancelled_in_time_is_not_compensated(form, tmp_path):
    agency.delay("reserve budget")
    async with running(car_then_budget, form, tmp_path) as trip:
        await agency.reached("reserve budget")
        await trip.task.cancel()
        await until(lambda: agency.outcomes)
    assert agency.log == ["book car", "cancel car"]


async def test_a_call_that_commits_after_the_block_has_failed_is_compensated(form, tmp_path):
    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await asyncio.gather(reservation(saga), booking(saga, "flight"))

    answers = agency.delay("reserve budget")
    agency.errors["book flight"] = StepFailed("full")
    async with running(program, form, tmp_path) as trip:
        await until(lambda: trip.cluster.participants["p1"]._driver.roster.get(trip.agent).turn.context.run.errors_seen)
        answers.set()
        await trip.cluster.advance(1)
        assert trip.cluster["budget/it"].reserved == 0
    assert agency.log == ["reserve budget", "release budget"]


async def test_a_callee_that_is_a_dead_letter_may_still_commit_so_the_block_waits_for_it(form, tmp_path):
    agency.errors["reserve budget"] = KeyError("bug")
    async with running(car_then_budget, form, tmp_path) as trip:
        await trip.cluster.advance("1h")
        assert "CallFailed" in (trip.failure or trip.cluster.participant_of(trip.agent).retrying[0].reason)
        agency.errors.clear()
        await trip.task.retry_failed()
        await trip.cluster.advance("2m")
    assert agency.log == ["book car", "reserve budget"]
    assert agency.outcomes == ["done"]


# --- compensations that fail for good ---------------------------------------------------------------------------------

REFUSALS = {
    "failed step": ("cancel car", StepFailed("locked"), "book, Reserve to budget/it"),
    "rejected step": ("cancel car", Rejected("locked"), "book, Reserve to budget/it"),
    "rejected call": ("release budget", Rejected("locked"), "Reserve to budget/it"),
}


@pytest.mark.parametrize("refusal", REFUSALS)
@pytest.mark.parametrize("cause", ["error", "cancellation", "error, then cancellation"])
async def test_a_refused_compensation_waits_for_an_operator(form, tmp_path, cause, refusal):
    """The first retry comes too early, and the second one after the cause is fixed. Neither tries the flight again."""
    service, error, standing = REFUSALS[refusal]
    agency.errors[service] = error
    agency.errors["book flight"] = NotDone("busy") if cause == "cancellation" else StepFailed("full")
    refuses = agency.delay(service)
    async with running(holiday, form, tmp_path) as trip:
        await agency.reached("book flight" if cause == "cancellation" else service)
        if cause != "error":
            await trip.task.cancel()
        refuses.set()
        await trip.cluster.advance(5)
        assert f"a saga has not compensated {standing}." in trip.failure
        assert "locked" in trip.failure
        assert (await trip.task.status()).counts.failed
        flights = len(agency.tokens["book flight"])

        await trip.retry()
        assert f"a saga has not compensated {standing}." in trip.failure
        agency.errors.clear()
        await trip.retry()
        assert not trip.failure
        assert trip.cluster["budget/it"].reserved == 0
    assert agency.held == set()
    assert len(agency.tokens["book flight"]) == flights


async def test_a_refused_compensation_cannot_be_caught(form, tmp_path):
    async def program(ctx, planner):
        try:
            await holiday(ctx, planner)
        except BaseException:  # noqa: BLE001 - the worst that a program can do
            return

    agency.errors.update({"book flight": StepFailed("full"), "cancel car": StepFailed("locked")})
    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(5)
        assert "has not compensated" in trip.failure


# --- branches ---------------------------------------------------------------------------------------------------------


async def in_task_group(*branches):
    async with asyncio.TaskGroup() as group:
        for branch in branches:
            group.create_task(branch)


TOGETHER = pytest.mark.parametrize("together", [in_task_group, asyncio.gather], ids=["TaskGroup", "gather"])


@TOGETHER
async def test_a_failing_branch_ends_the_retries_of_another_and_waits_for_a_third(form, tmp_path, together):
    async def program(ctx, planner):
        async with ctx.saga() as saga:
            forever = Retry(attempts=1000, backoff=Backoff(first=1))
            await together(booking(saga, "car"), booking(saga, "hotel", retry=forever), booking(saga, "flight"))

    agency.errors.update({"book flight": StepFailed("full"), "book hotel": NotDone("busy")})
    answers = agency.delay("book car")
    async with running(program, form, tmp_path) as trip:
        await agency.reached("book flight")
        for _ in range(200):
            await asyncio.sleep(0)
        assert not agency.log
        answers.set()
        del agency.errors["book hotel"]
        await trip.cluster.advance(30)
    assert agency.log == ["book car", "cancel car"]
    assert agency.outcomes == [COMPENSATED]


@TOGETHER
@pytest.mark.parametrize("ending", ["rejection", "cancellation"])
async def test_a_turn_does_not_end_before_the_blocks_of_all_its_branches(form, tmp_path, together, ending):
    async def hold(ctx, item, duration):
        async with ctx.saga() as saga:
            await booking(saga, item)
            await ctx.sleep(duration)
            raise Rejected("too dear")

    async def program(ctx, planner):
        await together(hold(ctx, "car", "1d"), hold(ctx, "hotel", "1h"))

    agency.errors["cancel car"] = ConnectionError("down")
    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(5)
        if ending == "cancellation":
            await trip.task.cancel()
        await trip.cluster.advance(5 if ending == "cancellation" else 3600)
        assert agency.held == {"car"}
        await trip.crash()
        agency.errors.clear()
        await trip.cluster.advance(90)
        assert not trip.failure
    assert agency.held == set()


async def test_an_outer_block_compensates_a_completed_inner_one_and_survives_a_rejected_one(form, tmp_path):
    async def program(ctx, planner):
        async with ctx.saga() as outer:
            await booking(outer, "car")
            with suppress(Rejected):
                async with ctx.saga() as inner:
                    await booking(inner, "tent")
                    await booking(inner, "flight")
            async with ctx.saga() as inner:
                await booking(inner, "hotel")
                await booking(outer, "train")
            await booking(outer, "flight")

    agency.errors["book flight"] = StepFailed("full")
    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(1)
    assert agency.log == [
        *("book car", "book tent", "cancel tent", "book hotel", "book train"),
        *("cancel train", "cancel hotel", "cancel car"),
    ]


# --- children and transactions ----------------------------------------------------------------------------------------


@workflow
async def stay(ctx: WorkflowContext) -> None:
    async with ctx.saga() as saga:
        await booking(saga, "hotel")
        await ctx.sleep("1h")
        await booking(saga, "flight")


@pytest.mark.parametrize("ending", ["rejection", "cancellation"])
async def test_a_parent_and_its_child_each_compensate_their_own_steps(tmp_path, ending):
    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await booking(saga, "car")
            await ctx.call_workflow(stay, "ann")

    agency.errors["book flight"] = StepFailed("full")
    async with running(program, "workflow", tmp_path, hosts=[stay]) as trip:
        await trip.cluster.advance(5)
        if ending == "cancellation":
            await trip.task.cancel()
        await trip.cluster.advance("2h")
    assert sorted(agency.log) == ["book car", "book hotel", "cancel car", "cancel hotel"]


async def test_a_step_that_runs_a_child_is_compensated_like_any_other(tmp_path):
    async def program(ctx, planner):
        async def book_stay(item: str) -> None:
            await ctx.call_workflow(stay, "ann")

        async with ctx.saga() as saga:
            await saga.step(book_stay, "hotel", idempotent=True, compensate=cancel)
            raise Rejected("too dear")

    async with running(program, "workflow", tmp_path, hosts=[stay]) as trip:
        await trip.cluster.advance("2h")
    assert agency.log == ["book hotel", "book flight", "cancel hotel"]


async def test_a_transaction_is_compensated_by_another(form, tmp_path):
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/books.db", poolclass=sqlalchemy.NullPool)
    with engine.begin() as connection:
        connection.exec_driver_sql("create table entries (ref text, cents int)")

    @transaction(engine)
    def debit(connection, ref: str, cents: int) -> None:
        connection.exec_driver_sql("insert into entries values (?, ?)", (ref, -cents))

    @transaction(engine)
    def credit(connection, ref: str, cents: int) -> None:
        connection.exec_driver_sql("insert into entries select ref, -cents from entries where ref = ?", (ref,))

    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await saga.step(debit, "r1", cents=5, compensate=credit)
            await booking(saga, "flight")

    agency.errors["book flight"] = StepFailed("full")
    async with running(program, form, tmp_path / "local"):
        await until(lambda: agency.outcomes)
    with engine.begin() as connection:
        assert connection.exec_driver_sql("select cents from entries").scalars().all() == [-5, 5]


# --- the agent's books ------------------------------------------------------------------------------------------------


async def test_a_compensated_block_does_not_make_its_turn_half_done(tmp_path):
    async def program(ctx, planner):
        planner.spent += 1
        with pytest.raises(Rejected):
            await holiday(ctx, planner)
        raise ConnectionError("an unrelated outage")

    agency.errors["book flight"] = StepFailed("full")
    async with running(program, "handler", tmp_path) as trip:
        await trip.cluster.advance(1)
        assert not trip.cluster.participants["p1"]._driver.roster.get(trip.agent).retries.half_done
        await trip.cluster.advance("1h")
        assert "ConnectionError" in trip.failure
        assert "state does not show" not in trip.failure
    assert agency.log == [*BOOKED, *UNDONE]
