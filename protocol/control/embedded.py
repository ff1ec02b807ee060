"""How a participant talks to a coordinator in its own process. Messages are encoded as on the wire."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from protocol.settings import read_address, read_bool, read_list

if TYPE_CHECKING:
    from collections.abc import Callable

    from protocol.errors import SnapshotError
    from protocol.measures import Measures

COORDINATOR_ID: Final = "embedded"


class ApiPort(NamedTuple):
    """Where a program with a coordinator of its own offers the HTTP API."""

    host: str
    port: int
    names: tuple[str, ...]
    allow_plain: bool

    @classmethod
    def of(cls, http: object, names: object, *, allow_plain: object) -> ApiPort:
        """From the settings of a participant. Raises `ConfigError`."""
        return cls(
            *read_address("http", http), read_list("http_hosts", names), read_bool("allow_plain_http", allow_plain)
        )


class LocalConnection(Protocol):
    """The participant's end of a control connection without a socket."""

    def send(self, data: bytes) -> None:
        """Give the coordinator a message."""
        ...

    def hang_up(self) -> None:
        """Close the connection. The session continues."""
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


class _Running(Protocol):
    http_address: str
    """``host:port`` of its `ApiPort`; "": it has none."""

    def add_metrics(self, measure: Callable[[], Measures]) -> None:
        """Have ``/metrics`` show these, too. The function is called on the caller's event loop."""
        ...

    async def close(self) -> None:
        """Shut down the coordinator."""
        ...


class RunningFolder(LocalCoordinator, _Running, Protocol):
    """The embedded coordinator in folder mode."""

    declared_before: tuple[str, ...]
    """The agents that the last process has declared."""


class RunningWorker(_Running, Protocol):
    """The coordinator in a worker of a cluster in a database."""

    durability: str
    """The cluster's durability mode; empty if it was not set yet."""

    def lacks_database(self) -> bool:
        """Whether its statements fail or hang. Thread-safe."""
        ...


class CoordinatorStatus(NamedTuple):
    """The leader's location and the local coordinator's health, as reported to its worker."""

    leader: str = ""
    """URL of the leader's API; empty if there is no leader."""
    term: int = 0
    urls: tuple[str, ...] = ()
    """The leader's URL, plus some coordinators that forward requests."""
    failure: SnapshotError | None = None
    """Why the coordinator has ended."""
    unready: tuple[str, ...] = ()
    """Why the worker should get no traffic."""
