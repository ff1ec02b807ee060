"""A tool that has only run agents needs no operator after its turn was cancelled."""

import asyncio

import pytest

from cleancut import CallCancelled
from tests.frameworks.operator_views import command
from tests.frameworks.programs.supervisor_programs import ANN, Office, agent_of, kind_of, script
from tests.frameworks.supervising import alerts_of, each_framework, hosting
from tests.support.waiting import until


async def cancel_when(host, condition):
    call = asyncio.create_task(host.call(ANN, "mail ann"))
    await until(condition)
    await host.client.call(ANN, "thanks", when_busy="cancel")
    with pytest.raises(CallCancelled):
        await call


async def listed(rig, option=""):
    return str(await command(rig, f"steps list {option}"))


@each_framework
async def test_a_cancelled_tool_that_only_ran_an_agent_is_not_in_doubt(rig, framework):
    office = Office(framework)
    rig.model.script = script
    rig.model.hold = lambda call: "send" in call.tools and bool(call.results)
    async with hosting(rig, kind_of(framework, agent_of(framework, [office.delegate]))) as host:
        await cancel_when(host, lambda: rig.model.held)
        assert "tool delegate" in await listed(rig)
        assert "tool delegate" not in await listed(rig, "--in-doubt")
        assert await alerts_of(host) == []
    assert "tool delegate" not in await listed(rig, "--in-doubt")
    assert office.sent == ["ann"]


async def test_a_cancelled_tool_that_has_begun_to_act_stays_in_doubt(rig):
    run = Office("pydantic_ai").run
    tickets = []

    async def delegate(to: str) -> str:
        """Have a mail written, open a ticket, and have another one written."""
        await run("eve")
        tickets.append(to)
        return await run(to)

    rig.model.script = script
    rig.model.hold = lambda call: call.said == "ann"
    async with hosting(rig, kind_of("pydantic_ai", agent_of("pydantic_ai", [delegate]))) as host:
        await cancel_when(host, lambda: rig.model.held)
        assert "tool delegate" in await listed(rig, "--in-doubt")
        assert len(await alerts_of(host)) == 1
    assert "tool delegate" in await listed(rig, "--in-doubt")
