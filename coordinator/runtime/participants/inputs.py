"""Outside input on its way to participants, within bounds."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from coordinator.runtime.http.errors import ApiError
from coordinator.runtime.participants.requests import Unanswered
from protocol.control.messages import Ingest, Ingested
from protocol.limits import MIB
from protocol.system.slow_links import seconds_for

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordinator.runtime.participants.requests import Connections, ParticipantRequests

ANSWER_SECONDS_MAX: Final = 15.0
"""For the participant's answer. It needs an fsync, and a restore may be under way."""
WAITING_MAX: Final = 1_024
"""Inputs that wait for their participant's answer."""
WAITING_BYTES_MAX: Final = 64 * MIB
PER_SECOND: Final = 200
"""Inputs a second for one participant, sustained. A control connection carries much more, but heartbeats and reports share it."""
BURST: Final = 400
TRY_AGAIN: Final = "try again later, with the same token"


class Inputs:
    """Counts them, and hands them over."""

    def __init__(self, asks: ParticipantRequests, clock: Callable[[], float]) -> None:
        self._asks = asks
        self._clock = clock
        self._waiting = 0
        self._waiting_bytes = 0
        self._allowances: dict[int, tuple[float, float]] = {}
        """Session -> inputs that it may still be given now, and when that was computed."""
        self.counts: dict[str, int] = {"taken": 0, "refused": 0, "unanswered": 0}

    def session_lost(self, session: int) -> None:
        """Its connection is gone."""
        self._allowances.pop(session, None)

    async def hand_over(self, hub: Connections, session: int, make: Callable[[int], Ingest], size: int) -> Ingested:
        """Give an input to a session, and wait for its answer.

        Args:
            hub: Has the connections.
            session: Of the participant.
            make: The message, given the request's number.
            size: Of the input, bytes.

        Raises:
            ApiError: It could not be asked, or did not answer.
        """
        if self._waiting >= WAITING_MAX or self._waiting_bytes + size > WAITING_BYTES_MAX:
            raise self._overloaded("too many inputs wait for their participants")
        if not self._may_ask(session):
            raise self._overloaded(f"more than {PER_SECOND} inputs a second for one participant")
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
            raise Unanswered("it answered something else")
        self.counts["refused" if answer.code else "taken"] += 1
        return answer

    def _may_ask(self, session: int) -> bool:
        now = self._clock()
        allowance, last = self._allowances.get(session, (float(BURST), now))
        allowance = min(BURST, allowance + (now - last) * PER_SECOND)
        self._allowances[session] = (max(0.0, allowance - 1), now)
        return allowance >= 1

    def _overloaded(self, message: str) -> ApiError:
        self.counts["refused"] += 1
        return ApiError(429, "overloaded", message, TRY_AGAIN, headers={"Retry-After": "1"})
