"""A participant does its work without the libraries that are slow to import."""

import asyncio
import sys

from tests.integration.coordinators import CLUSTER, cluster
from tests.support.prerequisites import ROOT

PROGRAM = """
import asyncio, sys
from dataclasses import dataclass
from participant import Agent, Context, Participant, handler

@dataclass
class Ball:
    left: int

class Player(Agent, kind="player"):
    @handler
    async def on_ball(self, ctx: Context, ball: Ball) -> None:
        if ball.left:
            ctx.send("player/" + "ba"[ball.left % 2], Ball(ball.left - 1))
        else:
            over.set()

async def main(cluster, coordinator, store, secret):
    settings = dict(cluster=cluster, coordinators=[coordinator], store=store, secret_file=secret)
    async with Participant(Player("a"), id="a", **settings) as a, Participant(Player("b"), id="b", **settings) as b:
        await a.wait_member()
        await b.wait_member()
        a.ingest_nowait("player/a", Ball(4))
        await over.wait()

over = asyncio.Event()
asyncio.run(asyncio.wait_for(main(*sys.argv[1:]), 40))
assert "aiohttp" not in sys.modules
"""


async def test_participants_register_and_exchange_messages_without_aiohttp(tmp_path):
    async with cluster(tmp_path, 1) as made:
        settings = CLUSTER, made.coordinators[0].http, made.store_url, made.secret_file
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", PROGRAM, *settings, cwd=ROOT)
        assert await process.wait() == 0
