"""Kills processes of a real cluster, and waits for its recovery."""

from __future__ import annotations

from tests.support.waiting import until

LEASE_MS = 2_000
AUTO = {"recovery": "auto", "takeover_after_ms": 0, "max_rollbacks": 0}


async def status(cluster):
    return await cluster.call("GET", "/v1/status?fresh=1")


async def recovered(cluster, incarnation, seconds=40):
    """All members run in this incarnation or a later one; the newest rollback's record."""

    async def found():
        document = await status(cluster)
        last = document["recovery"]["last"]
        running = document["recovery"]["state"] == "running" and last is not None and last["state"] == "done"
        return last if running and document["incarnation"] >= incarnation else None

    return await until(found, f"incarnation {incarnation} runs", seconds)


async def incarnation_of(cluster):
    return (await status(cluster))["incarnation"]


async def kill(cluster, name):
    child = cluster.participants[name]
    child.kill()
    await child.wait()
