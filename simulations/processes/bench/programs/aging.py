"""Ages a folder with COUNT calls that have idempotency keys, or measures it if COUNT is 0. Arguments: FOLDER COUNT.

After the calls it prints its peak memory in MB. Otherwise it prints the CPU milliseconds of a call that wakes an agent,
and of the first page of the task list.
"""

import asyncio
import statistics
import sys
import time
import uuid

from participant import Participant
from protocol.offline.history import Lookup
from protocol.offline.tasks import list_tasks, parse_task_query
from protocol.ports import ObjectStore
from protocol.storage.listing import list_sizes

from .counter import Add, Counter
from .orders import process_figure, say

AGENTS = 20
CLIENTS = 100


async def make_calls(host: Participant, count: int) -> None:
    """Call the counters evenly."""

    async def client(first: int) -> None:
        for number in range(first, count, CLIENTS):
            await host.call(f"counter/{number % AGENTS}", Add(0), token=f"call-{number}", timeout=None)

    await asyncio.gather(*map(client, range(CLIENTS)))


async def wake_ms(host: Participant, agent: str) -> float:
    """Time the first call to an agent, which sleeps after a restart."""
    began = time.process_time()
    await host.call(agent, Add(0), token=uuid.uuid4().hex, timeout=None)
    return 1000 * (time.process_time() - began)


def page_ms(store: ObjectStore) -> float:
    """Time what the coordinator does for ``cleancut task list``."""
    began = time.thread_time()
    if not list_tasks(Lookup(store, list_sizes, {}), parse_task_query({})).tasks:
        raise RuntimeError("no task is listed")
    return 1000 * (time.thread_time() - began)


async def main(folder: str, count: int) -> None:
    """Do the work, and shut down gracefully."""
    async with Participant(hosts=[Counter], folder=folder) as host:
        await host.wait_member()
        if count:
            await make_calls(host, count)
        else:
            wakes = [await wake_ms(host, f"counter/{number}") for number in range(AGENTS)]
            pages = [page_ms(host._running().store) for _ in range(51)]  # noqa: SLF001 - the open store
            if await host.call("counter/0", Add(0), token="call-0", timeout=None) != 1:  # noqa: S106 - no secret
                raise RuntimeError("the oldest call has lost its reply")
            say(f"{statistics.median(wakes)} {statistics.median(pages)}")
        await host.leave(timeout=600)
    if count:
        say(str(process_figure("status", "VmHWM") * 1024 / 1e6))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
