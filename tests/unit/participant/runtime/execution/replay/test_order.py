"""Which ends a run writes down. Whole turns are in integration/in_process/test_same_way.py."""

import asyncio

import pytest

from participant.agents.replay.history import PAUSE, Sight, Trail
from participant.runtime.execution.replay.order import Order, Unplaced, Wait


@pytest.mark.parametrize("kind", ["step", PAUSE])
@pytest.mark.parametrize("unplaced", [False, True], ids=["alone", "beside-a-call-without-a-place"])
async def test_an_end_is_a_race_if_another_call_still_waits_for_its_place(kind, unplaced):
    raced: list[Sight] = []
    order = Order(raced.extend)
    order.trail = Trail([], [], 0, 0)
    order.begin()
    wait = Wait((kind, "lane", 0, b""))
    given = asyncio.Event()
    wait.give = given.set
    (order.timers if kind == PAUSE else order.calls)[wait.of] = wait
    if unplaced:
        order.unplaced.append(Unplaced("other", bool, bool, bool))

    order._give_new([wait])

    assert given.is_set()
    assert [sight.of for sight in raced] == ([wait.of] if unplaced else [])
