"""Undoing ten times the actions costs at most twelve times as much. Function calls measure that without noise."""

import cProfile
import pstats

import pytest

from cleancut import Rejected, current
from tests.integration.in_process.sagas.agency import agency, book, booking, cancel, reservation, running

FEW = 30


async def book_inside(item: str) -> None:
    await current().step(book, item, idempotent=True)


async def cancel_inside(item: str) -> None:
    await current().step(cancel, item, idempotent=True)


ACTIONS = {
    "step": booking,
    "call": lambda saga, _item: reservation(saga),
    "nested": lambda saga, item: saga.step(book_inside, item, idempotent=True, compensate=cancel_inside),
}


async def calls_to_undo(action, count, folder):
    profile = cProfile.Profile()

    async def program(ctx, planner):
        try:
            async with ctx.saga() as saga:
                for number in range(count):
                    await action(saga, f"seat {number}")
                profile.enable()
                raise Rejected("sold out")
        finally:
            profile.disable()

    agency.log.clear()
    async with running(program, "workflow", folder, durability="epoch") as trip:
        with pytest.raises(Rejected):
            await trip.handle.result()
    assert len(agency.log) == 2 * count
    return pstats.Stats(profile).total_calls


@pytest.mark.thorough(but=["call"])
@pytest.mark.parametrize("action", ACTIONS)
async def test_the_cost_of_compensating_is_linear(tmp_path, action):
    few = await calls_to_undo(ACTIONS[action], FEW, tmp_path / "few")
    many = await calls_to_undo(ACTIONS[action], 10 * FEW, tmp_path / "many")
    assert many <= 12 * few
