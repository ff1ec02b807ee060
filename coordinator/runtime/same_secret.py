"""Checks at startup that a coordinator has the same cluster secret as its peers.

Raft needs only certificates, so a coordinator with a different secret could become the leader and then reject every
participant. The check sends each peer an API request signed with the local viewer token.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

import aiohttp

from coordinator.runtime.http.signed_requests import signer
from protocol.errors import ConfigError

if TYPE_CHECKING:
    import ssl
    from collections.abc import Mapping

    from protocol.keys import ClusterKeys

log = logging.getLogger("cleancut.service")

ASK_SECONDS_MAX: Final = 1.0
AGAIN_SECONDS: Final = 0.3


class SecretComparison:
    """Compares this coordinator's secret with those of the others, whose APIs `urls` has by id."""

    def __init__(self, keys: ClusterKeys, urls: Mapping[str, str], tls: ssl.SSLContext | None) -> None:
        self._keys = keys
        self._urls = urls
        self._tls = tls
        self._quorum = (len(urls) + 1) // 2 + 1
        self._confirmed = not urls
        self._differ: list[str] = []

    async def until_undisputed(self) -> None:
        """Wait until nobody who answers has another secret, or a quorum shares this secret.

        Raises `ConfigError` if no quorum can.
        """
        while not await self._compare() and self._differ:  # noqa: ASYNC110 - nobody says when another one starts
            await asyncio.sleep(AGAIN_SECONDS)

    async def until_confirmed(self) -> None:
        """Wait until a quorum has this secret. Raises `ConfigError` if no quorum can."""
        while not await self._compare():  # noqa: ASYNC110 - as above
            await asyncio.sleep(AGAIN_SECONDS)

    async def _compare(self) -> bool:
        if self._confirmed:
            return True
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=ASK_SECONDS_MAX)) as session:
            same = await asyncio.gather(*(self._same(session, url) for url in self._urls.values()))
        differ = [name for name, answer in zip(self._urls, same, strict=True) if answer is False]
        problem = f"this coordinator has another secret than {', '.join(differ)}; {self._keys.advice}"
        if len(same) + 1 - len(differ) < self._quorum:
            raise ConfigError("secret_file", f"{problem}; to change the secret, stop all coordinators first")
        self._confirmed = same.count(True) + 1 >= self._quorum
        if differ and differ != self._differ:
            log.error(
                "%s; %s",
                problem,
                "a quorum shares this secret" if self._confirmed else "no quorum has confirmed this secret yet",
            )
        self._differ = differ
        return self._confirmed

    async def _same(self, session: aiohttp.ClientSession, url: str) -> bool | None:
        """Whether the peer accepts our signature; None if inconclusive."""
        sign = signer(self._keys.token("viewer"))
        try:
            async with session.get(
                f"{url}/v1/policy", middlewares=(sign,), ssl=self._tls or True, allow_redirects=False
            ) as answer:
                if "Cleancut-Leader" not in answer.headers:
                    return None
                # 503: the peer accepted the token, but has not caught up yet.
                return {200: True, 503: True, 401: False}.get(answer.status)
        except TimeoutError, aiohttp.ClientError, OSError:
            return None
