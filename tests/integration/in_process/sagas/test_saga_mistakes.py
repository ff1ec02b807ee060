"""Each way to spell a saga works, or gets an error with its remedy."""

import asyncio
from contextlib import suppress

import pytest

from cleancut import Agent, BlockingContext, Context, DeadLetter, Rejected, StepFailed, handler
from cleancut.testing import Cluster
from tests.integration.in_process.sagas.agency import Go, Note, Release, Reserve, agency, book, booking, cancel, running

CHANGES = {
    "changed self.spent": lambda ctx, planner: setattr(planner, "spent", planner.spent + 5),
    "changed self.notes": lambda ctx, planner: planner.notes.append("booked"),
    "changed self.orders": lambda ctx, planner: planner.orders.update(car=5),
    "sent a message": lambda ctx, planner: ctx.send("planner/bob", Note()),
    "set or cancelled a timer": lambda ctx, planner: ctx.after(1, Note()),
    "emitted an output": lambda ctx, planner: ctx.emit("mail", "booked"),
}


def change_everything(ctx, planner):
    for change in CHANGES.values():
        change(ctx, planner)


@pytest.mark.parametrize("change", CHANGES)
async def test_a_handler_cannot_commit_what_it_has_changed_in_a_compensated_block(tmp_path, change):
    async def program(ctx, planner):
        planner.spent += 1
        planner.notes.append("asked")
        with suppress(Rejected):
            async with ctx.saga() as saga:
                await booking(saga, "car")
                CHANGES[change](ctx, planner)
                await booking(saga, "flight")

    agency.errors["book flight"] = StepFailed("full")
    async with running(program, "handler", tmp_path) as trip:
        await trip.cluster.advance(5)
        assert f"has {change} while a saga block was open" in trip.failure
        assert "Move it after the block" in trip.failure
        assert trip.cluster["planner/ann"].spent == 0
        assert not trip.cluster.sinks["mail"].values
    assert agency.held == set()


async def test_a_handler_commits_what_it_has_changed_around_a_compensated_block(tmp_path):
    async def program(ctx, planner):
        change_everything(ctx, planner)
        with suppress(Rejected):
            async with ctx.saga() as saga:
                await booking(saga, planner.notes[0])
                await booking(saga, "flight", intent=planner.orders["car"])
        change_everything(ctx, planner)

    agency.errors["book flight"] = StepFailed("full")
    async with running(program, "handler", tmp_path) as trip:
        await trip.cluster.advance(5)
        assert trip.cluster["planner/ann"].spent == 10


@pytest.mark.parametrize(("flight", "spent"), [(None, 5), (StepFailed("full"), 0)], ids=["completed", "rejected"])
async def test_changes_in_a_block_commit_with_it_or_are_dropped_with_its_rejection(tmp_path, flight, spent):
    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await booking(saga, "car")
            change_everything(ctx, planner)
            await booking(saga, "flight")

    if flight is not None:
        agency.errors["book flight"] = flight
    async with running(program, "handler", tmp_path) as trip:
        await trip.cluster.advance(5)
        assert not trip.failure
        assert trip.cluster["planner/ann"].spent == spent


async def test_an_agent_with_its_own_capture_is_checked_too():
    class Till(Agent, kind="till"):
        failure = DeadLetter()
        cents = 0

        def capture(self):
            return {"cents": self.cents}

        def restore(self, state):
            self.cents = state["cents"]

        @handler
        async def on_go(self, ctx: Context, go: Go) -> None:
            with suppress(Rejected):
                async with ctx.saga():
                    self.cents += 5
                    raise Rejected("no")

    async with Cluster(Till("main")) as cluster:
        await cluster.send("till/main", Go())
        await cluster.idle()
        assert "while a saga block was open" in cluster.dead_letters[0].reason
        assert cluster["till/main"].cents == 0


async def test_blocks_may_stand_between_commits(tmp_path):
    async def program(ctx, planner):
        for item in ("car", "flight", "hotel")[ctx.committed :]:
            with suppress(Rejected):
                async with ctx.saga() as saga:
                    await booking(saga, f"ticket for {item}")
                    await booking(saga, item)
            await ctx.commit()

    agency.errors["book flight"] = StepFailed("full")
    answers = agency.delay("book hotel")
    async with running(program, "handler", tmp_path) as trip:
        await agency.reached("book hotel")
        await trip.crash()
        answers.set()
        await trip.cluster.advance(5)
    assert agency.held == {"ticket for car", "car", "ticket for hotel", "hotel"}


async def test_the_compensation_gets_the_keywords_of_the_function_and_none_of_the_steps_options(form, tmp_path):
    received = []

    async def order(item: str, *, seats: int, timeout: int, key: str) -> None:
        received.append(("order", item, seats, timeout, key))

    def withdraw(item: str, *, seats: int, timeout: int, key: str) -> None:
        received.append(("withdraw", item, seats, timeout, key))

    async def program(ctx, planner):
        async with ctx.saga() as saga:
            await saga.step(order, "car", seats=2, timeout=9, key="k", name="rent", intent="car", compensate=withdraw)
            raise Rejected("no")

    async with running(program, form, tmp_path) as trip:
        await trip.cluster.advance(1)
    assert received == [("order", "car", 2, 9, "k"), ("withdraw", "car", 2, 9, "k")]


async def commits_inside(ctx, planner):
    async with ctx.saga():
        await ctx.commit()


async def used_after_its_block(ctx, planner):
    async with ctx.saga() as saga:
        pass
    await booking(saga, "car")


async def used_without_a_block(ctx, planner):
    await booking(ctx.saga(), "car")


async def entered_twice(ctx, planner):
    saga = ctx.saga()
    async with saga, saga:
        pass


async def plain_with(ctx, planner):
    with ctx.saga():
        pass


async def step_not_awaited(ctx, planner):
    async with ctx.saga() as saga:
        booking(saga, "car")


async def call_as_a_condition(ctx, planner):
    async with ctx.saga() as saga:
        assert saga.call("budget/it", Reserve(5), compensate=Release(5))


async def task_not_awaited(ctx, planner):
    async with ctx.saga() as saga:
        asyncio.ensure_future(saga.step(asyncio.sleep, 0.2, compensate=asyncio.sleep))  # noqa: RUF006


async def inside_a_step(ctx, planner):
    async def nested() -> None:
        async with ctx.saga():
            pass

    await ctx.step(nested, idempotent=True)


async def with_a_key(ctx, planner):
    async with ctx.saga() as saga:
        await booking(saga, "car", key="order 7")


async def compensation_with_other_parameters(ctx, planner):
    async with ctx.saga() as saga:
        await saga.step(book, "car", compensate=lambda: None)


async def compensation_is_no_function(ctx, planner):
    async with ctx.saga() as saga:
        await saga.step(book, "car", compensate=None)


async def compensation_is_no_message(ctx, planner):
    async with ctx.saga() as saga:
        await saga.call("budget/it", Reserve(5), compensate=cancel)


MISTAKES = {
    commits_inside: "commit before or after the block",
    used_after_its_block: "inside `async with ctx.saga() as saga:`",
    used_without_a_block: "inside `async with ctx.saga() as saga:`",
    entered_twice: "Call ctx.saga() for each block",
    plain_with: "write `async with ctx.saga() as saga:`",
    step_not_awaited: "book was never awaited. Add `await`",
    call_as_a_condition: "Reserve to budget/it was never awaited. Add `await`",
    task_not_awaited: "a task still awaits a step or a call. Add `await`",
    inside_a_step: "Open the block in the handler",
    with_a_key: "Remove key=",
    compensation_with_other_parameters: "must take the same arguments as step book",
    compensation_is_no_function: "take functions, not what they have returned",
    compensation_is_no_message: "takes a message as compensate=",
}


@pytest.mark.parametrize("program", MISTAKES, ids=lambda program: program.__name__)
async def test_a_mistake_fails_the_turn_with_its_remedy_before_anything_is_booked(tmp_path, program):
    async with running(program, "handler", tmp_path) as trip:
        await trip.cluster.advance("20m")
        assert MISTAKES[program] in trip.failure
    assert not agency.log


async def test_a_workflow_that_forgets_an_await_fails_too(tmp_path):
    async with running(step_not_awaited, "workflow", tmp_path) as trip:
        await trip.cluster.advance(1)
        assert MISTAKES[step_not_awaited] in trip.failure


async def test_a_blocking_handler_is_told_to_become_async():
    class Clerk(Agent, kind="clerk"):
        failure = DeadLetter()

        @handler(blocking=True)
        def on_go(self, ctx: BlockingContext, go: Go) -> None:
            with ctx.saga():
                pass

    async with Cluster(Clerk("main")) as cluster:
        await cluster.send("clerk/main", Go())
        await cluster.idle()
        assert "use an `async def` handler" in cluster.dead_letters[0].reason
