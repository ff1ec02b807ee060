"""A mesh of participants in one process, with 1 KB of state each. Argument: their number.

For each line of input, every participant sends one message to another one. Then an epoch is taken, and its seconds are printed.
"""

import asyncio
import os
import sys
import time
from dataclasses import dataclass

from participant import Agent, Context, handler, value
from protocol.storage import open_store
from simulations.real.bench.local import CLUSTER, LocalParticipants

arrivals = asyncio.Semaphore(0)


@dataclass
class Ball:
    """A message. With a target, it is passed on."""

    target: str = ""


class Node(Agent, kind="node"):
    """Replaces its state when a ball arrives."""

    content = value(bytes, default=b"")

    @handler
    async def on_ball(self, ctx: Context, ball: Ball) -> None:
        """Pass the ball on, or keep it."""
        if ball.target:
            ctx.send(ball.target, Ball())
        else:
            self.content = os.urandom(1000)
            arrivals.release()


async def main(size: int) -> None:
    """Take epochs until the input ends."""
    nodes = [[Node(str(number))] for number in range(size)]
    async with LocalParticipants(nodes, store=open_store(os.getcwd(), CLUSTER)) as cluster:
        rounds = 0
        while await asyncio.to_thread(sys.stdin.readline):
            rounds += 1
            for number, participant in enumerate(cluster.participants):
                participant.ingest_nowait(f"node/{number}", Ball(f"node/{(number + rounds) % size}"))
            for _ in nodes:
                await arrivals.acquire()
            began = time.perf_counter()
            await cluster.coordinator.epoch()
            os.write(1, f"{time.perf_counter() - began}\n".encode())


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1])))
