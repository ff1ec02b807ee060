"""Watches the cluster's status, and collects everything for which an operator would be paged."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import aiohttp

from protocol.control import alerts
from protocol.errors import StoreError
from simulations.processes.chaos.routine.claimants import INSURED
from simulations.processes.demo.cluster import ClusterFailed

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from simulations.processes.chaos.routine.setups import Api

_NEED_AN_OPERATOR: Final = frozenset(
    {
        alerts.CANNOT_WAKE,
        alerts.DEAD_LETTERS,
        alerts.FAILED_START,
        alerts.GAP,
        alerts.LOST_INPUT,
        alerts.RETRYING,  # no handler of the shop raises, so this is the start of a dead letter
        alerts.STOPPED,
        alerts.UNDONE_CALLS,
    }
)
_POLL_SECONDS: Final = 1.0
_REQUEST_TIMEOUT: Final = aiohttp.ClientTimeout(total=5)
_TIMEOUT_SECONDS: Final = 90.0


def pages_in(status: dict[str, Any]) -> dict[str, str]:
    """What needs an operator according to one status: a description for each subject."""
    pages = {}
    for waiting in (status["waiting"] or {}).get("agents", ()):
        if waiting["agent"].startswith(INSURED) and waiting["step"] == "premium":
            continue  # it must continue by itself when the new release returns, which the end of the run checks
        pages[waiting["agent"]] = f"{waiting['agent']} has a step that needs a decision"
    for alert in (status["alerts"] or {}).get("listed", ()):
        if alert["kind"] in _NEED_AN_OPERATOR:
            subject = f"{alert['kind']} {alert['agent'] or ''}".strip()
            pages[subject] = f"{subject}: {alert['detail']}"
    return pages


class Pager:
    """Reads the cluster's API. Its methods raise `ClusterFailed` if they wait too long."""

    def __init__(self, find_api: Callable[[], Awaitable[Api]], session: aiohttp.ClientSession) -> None:
        self._find_api = find_api
        self._session = session
        self.pages: dict[str, str] = {}
        """Everything that `pages_in` has found, even if it went away later."""

    async def watch(self) -> None:
        """Poll the status until something needs an operator."""
        while not self.pages:
            status = await self._try_get("status")
            if status is not None:
                self.pages.update(pages_in(status))
            await asyncio.sleep(_POLL_SECONDS)

    async def complete_status(self) -> dict[str, Any]:
        """A status to which every worker has reported. Only then does the absence of alerts mean anything."""
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while True:
            status = await self.get("status")
            self.pages.update(pages_in(status))
            if status["alerts"] is not None and not status["alerts"]["unknown"]:
                return status
            if time.monotonic() > deadline:
                raise ClusterFailed(
                    f"some workers have not reported for {_TIMEOUT_SECONDS:.0f} s: {status['problems']}"
                )
            await asyncio.sleep(_POLL_SECONDS)

    async def get(self, route: str) -> dict[str, Any]:
        """The leader's answer."""
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            answer = await self._try_get(route)
            if answer is not None:
                return answer
            await asyncio.sleep(_POLL_SECONDS)
        raise ClusterFailed(f"no leader has answered for {_TIMEOUT_SECONDS:.0f} s")

    async def _try_get(self, route: str) -> dict[str, Any] | None:
        try:
            api = await self._find_api()
        except StoreError:
            return None
        for url in api.urls:
            with suppress(TimeoutError, aiohttp.ClientError):
                async with self._session.get(
                    f"{url}/v1/{route}?fresh=1",
                    ssl=api.tls or True,
                    headers={"Authorization": f"Bearer {api.token}", "Connection": "close"},
                    timeout=_REQUEST_TIMEOUT,
                    raise_for_status=True,
                ) as response:
                    return dict(await response.json())
        return None
