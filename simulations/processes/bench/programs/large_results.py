"""Makes COUNT calls whose step returns 20 kB of text, which is also the reply. Arguments: FOLDER COUNT.

Prints the bytes that it has passed to write calls, and its peak memory in bytes.
"""

import asyncio
import random
import string
import sys

from participant import Agent, Context, Participant, handler

from .counter import Add
from .orders import process_figure, say

RESULT_BYTES = 20_000
CLIENTS = 20
_random = random.Random(0)  # noqa: S311 - not a secret
_VOCABULARY = ["".join(_random.choices(string.ascii_lowercase, k=_random.randint(2, 9))) for _ in range(5_000)]
_WORDS = _random.choices(_VOCABULARY, [1 / rank for rank in range(1, 5_001)], k=100_000)
"""Word frequencies follow Zipf's law, so that the text compresses about as well as prose."""


async def write_text() -> str:
    """Stand in for a model request."""
    return " ".join(_random.choices(_WORDS, k=RESULT_BYTES // 5))[:RESULT_BYTES]


class Writer(Agent, kind="writer"):
    """Has no state."""

    @handler
    async def on_add(self, ctx: Context, _: Add) -> str:
        """Reply with the step's result."""
        return await ctx.step(write_text)


async def main(folder: str, count: int) -> None:
    """Call, shut down gracefully, and print the figures."""
    async with Participant(hosts=[Writer], folder=folder) as host:

        async def client(first: int) -> None:
            for number in range(first, count, CLIENTS):
                await host.call(f"writer/{first}", Add(0), token=f"call-{number}", timeout=None)

        await host.call("writer/0", Add(0), timeout=None)
        written = process_figure("io", "wchar")
        await asyncio.gather(*map(client, range(CLIENTS)))
        await host.leave(timeout=600)
    say(f"{process_figure('io', 'wchar') - written} {1024 * process_figure('status', 'VmHWM')}")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
