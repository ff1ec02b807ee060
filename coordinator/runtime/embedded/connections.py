"""In-process control connections. They follow the WebSocket connections' protocol, without timeouts or rate limits."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from coordinator.runtime.http.errors import ApiError
from coordinator.runtime.participants.connections import Connection, ParticipantHub
from protocol.errors import Refused, SnapshotError


class DirectConnection(Connection):
    """A connection that hands messages over by calls; a `protocol.control.embedded.LocalConnection`."""

    def __init__(
        self,
        hub: DirectHub,
        number: int,
        received: Callable[[bytes], object],
        closed: Callable[[SnapshotError], object],
    ) -> None:
        super().__init__(number, 0.0)
        self._hub = hub
        self._loop = asyncio.get_running_loop()
        self._received = received
        self._closed = closed

    def put(self, data: bytes) -> None:
        """Deliver a command to the participant in the next iteration of the event loop."""
        if self.closing is None:
            self._loop.call_soon(self._received, data)

    def close(self, code: int, reason: str) -> None:
        """Close after the commands that are already scheduled."""
        self.fail(Refused("closed", f"the coordinator has closed the connection: {reason}"), code)

    def fail(self, error: SnapshotError, code: int = 1000) -> None:
        """Close the connection, and make the participant fail with `error`."""
        if self.closing is None:
            super().close(code, str(error))
            self._loop.call_soon(self._closed, error)
            self._hub.drop(self)

    def may_receive(self, now: float) -> bool:
        """There is no limit to the rate: the peer is this process."""
        return True

    def send(self, data: bytes) -> None:
        """Deliver a message from the participant to the coordinator."""
        if self.closing is None:
            self._hub.take(self, data)

    def hang_up(self) -> None:
        """The participant ends the connection."""
        if self.closing is None:
            super().close(1000, "")
            self._hub.drop(self)


class DirectHub(ParticipantHub):
    """All control connections of an embedded coordinator."""

    def connect(
        self, received: Callable[[bytes], object], closed: Callable[[SnapshotError], object]
    ) -> DirectConnection:
        self._numbers += 1
        connection = self._connections[self._numbers] = DirectConnection(self, self._numbers, received, closed)
        self.counts["opened"] += 1
        self._listener.connection_opened(connection.id)
        return connection

    def admit(self) -> None:
        """Refuse participants that come over the API. They would have no lease, and no way to the program's agents."""
        text = "no participant can join a program in folder mode: use a Client, or convert the program to a cluster"
        raise ApiError(403, "runs-alone", text, headers={"Cleancut-Refusal": f"runs-alone: {text}"})

    def take(self, connection: DirectConnection, data: bytes) -> None:
        """Check a participant's message, and pass it on."""
        self._take(connection, data)

    def drop(self, connection: DirectConnection) -> None:
        """Forget a connection that has ended."""
        self._forget(connection)

    def fail(self, error: SnapshotError) -> None:
        """End all participants with this error."""
        for connection in list(self._connections.values()):
            if isinstance(connection, DirectConnection):
                connection.fail(error)
