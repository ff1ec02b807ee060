"""An operator can always finish a saga, and each decision applies to what the operator has seen."""

import pytest

from cleancut import DidNotHappen, Happened, NotDone, Refused, Rejected, StepFailed, WorkflowContext, workflow
from tests.integration.in_process.sagas.agency import Note, agency, book, booking, cancel, running

DOWN = ConnectionError("no such host")


async def rejected_holiday(ctx, planner):
    async with ctx.saga() as saga:
        for item in ("car", "hotel", "flight"):
            await booking(saga, item, name=item)
        raise Rejected("not paid")


# --- a compensation that keeps failing --------------------------------------------------------------------------------


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_compensation_that_keeps_failing_is_listed_and_can_be_ended(form, tmp_path, is_cancelled):
    agency.errors["cancel hotel"] = DOWN
    async with running(rejected_holiday, form, tmp_path) as trip:
        client = trip.cluster.client
        await trip.cluster.advance(1)
        assert not await client.blocked_turns(), "a short outage needs no operator"
        if is_cancelled:
            await trip.task.cancel()
        await trip.cluster.advance("2h")
        (turn,) = await client.blocked_turns()
        assert "the compensation cancel keeps failing" in turn.reason
        assert {effect.name for effect in turn.effects if effect.finished} == {"car", "hotel"}

        await trip.cluster.advance("10m")  # further attempts do not outdate the preview
        assert (await client.end_turns([turn], why="the hotel has closed")).turns
        agency.errors.clear()
        await trip.cluster.advance("10m")
        assert not await client.blocked_turns(agent=trip.agent)
    assert agency.held == {"car", "hotel"}


@pytest.mark.parametrize("error", [DOWN, NotDone("busy")], ids=repr)
async def test_an_end_names_the_attempt_that_is_running_and_allows_no_other(form, tmp_path, error):
    agency.errors["cancel hotel"] = error
    async with running(rejected_holiday, form, tmp_path) as trip:
        client = trip.cluster.client
        await trip.cluster.advance("1m")
        answers = agency.delay("cancel hotel")
        attempts = agency.tokens["cancel hotel"]
        attempts.clear()
        try:
            trip.cluster.clock.move_to(trip.cluster.clock.now() + 90 * 10**9)
            await agency.reached("cancel hotel")
            (turn,) = (await client.end_turns(await client.blocked_turns())).turns
        finally:
            answers.set()
        assert [effect.name for effect in turn.effects if not effect.finished] == ["cancel"]

        await trip.cluster.advance(1)
        agency.errors.clear()
        await trip.cluster.advance("10m")
        assert len(attempts) == 1
    assert agency.held == {"car", "hotel"}


async def test_a_cancelled_task_lists_only_what_its_saga_has_left(form, tmp_path):
    async def program(ctx, planner):
        await ctx.step(book, "visa")
        async with ctx.saga() as saga:
            for item in ("car", "hotel", "flight"):
                await booking(saga, item)
            await ctx.sleep("1h")

    agency.errors["cancel hotel"] = StepFailed("too late")
    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(1)
        await trip.task.cancel()
        await trip.cluster.advance(5)
        standing = {effect.arguments for effect in (await trip.task.status()).effects}
        assert standing == {repr((item,)) for item in agency.held}
        assert agency.held == {"visa", "car", "hotel"}
        for letter in trip.cluster.dead_letters:
            assert letter.standing == ("book('hotel')", "book('car')")

        agency.errors.clear()
        await trip.retry()
        assert [effect.arguments for effect in (await trip.task.status()).effects] == ["('visa',)"]


@pytest.mark.parametrize("has_begun", [False, True])
async def test_an_end_outlives_a_restore(form, tmp_path, has_begun):
    agency.errors["cancel hotel"] = DOWN

    async def program(ctx, planner):
        await ctx.sleep("1m")
        await rejected_holiday(ctx, planner)

    async with running(program, form, tmp_path, durability="epoch") as trip:
        cluster = trip.cluster
        await cluster.advance("2m" if has_begun else 1)
        before_the_end = await cluster.epoch()
        await cluster.advance("1h")
        await cluster.client.end_turns(await cluster.client.blocked_turns(), why="undone by hand")
        agency.errors.clear()
        await cluster.restore(before_the_end)
        if form == "handler":
            await cluster.send(trip.agent, Note())
        await cluster.advance("1h")
        assert not await cluster.client.blocked_turns(agent=trip.agent)
        assert form == "workflow" or cluster[trip.agent].notes == ["noted"]
    assert agency.log == ["book car", "book hotel", "book flight", "cancel flight"]


# --- dropping a dead letter -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("errors", "standing"),
    [
        ({"book flight": NotDone("busy")}, ("hotel", "car")),
        ({"book flight": DOWN}, ("flight", "hotel", "car")),
        ({"cancel hotel": StepFailed("too late")}, ("hotel", "car")),
    ],
    ids=repr,
)
async def test_a_dead_letter_is_dropped_only_with_the_list_of_what_stands(tmp_path, errors, standing):
    agency.errors.update(errors)
    async with running(rejected_holiday, "workflow", tmp_path) as trip:
        await trip.cluster.advance("1h")
        await trip.crash()
        (letter,) = trip.cluster.dead_letters
        assert letter.standing == standing
        for unconfirmed in (None, {letter.id: standing[1:]}):
            with pytest.raises(Refused, match=f"whose actions stand: {', '.join(standing)}"):
                await trip.cluster.drop_dead_letters(standing=unconfirmed)
        assert await trip.cluster.drop_dead_letters(standing={letter.id: standing}) == 1


async def test_a_parent_is_compensated_after_the_dead_letter_of_its_child_was_dropped(tmp_path):
    @workflow
    async def stay(ctx: WorkflowContext) -> None:
        async with ctx.saga() as saga:
            await booking(saga, "hotel")
            raise Rejected("no room")

    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await booking(saga, "car")
            await ctx.call_workflow(stay, "ann")

    agency.errors["cancel hotel"] = StepFailed("too late")
    async with running(program, "workflow", tmp_path, hosts=[stay]) as trip:
        await trip.cluster.advance("1h")
        (child,) = (letter for letter in trip.cluster.dead_letters if letter.agent == "stay/ann")
        await trip.cluster.drop_dead_letters(agent=child.agent, standing={child.id: child.standing})
        await trip.task.cancel()
        await trip.retry()
    assert agency.held == {"hotel"}


async def test_a_dead_letter_whose_saga_has_completed_is_dropped_as_usual(tmp_path):
    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await booking(saga, "car")
        raise KeyError("a bug")

    async with running(program, "workflow", tmp_path) as trip:
        await trip.cluster.advance("1h")
        assert await trip.cluster.drop_dead_letters() == 1


# --- decisions about a step in doubt ----------------------------------------------------------------------------------


async def test_a_repeated_decision_does_not_apply_to_the_attempt_that_it_has_allowed(form, tmp_path):
    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await saga.step(book, "car", compensate=cancel)

    agency.lost.add("book car")
    async with running(program, form, tmp_path) as trip:
        cluster = trip.cluster
        await cluster.advance("1m")
        (first,) = await cluster.effects.entries()
        await cluster.settle(first.token, DidNotHappen(), attempt=first.attempt)
        await cluster.advance("1m")
        for decision in (DidNotHappen(), Happened("car 7")):
            with pytest.raises(Refused, match="about an earlier attempt"):
                await cluster.settle(first.token, decision, attempt=first.attempt)
        await cluster.advance("1m")
        assert len(agency.tokens["book car"]) == 2

        (second,) = await cluster.effects.entries()
        assert (first.releases, second.releases) == (0, 1)
        for _ in range(2):  # its response may be lost
            await cluster.settle(second.token, Happened("car 7"), attempt=second.attempt)
        await cluster.advance(1)
    assert agency.outcomes == ["done"]


async def book_flight(ctx, planner):
    async with ctx.saga() as saga:
        await booking(saga, "car")
        agency.outcomes.append(await booking(saga, "flight"))


async def test_the_result_for_a_dead_letter_must_have_its_type(tmp_path):
    agency.errors["book flight"] = DOWN
    async with running(book_flight, "workflow", tmp_path) as trip:
        await trip.cluster.advance("1h")
        (step,) = await trip.cluster.effects.entries()
        with pytest.raises(Exception, match="expected str"):
            await trip.cluster.settle(step.token, Happened(12))
        await trip.cluster.settle(step.token, Happened("12"))
        await trip.retry()
    assert agency.outcomes == ["12", "done"]


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_result_whose_type_could_not_be_checked_is_asked_for_again(tmp_path, is_cancelled):
    agency.errors["book flight"] = DOWN
    async with running(book_flight, "workflow", tmp_path) as trip:
        await trip.cluster.advance("1h")
        await trip.crash()
        (step,) = await trip.cluster.effects.entries()
        await trip.cluster.settle(step.token, Happened(12))
        if is_cancelled:
            await trip.task.cancel()
        await trip.retry()
        if not is_cancelled:
            await trip.crash()
            await trip.cluster.advance(1)
            (turn,) = await trip.cluster.client.blocked_turns()
            assert "a result that does not fit its type" in turn.reason
            await trip.cluster.settle(step.token, Happened("12"))
            await trip.cluster.advance(1)
    assert agency.outcomes == (["cancelled"] if is_cancelled else ["12", "done"])
    assert agency.log == (["book car", "cancel flight", "cancel car"] if is_cancelled else ["book car"])
