"""Becomes a member, prints its modules as JSON, and leaves. Arguments: folder and durability."""

import asyncio
import sys
from dataclasses import dataclass

import msgspec

from participant import Agent, Context, Participant, handler, value


@dataclass
class Count:
    """A message."""


class Counter(Agent, kind="counter"):
    """An agent with a little state."""

    seen = value(int, default=0)

    @handler
    async def on_count(self, ctx: Context, count: Count) -> None:
        """Change the state."""
        self.seen += 1


async def main(folder: str, durability: str) -> None:
    """Enter, report, and leave."""
    async with Participant(
        Counter("main"), folder=folder, durability="turn" if durability == "turn" else "epoch"
    ) as participant:
        await participant.wait_member()
        sys.stdout.buffer.write(msgspec.json.encode([*sys.modules]))
        await participant.leave()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
