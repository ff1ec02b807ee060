"""The monitor thread names the handler that blocks the event loop, without reading another thread's frames."""

import asyncio
import sys
from dataclasses import dataclass

import pytest

from cleancut import Agent, Context, Participant, handler
from tests.support.waiting import block_until


@dataclass
class Block:
    pass


@pytest.mark.parametrize("where", ["handler", "task", "step", "program"])
async def test_code_that_blocks_the_loop_is_reported(where, tmp_path, caplog, monkeypatch):
    monkeypatch.delattr(sys, "_current_frames")
    expected = "agent slow/a: Slow.on_block holds" if where != "program" else "<locals>.block holds"

    async def block():
        block_until(lambda: expected in caplog.text)

    class Slow(Agent, kind="slow"):
        @handler
        async def on_block(self, ctx: Context, message: Block) -> None:
            if where == "handler":
                await block()
            elif where == "task":
                await asyncio.gather(block())
            elif where == "step":
                await ctx.step(block)

    async with Participant(hosts=[Slow], folder=tmp_path / "team") as team:
        await team.call("slow/a", Block())
        if where == "program":
            await asyncio.gather(block())
    assert expected in caplog.text
