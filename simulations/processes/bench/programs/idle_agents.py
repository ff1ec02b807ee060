"""Keeps AGENTS agents in memory, idles for SECONDS, and then feeds BUSY of them. Arguments: AGENTS BUSY SECONDS.

Prints the CPU of a message in microseconds, and that of an idle second in milliseconds.
"""

import asyncio
import sys
import time
from dataclasses import dataclass

from cleancut.streams import MemorySource
from participant import Agent, Context, Participant, handler, value

from .backlog import next_commit
from .orders import say

RECORDS_PER_AGENT = 250
CREATED_AT_ONCE = 100
MAX_STEPS = 2_000
"""Twice the default, so that all agents fit into the budget for memory."""
FINISHED: asyncio.Queue[str] = asyncio.Queue()


@dataclass
class Deposit:
    """One record."""

    amount: int


class Account(Agent, kind="account"):
    """Counts its records."""

    total = value(int, default=0)

    @handler
    def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
        """Add a record."""
        self.total += deposit.amount
        if self.total == RECORDS_PER_AGENT:
            FINISHED.put_nowait(self.id)


class Clerk(Agent, kind="clerk"):
    """Asks for epochs."""

    @handler
    def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
        """Ask for one."""
        ctx.request_epoch("benchmark")


async def create_agents(host: Participant, count: int) -> None:
    """Return when an epoch has all of them."""
    for first in range(0, count, CREATED_AT_ONCE):
        numbers = range(first, min(count, first + CREATED_AT_ONCE))
        await asyncio.gather(*(host.ingest(f"account/{number}", Deposit(0)) for number in numbers))
        await host.call(f"account/{numbers[-1]}", Deposit(0))
    # The first epoch may have been cut before the last agents.
    for _ in range(2):
        committed = asyncio.create_task(next_commit(host))
        await host.call("clerk/1", Deposit(0))
        await committed


async def main(agents: int, busy: int, seconds: float) -> None:
    """Measure both figures."""
    source = MemorySource("orders", route=lambda record: (f"account/{int(record.value or b'')}", Deposit(1)))
    async with Participant(hosts=[Account, Clerk], sources=[source], folder="folder", max_steps=MAX_STEPS) as host:
        await create_agents(host, agents)
        began = time.process_time()
        await asyncio.sleep(seconds)
        idle_second = (time.process_time() - began) / seconds

        records = busy * RECORDS_PER_AGENT
        for number in range(records):
            source.append(number % busy)
        began = time.process_time()
        for _ in range(busy):
            await FINISHED.get()
        message = (time.process_time() - began) / records

        if len(host.agents) < agents:
            raise RuntimeError("some agents have left memory during the measurement")
        say(f"{1e6 * message} {1e3 * idle_second}")
        await host.abort()


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])))
