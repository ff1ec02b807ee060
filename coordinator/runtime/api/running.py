"""What the routes know of the coordinator that serves them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping

    from coordinator.config import CoordinatorConfig
    from coordinator.ledger import EpochRecord, Ledger
    from coordinator.runtime.api.views import LiveView
    from coordinator.runtime.changes import Changes
    from coordinator.runtime.driver import Clock, Driver
    from coordinator.runtime.http.access import AccessCounts
    from coordinator.runtime.http.event_stream import EventLog
    from coordinator.runtime.http.leader_client import LeaderClient
    from coordinator.runtime.raft.seats import Seat
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore


class Log(Protocol):
    """What the routes need of the log."""

    async def barrier(self, timeout: float) -> None:
        """Return once the ledger has everything that is committed now."""
        ...


class Connections(Protocol):
    """What the routes need of the listener."""

    @property
    def turned_away(self) -> int:
        """Connections that were refused because there were too many."""
        ...


class RunningCoordinator(Protocol):
    """One running coordinator; `coordinator.runtime.service.Service` is."""

    config: CoordinatorConfig
    keys: ClusterKeys
    clock: Clock
    store: ObjectStore
    ledger: Ledger
    """Follows the replicated log, on the loop that serves."""
    changes: Changes
    events: EventLog
    driver: Driver
    forward: LeaderClient
    access: AccessCounts
    keeps_audit: bool

    @property
    def group(self) -> Log:
        """The log of the ledger's commands."""
        ...

    @property
    def listener(self) -> Connections:
        """Takes the API's connections."""
        ...

    @property
    def caught_up(self) -> bool:
        """Whether the ledger holds all that was committed before this process started."""
        ...

    @property
    def leads(self) -> bool:
        """Whether this coordinator leads."""
        ...

    @property
    def live(self) -> LiveView | None:
        """What only a leader knows; None elsewhere."""
        ...

    def sealed_for(self, record: EpochRecord) -> int:
        """Nanoseconds since this epoch was sealed."""
        ...

    @property
    def leader_id(self) -> str | None:
        """Who leads as far as this coordinator knows."""
        ...

    @property
    def leader_url(self) -> str | None:
        """Where the leader answers, if it is another one."""
        ...

    def coordinators(self) -> list[Mapping[str, Any]]:
        """All coordinators as this one sees them."""
        ...

    def removals(self) -> Mapping[str, int]:
        """Id -> how often it was removed from the group."""
        ...

    def coordinator_urls(self) -> tuple[str, ...]:
        """The APIs of all coordinators, if the group has ever changed."""
        ...

    async def change_group(self, name: str, seat: Seat | None) -> None:
        """Add a coordinator with this seat, or remove it. Raises `Refused` or `Unreachable`."""
        ...

    def raft_numbers(self) -> dict[str, int]:
        """Numbers of the group's status."""
        ...

    def unready(self) -> list[str]:
        """Why this coordinator cannot do its part; empty: it can."""
        ...

    def probe_store(self) -> None:
        """Write and delete a small object; blocks. Raises `StoreError`."""
        ...
