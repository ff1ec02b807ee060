"""Counts function calls, which unlike durations do not depend on the machine."""

import cProfile
import pstats


async def calls_in(awaitable, functions):
    with cProfile.Profile() as profile:
        await awaitable
    return sum(counts[1] for (_, _, name), counts in pstats.Stats(profile).stats.items() if name in functions)
