"""The coordinator that a command makes while no worker of a database runs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordinator.runtime.database.service import DatabaseService
from coordinator.runtime.http.leader_client import NoLeader
from protocol.errors import Refused

if TYPE_CHECKING:
    from collections.abc import Mapping

    from protocol.postgres.cluster import Cluster


class StoppedService(DatabaseService):
    """It answers from the rows, and writes nothing unless it is `leading`. The history's routes read the `stored_logs`."""

    def __init__(self, url: str, cluster: Cluster, stored_logs: object, *, leading: bool) -> None:
        super().__init__(url, cluster, candidate=leading, command=True)
        self.stored_logs, self._leading = stored_logs, leading
        self.forward = NoLeader("no worker of this database runs, and only a worker can do this", "start one")

    async def begin(self, seconds: float) -> None:
        """Read the ledger, and get the lease if that is wanted. Raises `SnapshotError`."""
        await self.start()
        if self._leading:
            await self.changes.wait_until(lambda: self.leads or self.failure is not None, seconds)
            if not self.leads:
                raise self.failure or Refused("in-use", "a worker or another command has begun to lead; try again")

    @property
    def leader_id(self) -> str | None:
        """The rows still name a leader that was killed."""
        return self.config.id if self.leads else None

    def coordinators(self) -> list[Mapping[str, Any]]:
        """This one counts only while it leads."""
        return [{**each, "up": self.leads} for each in super().coordinators()]
