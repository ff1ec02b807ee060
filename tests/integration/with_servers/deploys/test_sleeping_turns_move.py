"""Sleeping turns change hosts without running, with each home of the log and of the effect ledger."""

import pytest

from protocol.errors import Refused
from tests.integration.in_process.agents.on_demand_rig import Hosts
from tests.integration.in_process.sleep.sleeping_guests import Do
from tests.integration.in_process.sleep.waiting_cases import PAID, RUNS, Case
from tests.support.waiting import until

NAMES = [f"case/{number}" for number in range(8)]


@pytest.mark.thorough(but=["disk"])
@pytest.mark.parametrize("home", ["disk", "postgres", "redis"])
async def test_sleeping_turns_move_and_a_shared_ledger_accepts_their_answers_anywhere(request, tmp_path, home):
    RUNS.clear()
    PAID.clear()
    settings = {"hosts": [Case], "idle_after": 0.05}
    if home == "postgres":
        settings["log"] = request.getfixturevalue("log_url")
    elif home == "redis":
        settings["effects"] = request.getfixturevalue("redis").url
    async with Hosts("memory", tmp_path) as world:
        world.durability = "turn"
        first = await world.host("a", **settings)
        for number, name in enumerate(NAMES):
            await first.ingest(name, Do("node" if number == 1 else "ask"))
        await until(lambda: len(first.questions()) == len(NAMES) and not first.agents and not first.busy)
        second = await world.host("b", **settings)
        await world.balanced()
        await until(second.questions)
        moved = second.questions()[0]
        steps = first._driver.steps
        if home == "disk":
            with pytest.raises(Refused, match="has moved"):
                await first.answer(moved.token, 3)
            await second.answer(moved.token, 3)
        else:
            await steps.backend.expire(1000, first._driver.machine.fence)
            await first.answer(moved.token, 3)
        assert await second.call(moved.agent, Do("nothing"))
        if home != "disk":
            await until(lambda: not second.busy)
            await second._driver.steps.backend.expire(1000, second._driver.machine.fence)
            assert await steps.entry(moved.token) is None, "it is spared only while it is open"
        await world.leave("a")
        await until(lambda: len(second.questions()) == len(NAMES) - 1)
        assert {RUNS[question.agent] for question in second.questions()} == {1}
        for question in second.questions():
            await second.answer(question.token, 3)
            assert await second.call(question.agent, Do("nothing"))
        assert set(PAID.values()) == {1}
