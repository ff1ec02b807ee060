"""Request-response exchanges with participants over the control connection, bypassing the leader's state machine.

If the connection is lost, or the answer does not come in time, the caller gets an error that says that the outcome is
not known.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias

import msgspec

from coordinator.runtime.http.errors import ApiError
from protocol.control.messages import Consult, Consulted, Ingest, Ingested, Inspect, Inspected
from protocol.values.exact_integers import wants_exact_integers

if TYPE_CHECKING:
    from collections.abc import Callable

    from protocol.control.operator_requests import ConsultRequest, ReadReply

Answered: TypeAlias = Ingested | Inspected | Consulted

WAITING_MAX: Final = 2_048
"""Maximum number of pending requests."""


class Connections(Protocol):
    """Sends requests; implemented by `ParticipantHub`."""

    def ask(self, session: int, message: Ingest | Inspect | Consult) -> bool:
        """Send a request. Returns False if the session has no connection."""
        ...


class NotAsked(ApiError):
    """The participant has no connection. Nothing happened."""

    def __init__(self) -> None:
        super().__init__(
            503,
            "not-connected",
            "the participant has no connection at the moment",
            "try again in a second",
            headers={"Retry-After": "1"},
        )


class Unanswered(ApiError):
    """The request was sent, but its outcome is unknown."""

    def __init__(self, why: str) -> None:
        super().__init__(
            504,
            "unknown-outcome",
            f"the participant was asked and gave no answer: {why}",
            "resend an input with the same token; without a token it may be handled twice",
        )


class ParticipantRequests:
    """Matches responses to this coordinator's pending requests."""

    def __init__(self) -> None:
        self._numbers = 0
        self._limits: dict[int, asyncio.Timeout] = {}
        self._waiting: dict[int, tuple[int, asyncio.Future[Answered]]] = {}
        """Request -> session that was asked, and its answer."""

    @property
    def waiting(self) -> int:
        """The number of pending requests."""
        return len(self._waiting)

    async def ask(
        self, hub: Connections, session: int, make: Callable[[int], Ingest | Inspect | Consult], seconds: float
    ) -> Answered:
        """Send a request to a session and wait for the response.

        Args:
            hub: Holds the control connections.
            session: The participant's session.
            make: Builds the message from a request id.
            seconds: To wait for the answer.

        Raises:
            NotAsked: Nothing happened.
            Unanswered: It is not known what happened.
        """
        if len(self._waiting) >= WAITING_MAX:
            raise ApiError(
                429, "overloaded", "too many requests to participants are pending", headers={"Retry-After": "1"}
            )
        self._numbers += 1
        number = self._numbers
        future: asyncio.Future[Answered] = asyncio.get_running_loop().create_future()
        self._waiting[number] = (session, future)
        try:
            if not hub.ask(session, make(number)):
                raise NotAsked
            async with asyncio.timeout(seconds) as self._limits[number]:
                return await future
        except TimeoutError:
            raise Unanswered(f"not within {seconds:.0f} s") from None
        finally:
            del self._waiting[number]
            self._limits.pop(number, None)

    def wait_longer(self, session: int, until: float) -> None:
        """Extend a session's timeouts while a large message arrives, which may be a response or delay one."""
        for number, limit in self._limits.items():
            if self._waiting[number][0] == session and not limit.expired() and (limit.when() or 0) < until:
                limit.reschedule(until)

    def answered(self, message: Answered) -> bool:
        """Deliver a response. Returns False, and drops it, if the request is no longer pending."""
        waiting = self._waiting.get(message.request)
        if waiting is not None and waiting[0] == message.session and not waiting[1].done():
            waiting[1].set_result(message)
            return True
        return False

    def session_lost(self, session: int) -> None:
        """Fail the pending requests of a session whose connection has closed."""
        for asked, future in self._waiting.values():
            if asked == session and not future.done():
                future.set_exception(Unanswered("its connection was lost"))


def consult(session: int, number: int, query: ConsultRequest | ReadReply) -> Consult:
    """Build the message that asks a participant on behalf of the current API request."""
    return Consult(session=session, request=number, what=query, exact_integers=wants_exact_integers() or msgspec.UNSET)
