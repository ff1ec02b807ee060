"""A restore runs no cancelled task again unless it is told to, however many cancellations have followed."""

import pytest

from cleancut import Client, Participant, WorkflowContext, workflow
from coordinator.cli.exits import Exit
from coordinator.ledger import tasks


@workflow
async def payout(ctx: WorkflowContext, order: str) -> None:
    await ctx.receive(bool)


@pytest.fixture
async def team(folder, cleancut, monkeypatch):
    """A program with the savepoint `before`. Its table holds one cancellation, and it keeps one more for restores."""
    monkeypatch.setattr(tasks, "TASK_CONTROLS_MAX", 1)
    async with Participant(hosts=[payout], folder=folder), Client(folder=folder) as client:
        await cleancut("epoch", "trigger", "--name", "before")
        yield client


async def start_and_cancel(team, *orders):
    for order in orders:
        await team.start(payout, order, order)
        await team.cancel_tasks(tokens=[f"payout/{order}"])


async def test_a_displaced_cancellation_returns_with_a_restore(team, cleancut):
    await start_and_cancel(team, "a", "b")
    await cleancut("epoch", "restore", "before", "--yes")
    listed = await cleancut("task", "list", "--state", "cancelled", "--json")
    assert {task["token"] for task in listed["tasks"]} == {"payout/a", "payout/b"}


async def test_a_restore_is_refused_if_a_later_cancellation_is_forgotten(team, cleancut):
    await start_and_cancel(team, "a", "b", "c")
    assert "--allow-lost-cancellations" in await cleancut("epoch", "restore", "before", "--yes", code=Exit.REFUSED)
    await cleancut("epoch", "restore", "latest", "--yes")
    await cleancut("epoch", "restore", "before", "--yes", "--allow-lost-cancellations")
