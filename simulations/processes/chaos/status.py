"""Polls the status of a cluster whose coordinators may be dead, frozen or partitioned."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import aiohttp

if TYPE_CHECKING:
    from simulations.processes.demo.cluster import LocalCluster

ANSWER_SECONDS = 1.0
POLL_SECONDS = 0.1


async def status_of(cluster: LocalCluster) -> dict[str, Any]:
    """The status with the highest term that names a leader; empty if no coordinator names one soon."""
    token = cluster.keys.token("viewer")
    answers = await asyncio.gather(*(_status(coordinator.http, token) for coordinator in cluster.coordinators))
    known = [answer for answer in answers if answer.get("leader")]
    return max(known, key=lambda answer: (int(answer["term"]), answer["alerts"] is not None), default={})


def has_recovered(status: dict[str, Any], participants: int) -> bool:
    """Whether all participants work, and an epoch of this incarnation is committed."""
    if not status or status["participants"]["up"] != participants or status["recovery"]["state"] != "running":
        return False
    return bool(status["epochs"]["newest_committed"] > ((status["recovery"]["last"] or {}).get("epoch") or 0))


async def _status(http: str, token: str) -> dict[str, Any]:
    timeout = aiohttp.ClientTimeout(total=ANSWER_SECONDS)
    try:
        async with (
            aiohttp.ClientSession(timeout=timeout, headers={"Authorization": f"Bearer {token}"}) as session,
            session.get(f"http://{http}/v1/status") as response,
        ):
            if response.status != 200:
                return {}
            document: dict[str, Any] = await response.json()
            return document
    except TimeoutError, aiohttp.ClientError, OSError:
        return {}
