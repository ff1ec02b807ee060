"""How a participant talks to a coordinator in its own process. Messages are encoded as on the wire."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable

    from protocol.errors import SnapshotError


class LocalConnection(Protocol):
    """The participant's end of a control connection without a socket."""

    def send(self, data: bytes) -> None:
        """Give the coordinator a message."""
        ...

    def hang_up(self) -> None:
        """End the connection. The session goes on."""
        ...


class LocalCoordinator(Protocol):
    """A coordinator in this process."""

    def connect(self, received: Callable[[bytes], None], closed: Callable[[SnapshotError], None]) -> LocalConnection:
        """Open a control connection. The callbacks run on the caller's event loop, never within one of its calls.

        Args:
            received: Gets each message of the coordinator.
            closed: Learns why the coordinator has ended the connection.
        """
        ...


class RunningFolder(LocalCoordinator, Protocol):
    """The coordinator of a program that has one folder."""

    declared_before: tuple[str, ...]
    """The agents that the last process has declared."""

    async def close(self) -> None:
        """End."""
        ...
