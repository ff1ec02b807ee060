"""Calls accounts in a folder. Arguments: an action, and the number of accounts.

``create`` fills the folder. ``call`` prints the CPU in microseconds of a call to a sleeper, and then of one to an agent
in memory. ``count`` calls all accounts, and prints the most agents in memory during the first half, and during all.
"""

import asyncio
import random
import sys

from participant import Participant

from .accounts import Account, call_accounts, create_accounts
from .orders import say

SAMPLED = 200
CLIENTS = 64
CALLS_BETWEEN_COUNTS = 500


async def cold_and_warm(host: Participant, count: int) -> tuple[float, float]:
    """Call random sleepers, and then the same agents again."""
    first, *keys = random.sample(range(count), min(count, SAMPLED + 1))
    await call_accounts(host, [first], exist=True)  # it loads the modules
    await host.wait_quiet(timeout=None)
    woken = host.statistics()["agents_woken"]
    cold = await call_accounts(host, keys, exist=True)
    if count > SAMPLED and host.statistics()["agents_woken"] - woken < 0.95 * len(keys):
        raise RuntimeError("many agents were in memory already")
    return cold, await call_accounts(host, keys * 3)


async def most_in_memory(host: Participant, keys: range) -> int:
    """Call each account once, and return the largest number of agents in memory meanwhile."""
    most = 0
    for start in range(0, len(keys), CALLS_BETWEEN_COUNTS):
        await call_accounts(host, keys[start : start + CALLS_BETWEEN_COUNTS], clients=CLIENTS)
        most = max(most, len(host.agents))
    return most


async def main(action: str, count: int) -> None:
    """Run one action."""
    async with Participant(hosts=[Account], folder="folder") as host:
        if action == "create":
            await create_accounts(host, count)
        elif action == "call":
            say("{} {}".format(*await cold_and_warm(host, count)))
        else:
            first = await most_in_memory(host, range(count // 2))
            second = await most_in_memory(host, range(count // 2, count))
            say(f"{first} {max(first, second)}")
            await host.abort()
            return
        await host.leave(timeout=600)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
