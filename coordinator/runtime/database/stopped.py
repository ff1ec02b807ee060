"""The temporary coordinator that a CLI command creates while no worker of a database is running."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import closing
from typing import Any

from coordinator.runtime.database.service import DatabaseService
from coordinator.runtime.http.leader_client import NoLeader
from protocol.errors import Refused
from protocol.postgres.cluster import TABLES, Cluster
from protocol.postgres.earlier_release import POLL_SECONDS, EarlierRelease
from protocol.postgres.pool import Pool


def lock_out_earlier_release(url: str) -> None:
    """Let a command write. Its workers may seem stopped only because they are out of reach, or elect a leader. Blocks.

    Raises:
        Refused: Workers of an earlier release run, and a write would end them.
    """
    release = EarlierRelease()
    with closing(Pool(url, tables=TABLES)) as pool:
        while reason := release.lock_out(pool):
            if release.is_alive:
                raise Refused("wrong-version", f"{reason}. Use the command of their version, or stop them all")
            time.sleep(POLL_SECONDS)


class StoppedService(DatabaseService):
    """Serves the API from the database, read-only unless `leading`. The history routes read `stored_logs`."""

    def __init__(self, url: str, cluster: Cluster, stored_logs: object, *, leading: bool) -> None:
        if leading:
            lock_out_earlier_release(url)
        super().__init__(url, cluster, candidate=leading, command=True)
        self.stored_logs = stored_logs
        self._leading = leading
        self.forward = NoLeader("this operation needs a running worker, and this database has none", "start one")

    async def begin(self, seconds: float) -> None:
        """Read the ledger and, if `leading`, acquire the lease. Raises `SnapshotError`."""
        await self.start()
        if self._leading:
            await self.changes.wait_until(lambda: self.leads or self.failure is not None, seconds)
            if not self.leads:
                raise self.failure or Refused("in-use", "a worker or another command has become the leader; try again")

    @property
    def leader_id(self) -> str | None:
        """This coordinator, if it leads. The lease row is ignored, since it may name a killed worker."""
        return self.config.id if self.leads else None

    def coordinators(self) -> list[Mapping[str, Any]]:
        """List this coordinator, as up only while it leads."""
        return [{**row, "up": self.leads} for row in super().coordinators()]
