"""Creates COUNT counter agents, calls one of them, and shuts down gracefully. Arguments: FOLDER COUNT.

Prints its CPU seconds, its peak memory in bytes, and the reply.
"""

import asyncio
import sys
import time
from pathlib import Path

from participant import Participant

from .counter import Add, Counter
from .orders import say

BATCH = 2_000


async def main(folder: str, count: int) -> int:
    """Returns the count of the first counter."""
    async with Participant(hosts=[Counter], folder=folder) as host:
        for first in range(0, count, BATCH):
            for number in range(first, min(count, first + BATCH)):
                host.ingest_nowait(f"counter/{number}", Add(0))
            await host.wait_idle()
        reply = await host.call("counter/0", Add(0), answer=int, timeout=None)
        await host.leave(timeout=600)
    return reply


if __name__ == "__main__":
    counted = asyncio.run(main(sys.argv[1], int(sys.argv[2])))
    # getrusage is unsuitable here: its peak is inherited from the parent process.
    peak_kb = Path("/proc/self/status").read_text(encoding="utf-8").partition("VmHWM:")[2].split()[0]
    say(f"{time.process_time()} {1024 * int(peak_kb)} {counted}")
