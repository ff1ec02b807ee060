"""An agent does not leave a running host without the edits that a person has made in its workspace."""

import asyncio
from pathlib import Path

import pytest

from cleancut import Agent, Context, Refused, Say, handler, workspace
from participant.runtime.workspaces.service import WorkspaceService
from tests.support.folders import read, write
from tests.support.waiting import until

pytestmark = pytest.mark.parametrize("site", ["raft"], indirect=True)

ANN = "writer/ann"
EDIT = {"notes": b"by a person"}


async def work_forever() -> None:
    write(Path(), {"working": b""})
    await asyncio.Event().wait()


class OnOldDisk(Agent, kind="writer"):
    files = workspace("old/{name}")

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        if say.text == "work":
            await ctx.step(work_forever, repeatable=True)


class OnNewDisk(OnOldDisk, kind="writer"):
    files = workspace("new/{name}")


@pytest.fixture
async def old(site):
    """A host whose agent has an outside edit."""
    host = await site.start("old", hosts=[OnOldDisk])
    await host.call(ANN, Say("hello"))
    write(Path("old/ann"), EDIT)
    return host


async def fail(*_):
    raise OSError("the disk is full")


async def files_at(new):
    await new.call(ANN, Say("hello"))
    return read(Path("new/ann"))


async def test_leave_keeps_the_agent_until_its_edits_are_saved(site, old, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(WorkspaceService, "_save_outside_edits", lambda *_: asyncio.Event().wait())
        with pytest.raises(TimeoutError):
            await old.leave(timeout=1)
        patch.setattr(WorkspaceService, "_save_outside_edits", fail)
        with pytest.raises(Refused, match="the disk is full"):
            await old.leave()
    await old.leave()
    assert await files_at(await site.start("new", hosts=[OnNewDisk])) == EDIT


async def test_a_drain_keeps_the_agent_until_its_edits_are_saved(site, old, monkeypatch):
    async def ties():
        alerts = (await site.command("status --json"))["alerts"]["listed"]
        return [alert["detail"] for alert in alerts if alert["kind"] == "tied-agent"]

    with monkeypatch.context() as patch:
        patch.setattr(WorkspaceService, "_save_outside_edits", fail)
        new = await site.start("new", hosts=[OnNewDisk])
        await site.command("participants drain old --no-wait")
        [reason] = await until(ties)
        assert "the disk is full" in reason
    await site.command("participants drain old --timeout 40")
    assert await files_at(new) == EDIT


async def test_a_stop_saves_edits_while_it_waits_for_a_slow_step(old, monkeypatch):
    saved = asyncio.Event()

    async def save(*_):
        saved.set()

    await old.ingest("writer/bob", Say("work"))
    await until(Path("working").exists)
    monkeypatch.setattr(WorkspaceService, "_save_outside_edits", save)
    leaving = asyncio.create_task(old.leave(timeout=3_600))
    try:
        await until(saved.is_set)
    finally:
        leaving.cancel()
        await asyncio.wait([leaving])
