"""``--database``: reads the cluster's secret, store and worker addresses from PostgreSQL.

While no worker runs, this process reads the rows and serves the same API to itself, as it does for a program's folder.
"""

from __future__ import annotations

import functools
import os
import sys
import time
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.client import ApiAddress
from coordinator.cli.sources.coordinator_data import first_listening
from coordinator.cli.sources.local import reader
from protocol.errors import StoreError
from protocol.limits import LEAD_BEAT_NS, LEAD_NS
from protocol.postgres.cluster import TABLES, VARIABLE, read_cluster
from protocol.postgres.pool import Pool
from protocol.settings import read_api_address
from protocol.system.disk_space import SERVER_UNAVAILABLE

if TYPE_CHECKING:
    from coordinator.ledger import Ledger
    from protocol.postgres.cluster import Cluster
    from protocol.restore.last_program import LastProgram

_LEASE_SECONDS: Final = (LEAD_NS + LEAD_BEAT_NS) / 1e9
"""A leader that is still named after so long has renewed its lease meanwhile."""


class DatabaseSource:
    """Access to a cluster in database mode. Connects lazily, and creates no tables."""

    def __init__(self, url: str, setting: str, timeout: float) -> None:
        self.url = url
        self.pool = Pool(url, setting=setting, tables=TABLES)
        self._timeout = timeout
        self._leading = False

    def __str__(self) -> str:
        return self.pool.where

    @functools.cached_property
    def cluster(self) -> Cluster:
        """The cluster's row, cached at the first read. Raises `Failure`."""
        try:
            return self._read()
        except Failure as failure:
            # Suggested commands omit the password, so prompt for it as psql does.
            if "no password supplied" not in failure.message or not (sys.stdin.isatty() and sys.stderr.isatty()):
                raise
        os.environ["PGPASSWORD"] = click.prompt(f"Password for {self}", hide_input=True, err=True)
        return self._read()

    def _read(self) -> Cluster:
        try:
            cluster = read_cluster(self.pool, any_format=True)
        except StoreError as error:
            unavailable = error.errno_name == SERVER_UNAVAILABLE
            hint = (
                "check that the server runs"
                if unavailable
                else f"correct the URL; {VARIABLE} or PGPASSWORD may have its password"
            )
            raise Failure(
                Exit.UNREACHABLE if unavailable else Exit.REFUSED, f"{self}: {error.reason}", hint, code="database"
            ) from None
        if cluster is None:
            hint = "the first worker creates it; check that the workers use this database and schema"
            raise Failure(Exit.NOT_FOUND, f"{self} has no cluster", hint, code="no-cluster")
        return cluster

    def workers(self) -> tuple[ApiAddress, ...]:
        """Return the running workers' addresses, leader first."""
        first = self.cluster
        end = time.monotonic() + _LEASE_SECONDS
        while True:
            current = self._read()
            if current.secret != first.secret:
                raise Failure(Exit.FAILED, f"the cluster in {self} has a new secret", "run the command again")
            addresses = [read_api_address("database", url) for url in current.urls]
            # Workers that were killed stay listed for some seconds. Those that run may be out of reach from here.
            if (current.leader and time.monotonic() > end) or first_listening(address[:2] for address in addresses):
                return tuple(ApiAddress(host=host, port=port, tls=tls) for host, port, tls in addresses)
            if not current.leader:
                return ()
            time.sleep(LEAD_BEAT_NS / 1e9)

    @functools.cached_property
    def _workers(self) -> tuple[ApiAddress, ...]:
        return self.workers()

    @functools.cached_property
    def runs(self) -> bool:
        """Whether a worker runs."""
        return bool(self._workers)

    @functools.cached_property
    def places(self) -> tuple[ApiAddress, ...]:
        """The API addresses: the workers', or an in-process server's if none is running."""
        return self._workers if self.runs else self.serve_stored()

    def serve_stored(self) -> tuple[ApiAddress, ...]:
        """Serve the API from the rows, in this process."""
        from coordinator.cli.sources.folder_mode import serve
        from coordinator.runtime.database.stopped import StoppedService

        self.cluster.require_known_format(self.pool.where)
        service = StoppedService(self.url, self.cluster, self.logs, leading=self._leading)
        return (ApiAddress(host=str(self), port=0, connect=serve(service, lambda: service.begin(self._timeout))),)

    def lead(self) -> None:
        """If no worker runs, take the lease until the command ends. Call this before the first request."""
        self._leading = True

    def last_program(self) -> LastProgram | None:
        """The code that ran last; None: it is not known."""
        last: LastProgram | None = self.logs.last_program()
        return last

    def ledger(self) -> Ledger:
        """Read the coordinators' committed ledger."""
        from coordinator.runtime.database.rows import read_ledger

        self.cluster.require_known_format(self.pool.where)
        return read_ledger(self.pool, self.cluster.name)

    @functools.cached_property
    def logs(self) -> Any:  # noqa: ANN401 - imported by name
        """The logs of all workers, for the readers of `coordinator.cli.sources.local`."""
        self.cluster.require_known_format(self.pool.where)
        logs = reader("stored_rows").StoredRows.open(self.url, self.cluster.name)
        click.get_current_context().call_on_close(logs.close)
        return logs
