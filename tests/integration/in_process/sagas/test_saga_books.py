"""A saga undoes exactly what has happened: once, and with the values that it had. A bank's own books decide."""

import asyncio
from contextlib import nullcontext, suppress
from decimal import Decimal
from functools import partial

import pytest

from cleancut import (
    Agent,
    Backoff,
    CallCancelled,
    Context,
    Happened,
    NotDone,
    Rejected,
    Retry,
    Saga,
    StepFailed,
    current,
    handler,
)
from cleancut.testing import Cluster
from participant.agents.steps import rules
from participant.runtime.execution.calls import calls
from tests.integration.in_process.sagas.agency import (
    Budget,
    Go,
    Release,
    Reserve,
    agency,
    book,
    booking,
    cancel,
    reservation,
    running,
)
from tests.integration.in_process.sagas.agency import trip as agency_trip

PATIENT = Retry(attempts=100, backoff=Backoff(first=10, maximum=10))
BANK: list[int] = []
SETTINGS = {}
"""What a deploy or an outage changes."""


@pytest.fixture(autouse=True)
def empty_bank():
    BANK.clear()
    SETTINGS.clear()
    SETTINGS.update(fee=500, errors=[])


async def charge(cents: int) -> None:
    BANK.append(cents)


async def refund(cents: int) -> None:
    error = SETTINGS["errors"].pop() if SETTINGS["errors"] else None
    if not isinstance(error, NotDone):
        BANK.append(-cents)
    if error is not None:
        raise error


# --- arguments --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("crashes", [False, True])
async def test_a_request_that_is_filled_again_is_compensated_with_each_of_its_values(form, tmp_path, crashes):
    async def book_night(request: dict, token: str) -> None:
        await book(request["night"], token)

    async def release_night(request: dict, token: str) -> None:
        await cancel(request["night"], token)

    async def program(ctx, planner):
        request = {}
        async with ctx.saga() as saga:
            for request["night"] in ("monday", "tuesday"):
                await saga.step(book_night, request, idempotent=True, compensate=release_night)
            await ctx.sleep("1h")
            raise Rejected("no visa")

    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(1)
        if crashes:
            await trip.crash()
        await trip.cluster.advance("2h")
    assert agency.log == ["book monday", "book tuesday", "cancel tuesday", "cancel monday"]


@pytest.mark.parametrize("durability", ["turn", "epoch"])
async def test_a_new_price_changes_no_refund(form, tmp_path, durability):
    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await saga.step(charge, SETTINGS["fee"], intent="order 7", compensate=refund)
            await saga.call(Budget.on_reserve, "it", Reserve(500), compensate=Release(SETTINGS["fee"]))
            await ctx.sleep("1h")

    async with running(program, form, tmp_path, durability=durability) as trip:
        await trip.cluster.advance(1)
        await trip.cluster.crash("p1")
        SETTINGS["fee"] = 900
        await (trip.cluster.resume() if durability == "turn" else trip.cluster.restore())
        await trip.cluster.advance(1)
        await trip.task.cancel()
        await trip.cluster.advance(10)
        assert trip.cluster["budget/it"].reserved == 0
    assert BANK == [500, -500]


@pytest.mark.parametrize(("error", "charged"), [(NotDone("busy"), 900), (ConnectionError("no answer"), 500)], ids=repr)
async def test_a_step_takes_new_arguments_only_if_it_has_not_happened_with_the_old(form, tmp_path, error, charged):
    async def charge_after_outage(cents: int) -> None:
        if SETTINGS["fee"] == 500:
            raise error
        BANK.append(cents)

    async def program(ctx, planner):
        async with ctx.saga() as saga:
            options = {"intent": "order 7", "idempotent": True, "retry": PATIENT}
            await saga.step(charge_after_outage, SETTINGS["fee"], compensate=refund, **options)
            raise Rejected("sold out")

    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(1)
        await trip.cluster.crash("p1")
        SETTINGS["fee"] = 900
        await trip.cluster.resume()
        await trip.cluster.advance(60)
    assert [charged, -charged] == BANK


@pytest.mark.parametrize("is_bound", [False, True])
async def test_a_loop_variable_in_a_compensation_is_refused_unless_it_is_bound(tmp_path, is_bound):
    async def program(ctx, planner):
        async with ctx.saga() as saga:
            for cents in (5, 7):

                async def refund_last() -> None:
                    await refund(cents)  # noqa: B023 - the mistake

                compensation = partial(refund, cents) if is_bound else refund_last
                await saga.step(partial(charge, cents), compensate=compensation)
            raise Rejected("sold out")

    async with running(program, "workflow", tmp_path) as trip:
        await trip.cluster.advance(1)
        assert ("reads the variable cents" in trip.failure) is not is_bound
    assert ([5, 7, -7, -5] if is_bound else [5, 7]) == BANK


@pytest.mark.parametrize(("is_lost", "result"), [(False, "car 7"), (True, None)])
async def test_a_compensation_may_ask_for_the_token_and_the_result_of_its_action(form, tmp_path, is_lost, result):
    seen = []
    agency.lost.update(["book car"] * is_lost)

    async def give_back(item: str, token: str, action_token: str, action_result: str | None) -> Decimal:
        seen.append((token, action_token, action_result))
        return object()  # nothing reads it, so it need not fit its annotation, or be savable

    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await saga.step(book, "car", idempotent=True, retry=Retry(attempts=1), compensate=give_back)
            await ctx.sleep("1h")
            raise Rejected("no visa")

    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance("2h")
        assert not trip.failure
    ((own_token, action_token, action_result),) = seen
    assert own_token != action_token == agency.tokens["book car"][0]
    assert action_result == result


# --- what has happened ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("crashes", [False, True])
async def test_a_step_whose_attempts_all_did_nothing_is_not_compensated(form, tmp_path, crashes):
    agency.errors["book flight"] = NotDone("connection refused")

    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await booking(saga, "car")
            await booking(saga, "flight", retry=PATIENT)

    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(25)
        if crashes:
            await trip.crash()
        await trip.task.cancel()
        await trip.cluster.advance(60)
    assert agency.log == ["book car", "cancel car"]


@pytest.mark.parametrize("has_charged", [False, True])
@pytest.mark.parametrize("depth", [1, 2])
async def test_a_refused_step_is_compensated_if_a_step_inside_it_has_acted(form, tmp_path, has_charged, depth):
    agency.errors["book flight"] = StepFailed("full")

    async def buy_ticket(cents: int, depth: int) -> None:
        if depth > 1:
            await current().step(buy_ticket, cents, depth - 1, idempotent=True)
        if has_charged:
            await current().step(charge, cents)
        await current().step(book, "flight", idempotent=True)

    async def refund_ticket(cents: int, depth: int) -> None:
        await refund(cents)

    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await saga.step(buy_ticket, 500, depth, idempotent=True, compensate=refund_ticket)

    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(1)
        assert not trip.failure
    assert ([500, -500] if has_charged else []) == BANK


@pytest.mark.parametrize("has_inner_block", [False, True])
async def test_a_block_does_not_complete_with_half_a_step_standing(tmp_path, has_inner_block):
    async def buy_ticket(cents: int) -> None:
        await current().step(charge, cents)
        raise StepFailed("full")

    async def program(ctx, planner):
        async with ctx.saga() as saga:
            with suppress(StepFailed, Rejected):
                async with ctx.saga() if has_inner_block else nullcontext(saga) as block:
                    await block.step(buy_ticket, 500, idempotent=True, compensate=refund)
            await booking(saga, "train")

    async with running(program, "workflow", tmp_path) as trip:
        await trip.cluster.advance(1)
        assert ("Put the step into an inner" in trip.failure) is not has_inner_block
    assert ([500, -500] if has_inner_block else [500]) == BANK


# --- repeating a compensation -----------------------------------------------------------------------------------------


def rejected_charge(**options):
    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await saga.step(charge, 500, compensate=refund, **options)
            raise Rejected("sold out")

    return program


async def test_a_refund_whose_answer_is_lost_waits_in_doubt(form, tmp_path):
    SETTINGS["errors"] = [ConnectionError("the answer is lost")]
    async with running(rejected_charge(), form, tmp_path) as trip:
        await trip.cluster.advance("1h")
        (step,) = await trip.cluster.effects.entries()
        assert (step.name, agency.outcomes) == ("refund", [])
        await trip.cluster.settle(step.token, Happened())
        await trip.cluster.advance(1)
    assert BANK == [500, -500]
    assert agency.outcomes == ["rejected: sold out"]


async def test_a_refund_that_did_nothing_is_repeated_also_after_a_crash(form, tmp_path):
    SETTINGS["errors"] = [NotDone("connection refused")] * 5
    async with running(rejected_charge(), form, tmp_path) as trip:
        await trip.cluster.advance(1)
        await trip.crash()
        await trip.cluster.advance("1h")
    assert BANK == [500, -500]


@pytest.mark.parametrize("option", ["idempotent", "idempotent_compensation"])
async def test_a_compensation_that_is_declared_idempotent_is_repeated(form, tmp_path, option):
    SETTINGS["errors"] = [ConnectionError("the answer is lost")]
    async with running(rejected_charge(**{option: True}), form, tmp_path) as trip:
        await trip.cluster.advance("1h")
    assert BANK == [500, -500, -500]
    assert agency.outcomes == ["rejected: sold out"]


# --- limits and the block's error -------------------------------------------------------------------------------------


async def test_a_turn_that_is_full_can_be_compensated(form, tmp_path, monkeypatch):
    monkeypatch.setattr(rules, "STEPS_PER_TURN_MAX", 1)
    monkeypatch.setattr(calls, "CALLS_PER_TURN_MAX", 1)

    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await reservation(saga)
            await booking(saga, "car")
            raise Rejected("no visa")

    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(1)
    assert agency.log == ["reserve budget", "book car", "cancel car", "release budget"]


async def test_the_blocks_error_names_its_action_and_hides_its_cause(form, tmp_path, caplog):
    agency.errors["book flight"] = StepFailed("no such account: k-123")
    errors = []

    async def program(ctx, planner):
        try:
            async with ctx.saga() as saga:
                await booking(saga, "flight", name="flight")
        except Saga.Rejected as error:
            errors.append(error)

    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(1)
    (error,) = errors
    assert error.action == "flight"
    assert "k-123" not in str(error)
    assert "k-123" in str(error.__cause__)
    assert "k-123" in caplog.text


# --- rollbacks and undo -----------------------------------------------------------------------------------------------


async def reserve_in_step() -> None:
    await current().call("budget/it", Reserve(5))


async def release_in_step() -> None:
    await current().call("budget/it", Release(5))


@pytest.mark.parametrize("is_refunding", [False, True])
@pytest.mark.parametrize("nests", [False, True])
async def test_a_cancellation_waits_for_the_calls_that_a_rollback_has_undone(form, tmp_path, nests, is_refunding):
    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await booking(saga, "car")
            if nests:
                await saga.step(reserve_in_step, idempotent=True, compensate=release_in_step)
            else:
                await reservation(saga)
            await booking(saga, "flight")
            await ctx.sleep("1d")

    async with running(program, form, tmp_path, durability="epoch") as trip:
        await trip.cluster.advance(1)
        if is_refunding:
            agency.errors["cancel flight"] = ConnectionError("down")
            await trip.task.cancel()
            await trip.cluster.advance(1)
        await trip.cluster.crash("p1")
        agency.errors.clear()
        agency.budget_pause = 30  # longer than a replay waits for anything else
        await trip.cluster.restore()
        await trip.task.cancel()
        await trip.cluster.advance(90)
        assert not trip.failure
        assert trip.cluster["budget/it"].reserved == 0
    assert agency.log[-3:] == ["cancel flight", "release budget", "cancel car"]
    assert not agency.held


class Traveller(Agent, kind="traveller", undo=10):
    @handler
    async def on_go(self, ctx: Context, go: Go) -> None:
        async with ctx.saga() as saga:
            await booking(saga, "car")
            await booking(saga, "flight")


async def test_a_request_after_an_undo_takes_no_result_that_was_compensated(tmp_path):
    agency.errors["book flight"] = StepFailed("full")
    async with Cluster(hosts=[Traveller], local=tmp_path) as cluster:
        with pytest.raises(Saga.Rejected):
            await cluster.client.call("traveller/ann", Go(), token="first")
        await cluster.client.undo("traveller/ann", "first")
        agency.errors.clear()
        await cluster.client.call("traveller/ann", Go(), token="second")
    assert agency.held == {"car", "flight"}


@pytest.mark.parametrize("iterations", range(0, 24, 2))
async def test_a_saga_that_is_refused_and_cancelled_at_once_has_one_result(tmp_path, iterations):
    agency.errors["book car"] = StepFailed("sold out")
    answers = agency.delay("book car")

    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await booking(saga, "car")

    async with running(program, "workflow", tmp_path) as trip:
        client = trip.cluster.client
        await agency.reached("book car")
        waiting = asyncio.ensure_future(trip.handle.result())
        answers.set()
        for _ in range(iterations):
            await asyncio.sleep(0)
        await trip.task.cancel()
        first, by_name = await asyncio.gather(
            waiting, client.workflow(agency_trip, "ann").result(), return_exceptions=True
        )
    assert type(first) is type(by_name)
    assert isinstance(first, Rejected | CallCancelled)


async def test_a_call_that_was_in_flight_at_the_restored_epoch_is_answered_again(form, tmp_path):
    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await booking(saga, "car")
            await reservation(saga)
            await booking(saga, "flight")
            await ctx.sleep("1d")

    reserved = agency.delay("reserve budget")
    async with running(program, form, tmp_path, durability="epoch") as trip:
        await agency.reached("reserve budget")
        in_flight = await trip.cluster.epoch()
        reserved.set()
        await trip.cluster.advance(1)
        agency.errors["cancel flight"] = ConnectionError("down")
        await trip.task.cancel()
        await trip.cluster.advance(1)
        await trip.cluster.crash("p1")
        agency.errors.clear()
        await trip.cluster.restore(in_flight)
        await trip.cluster.advance(90)
        assert not trip.failure
        assert trip.cluster["budget/it"].reserved == 0
    assert agency.log[-3:] == ["cancel flight", "release budget", "cancel car"]


async def test_a_workflow_that_was_cancelled_before_it_ran_says_so_by_its_name(tmp_path):
    async with Cluster(hosts=[agency_trip], local=tmp_path) as cluster:
        handle = await cluster.client.start(agency_trip, "ann")
        await handle.cancel()
        for asked in (handle, cluster.client.workflow(agency_trip, "ann")):
            with pytest.raises(CallCancelled):
                await asked.result()
