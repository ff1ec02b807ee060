"""The two kinds of source, and the connections that an implementation provides.

A *log* can be read again from any position, so the position is agent state and rolls back with everything else.
A *queue* forgets what is acknowledged, so its records first become input that survives the loss of their worker.
"""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, Protocol

from cleancut.streams.credentials import Redactor
from cleancut.streams.log_driver import LogDriver
from cleancut.streams.queue_driver import QueueDriver
from cleancut.streams.readers import LogReader, QueueReader, reader_class
from cleancut.streams.records import Chunk, Cursor, Record, Route, Split
from participant.sources import SourceDriver, SourceHost
from protocol.errors import ConfigError
from protocol.ids import check_name


class Log(Protocol):
    """One worker's connection to a log. Calls for different splits overlap, and a call that raises is repeated."""

    async def splits(self) -> Mapping[str, Split]:
        """List the splits by name."""
        ...

    async def read(self, split: str, after: Cursor | None, limit: int) -> Chunk:
        """Wait for records after a cursor, and return at most `limit`. It may be cancelled.

        Without a cursor, start at the earliest record, and return an empty chunk instead of waiting.

        Raises:
            RecordsGone: Records after the cursor were deleted.
        """
        ...

    async def close(self) -> None:
        """Release the connection."""
        ...


class Queue(Protocol):
    """A connection to a queue. After an error it is closed, and the next one gets the unacknowledged records."""

    async def receive(self) -> Sequence[Record]:
        """Return the next records, or none after at most a second."""
        ...

    async def acknowledge(self, count: int) -> None:
        """Remove the oldest `count` records that were received and are not acknowledged yet."""
        ...

    async def lag(self) -> int | None:
        """Count the records that wait, or return None if that is unknown."""
        ...

    async def close(self) -> None:
        """Release the connection."""
        ...


def checked_route(route: Route) -> Route:
    """Return a usable route, or raise `ConfigError`."""
    if inspect.iscoroutinefunction(route) or not callable(route):
        raise ConfigError("route", "must be a plain function that takes a record, and returns (agent, message)")
    return route


class BaseSource:
    """The settings that logs and queues share."""

    batch = False
    is_in_memory = False

    def __init__(self, name: str, route: Route, in_fork: str, secrets: Iterable[str], *, reroute: bool) -> None:
        if type(reroute) is not bool:
            raise ConfigError("reroute", f"must be True or False, got {reroute!r}")
        self.reroute = reroute
        self.name = check_name("source", name)
        self.route = checked_route(route)
        self.in_fork = in_fork
        self.redactor = Redactor(secrets)


class LogSource(BaseSource, ABC):
    """The base class of sources that can be read again from a position.

    Args:
        name: Unique in the cluster. Positions are saved under it, so a new name reads everything again.
        route: Returns a record's agent and message, or None to skip it. If it raises a network error, such as
            `ConnectionError`, the record waits. An error about the record, such as `ValueError` or `FileNotFoundError`,
            makes it a dead letter. A plain ``OSError("...")`` may mean either: see ``docs/reference/streams.md``.
        start: Where a new source starts. Splits that appear later always start at their earliest record.
        batch: Send each agent its messages of one read as one `Batch`.
        reroute: Deliver a record that is read again even if `route` now gives it to another agent or batch. Its steps
            and outputs may then happen a second time. By default it is a dead letter.
        in_fork: The name of a fork that has real effects, and shall read this source.
        secrets: Passwords to remove from error messages.
    """

    refresh_seconds: float | None = 2.0
    """How often the splits are listed, to find new ones and to measure the lag."""

    def __init__(
        self,
        name: str,
        *,
        route: Route,
        start: Literal["earliest", "latest"] = "earliest",
        batch: bool = False,
        reroute: bool = False,
        in_fork: str = "",
        secrets: Iterable[str] = (),
    ) -> None:
        super().__init__(name, route, in_fork, secrets, reroute=reroute)
        if start not in ("earliest", "latest"):
            raise ConfigError("start", f"must be 'earliest' or 'latest', got {start!r}")
        if type(batch) is not bool:
            raise ConfigError("batch", f"must be True or False, got {batch!r}")
        self.start = start
        self.batch = batch
        self.reader_class = reader_class(LogReader, name)

    @abstractmethod
    async def connect(self, host: SourceHost) -> Log:
        """Open a connection for one worker."""

    def driver(self) -> SourceDriver:
        """Internal: create one participant's share of this source."""
        return LogDriver(self)


class QueueSource(BaseSource, ABC):
    """The base class of sources that forget what is acknowledged. The arguments are those of `LogSource`."""

    def __init__(
        self, name: str, *, route: Route, reroute: bool = False, in_fork: str = "", secrets: Iterable[str] = ()
    ) -> None:
        super().__init__(name, route, in_fork, secrets, reroute=reroute)
        self.reader_class = reader_class(QueueReader, name)

    @abstractmethod
    async def connect(self, host: SourceHost) -> Queue:
        """Open a connection. One worker reads at a time."""

    def token_of(self, record: Record) -> str:
        """Return a record's idempotency key: by default, its position. With "", a redelivery counts again."""
        return str(record.position)

    def driver(self) -> SourceDriver:
        """Internal: create one participant's share of this source."""
        return QueueDriver(self)
