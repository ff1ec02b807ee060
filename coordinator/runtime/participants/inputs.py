"""Delivers external input to participants. The number and size of pending inputs are limited, but not their rate."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coordinator.runtime.http.errors import ApiError
from coordinator.runtime.participants.requests import Connections, ParticipantRequests, Unanswered
from protocol.calls import FOLLOW_TYPE
from protocol.control.messages import Ingest, Ingested
from protocol.limits import MIB
from protocol.system.slow_links import seconds_for

ANSWER_SECONDS_MAX: Final = 15.0
"""Timeout for the acknowledgement, which needs an fsync and may wait for a restore."""
WAITING_MAX: Final = 1_024
"""Inputs that wait for their participant's answer."""
WAITING_BYTES_MAX: Final = 64 * MIB
FOLLOWERS_MAX: Final = 4_096
TRY_AGAIN: Final = "try again later, with the same token"


class Inputs:
    """Delivers inputs with backpressure, and counts their outcomes."""

    def __init__(self, asks: ParticipantRequests) -> None:
        self._asks = asks
        self._waiting = 0
        self._waiting_bytes = 0
        self._following_bytes = 0
        self.counts: dict[str, int] = {"taken": 0, "refused": 0, "unanswered": 0}

    async def submit(self, hub: Connections, session: int, make: Callable[[int], Ingest], size: int) -> Ingested:
        """Give an input to a session, and wait for its answer.

        Args:
            hub: Holds the control connections.
            session: The participant's session.
            make: Builds the message from a request id.
            size: The input's size in bytes.

        Raises:
            ApiError: It could not be asked, or did not answer.
        """
        if make(0).name == FOLLOW_TYPE:
            return await self._follow(hub, session, make, size)
        if self._waiting >= WAITING_MAX:
            raise self._overloaded(f"too many inputs are waiting for their participants: the limit is {WAITING_MAX}")
        if self._waiting_bytes + size > WAITING_BYTES_MAX:
            raise self._overloaded(
                f"too many inputs are waiting for their participants: the limit is {WAITING_BYTES_MAX // MIB} MiB"
            )
        self._waiting += 1
        self._waiting_bytes += size
        try:
            answer = await self._asks.ask(hub, session, make, ANSWER_SECONDS_MAX + seconds_for(self._waiting_bytes))
        except Unanswered:
            self.counts["unanswered"] += 1
            raise
        finally:
            self._waiting -= 1
            self._waiting_bytes -= size
        if not isinstance(answer, Ingested):
            raise Unanswered("it sent an unexpected response")
        self.counts["refused" if answer.code else "taken"] += 1
        return answer

    async def _follow(self, hub: Connections, session: int, make: Callable[[int], Ingest], size: int) -> Ingested:
        """Followers wait for seconds, so they have a budget of their own and cannot crowd out input."""
        cost = max(size, WAITING_BYTES_MAX // FOLLOWERS_MAX)
        if self._following_bytes + cost > WAITING_BYTES_MAX:
            raise self._overloaded(f"too many followers are waiting for transcripts: the limit is {FOLLOWERS_MAX}")
        self._following_bytes += cost
        try:
            answer = await self._asks.ask(hub, session, make, ANSWER_SECONDS_MAX)
        finally:
            self._following_bytes -= cost
        if not isinstance(answer, Ingested):
            raise Unanswered("it sent an unexpected response")
        return answer

    def _overloaded(self, message: str) -> ApiError:
        self.counts["refused"] += 1
        return ApiError(429, "overloaded", message, TRY_AGAIN, headers={"Retry-After": "1"})
