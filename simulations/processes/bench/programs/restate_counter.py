# mypy: disable-error-code="import-not-found, misc, untyped-decorator"
"""The counter benchmark as Restate virtual objects. Argument: the port on which Restate's server reaches them."""

import asyncio
import sys

import hypercorn.asyncio
import restate

counter = restate.VirtualObject("counter")


@counter.handler()
async def add(ctx: restate.ObjectContext, _steps: int) -> int:
    """Return the incremented count."""
    count: int = (await ctx.get("count") or 0) + 1
    ctx.set("count", count)
    return count


if __name__ == "__main__":
    config = hypercorn.Config()
    config.bind = [f"127.0.0.1:{sys.argv[1]}"]
    # With its defaults, Hypercorn would close Restate's connection again and again.
    config.keep_alive_max_requests = config.h2_max_concurrent_streams = config.keep_alive_timeout = 1 << 30
    asyncio.run(hypercorn.asyncio.serve(restate.app([counter]), config))
