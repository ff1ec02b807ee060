"""Which ends a run writes down. Whole turns are in test_deterministic_replay.py."""

import asyncio

import pytest

from participant.agents.replay.history import PAUSE, ReplayEvent, ReplayHistory
from participant.runtime.execution.replay.sequencer import Sequencer, UnmatchedCall, Wait


@pytest.mark.parametrize("kind", ["step", PAUSE])
@pytest.mark.parametrize("unplaced", [False, True], ids=["alone", "beside-a-call-without-a-place"])
async def test_completion_is_a_race_if_another_call_still_awaits_its_position(kind, unplaced):
    raced: list[ReplayEvent] = []
    order = Sequencer(raced.extend)
    order.history = ReplayHistory([], [], 0, 0)
    order.begin()
    wait = Wait((kind, "lane", 0, b""))
    given = asyncio.Event()
    wait.deliver = given.set
    (order.timers if kind == PAUSE else order.calls)[wait.position] = wait
    if unplaced:
        order.unmatched.append(UnmatchedCall("other", bool, bool, bool))

    order._deliver_new([wait])

    assert given.is_set()
    assert [event.of for event in raced] == ([wait.position] if unplaced else [])
