"""The interface through which HTTP routes use the coordinator that serves them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from coordinator.leader.ages import epoch_sealed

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
    def rejected_connections(self) -> int:
        """Connections that were refused because there were too many."""
        ...


class RunningCoordinator(Protocol):
    """A running coordinator, such as `coordinator.runtime.service.Service`."""

    config: CoordinatorConfig
    keys: ClusterKeys
    clock: Clock
    store: ObjectStore
    ledger: Ledger
    """The local replica of the cluster metadata, updated on the serving event loop."""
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
        """The listener that accepts API connections."""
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
        """The leader's unreplicated state; None on a follower."""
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
        """The leader's API URL, if another coordinator is the leader."""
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
        """Add a coordinator with the addresses in `seat`, or remove it if None. Raises `Refused` or `Unreachable`."""
        ...

    def raft_numbers(self) -> dict[str, int]:
        """Raft statistics for the metrics."""
        ...

    def unready(self) -> list[str]:
        """The reasons why this coordinator is not ready; empty if it is."""
        ...

    def probe_store(self) -> None:
        """Write and delete a small object; blocks. Raises `StoreError`."""
        ...


class LeaderViews:
    """The members of `RunningCoordinator` that are the same in every mode, because they only ask the leader."""

    clock: Clock
    driver: Driver

    @property
    def leads(self) -> bool:
        """Whether this coordinator leads, and has its own entry in the ledger."""
        return self.driver.leader.leading

    @property
    def live(self) -> LiveView | None:
        return self.driver.leader.live(self.clock.now()) if self.leads else None

    def sealed_for(self, record: EpochRecord) -> int:
        known = self.driver.leader.ages.of(epoch_sealed(record.epoch), self.clock.now())
        return max(0, self.clock.wall() - record.sealed_at) if known is None else known
