"""A read of a sleeping workflow must not combine its old state with its new mailbox."""

import asyncio
from dataclasses import dataclass

from cleancut import Participant, WorkflowContext, workflow
from participant.runtime.api.ingress import reads
from participant.runtime.base.threads import in_thread
from tests.support.waiting import until


@dataclass
class Signed:
    pass


@workflow
async def lease(ctx: WorkflowContext) -> str:
    await ctx.receive(Signed)
    return "signed"


async def test_a_workflow_that_wakes_and_ends_while_its_state_is_read_has_its_result(tmp_path, monkeypatch):
    """The read's load from the store is held until the workflow has ended."""
    is_loading = asyncio.Event()
    has_ended = asyncio.Event()

    async def slow_load(*arguments):
        is_loading.set()
        await has_ended.wait()
        return await in_thread(*arguments)

    async with Participant(hosts=[lease], folder=tmp_path, idle_after=0.05) as participant:
        team = participant.client
        started = await team.start(lease, "ann")
        await until(lambda: "lease/ann" in participant._running().sleepers.asleep)
        monkeypatch.setattr(reads, "in_thread", slow_load)
        result = asyncio.create_task(team.workflow(lease, "ann").result())
        await is_loading.wait()
        await team.ingest("lease/ann", Signed())
        await started.result()
        has_ended.set()
        assert await result == "signed"
