"""Opens a worker's ``database=``: joins or creates the cluster stored there, and runs the worker's own coordinator."""

from __future__ import annotations

import asyncio
import logging
import os
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from participant import sinks
from participant.hidden import require_package
from participant.runtime.base.plain_log import DATA_LOCATIONS
from participant.runtime.base.threads import in_thread
from participant.runtime.lifecycle.database_mode.address import hosts_of
from participant.runtime.lifecycle.database_mode.settings import Moved, mint_id
from participant.runtime.lifecycle.folder_mode.claim import describe_program
from participant.runtime.lifecycle.other_release import wait_for_other_release
from participant.runtime.network.connection.in_database import LeaderUpdates, WorkerControl
from protocol.errors import ConfigError, StoreError
from protocol.lazy import import_quickly
from protocol.postgres.cluster import TABLES, VARIABLE, Cluster, create_cluster, has_table, read_cluster
from protocol.postgres.earlier_release import EarlierRelease
from protocol.postgres.pool import Pool
from protocol.postgres.statements import UNSAFE, loses_commits
from protocol.restore.last_program import PROGRAM_NAME
from protocol.settings import address_text, read_address
from protocol.storage import open_store
from protocol.storage.urls import is_same_store, shown, store_beside
from protocol.system.disk_space import SERVER_UNAVAILABLE, retry_startup
from protocol.system.failpoints import arm_failpoints

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from participant.config import ParticipantConfig
    from participant.runtime.persistence.disk.folder import LocalFolder
    from participant.runtime.shared.program import Program
    from protocol.control.embedded import ApiPort, RunningWorker

log = logging.getLogger("cleancut.participant")

_COORDINATOR: Final = "coordinator.runtime.database.worker"
"""Loaded by name when it is needed, because the two packages do not import each other."""
_OWN_SCHEMA: Final = "give it a schema of its own: CREATE SCHEMA other, and ?schema=other in the URL"


class OpenDatabase:
    """A worker's cluster and coordinator. Reopening it after `close` gives the worker a new id.

    Args:
        config: The settings, as far as they are known without the database.
        named: The names of the settings that the program set explicitly.
        port: Where to serve the API, or None for any port.
        moved: Where the program's folder was migrated to, or None if it has no data.
    """

    def __init__(
        self, config: ParticipantConfig, *, named: Collection[str], port: ApiPort | None, moved: Moved | None = None
    ) -> None:
        self._config = config
        self._named = named
        self._given_id = config.id
        self._port = port
        self._moved = moved
        self._process = os.getpid()
        self._cluster: Cluster | None = None
        self.coordinator: RunningWorker | None = None

    def make_sibling(self, index: int) -> None:
        """Add `index` to each fixed port and to a given id, for one of several processes with the same settings.

        Raises:
            ConfigError: A port would be above 65535.
        """
        if not index:
            return
        config = self._config
        self._given_id = f"{config.id}-{index + 1}" if "id" in self._named else config.id
        listen = _later_address("listen", config.listen, index)
        advertise = _later_address("advertise", config.advertise, index)
        self._config = replace(config, id=self._given_id, listen=listen, advertise=advertise)
        if self._port is not None:
            host, port = read_address("http", _later_address("http", address_text(*self._port[:2]), index))
            self._port = self._port._replace(host=host, port=port)

    async def open(self, given_up: Callable[[], bool]) -> ParticipantConfig:
        """Start the coordinator and return the complete settings.

        Waits while the database is unavailable, or while workers of an earlier release use it.

        Raises:
            SnapshotError: The database cannot be used, or has a cluster that the settings contradict.
        """
        # A web server may fork its workers from a process that has made the participant.
        if "id" not in self._named and (self._cluster is not None or self._process != os.getpid()):
            self._config = replace(self._config, id=mint_id())
        elif self._cluster is not None:
            # The old id now belongs to a recovery worker, or to another process with the same setting.
            self._config = replace(self._config, id=mint_id(self._given_id))
        require_package("coordinator", "certificate_expiry")
        arm_failpoints(os.environ, self._config.hosts)
        return await retry_startup(asyncio.sleep, partial(self._open, given_up), given_up)

    async def _open(self, given_up: Callable[[], bool]) -> ParticipantConfig:
        config = self._config
        with closing(await in_thread(partial(Pool, config.database, tables=TABLES))) as pool:
            cluster = await in_thread(self._join, pool)
            obstacle = partial(in_thread, EarlierRelease().lock_out, pool)
            if await wait_for_other_release(config, obstacle, given_up, [self._port[:2]] if self._port else []):
                cluster = await in_thread(self._join, pool)  # the store may have been moved meanwhile
            self._cluster = cluster
            bound, known_as = await hosts_of(config, self._port, pool, cluster)
        self._leader_updates = LeaderUpdates(cluster.trust(), cluster.authority)
        self.coordinator = coordinator = await (await in_thread(import_quickly, _COORDINATOR)).start(
            config.database,
            cluster,
            name=config.id,
            durability=config.durability,
            hosts=(bound, known_as),
            port=self._port,
            tell=self._leader_updates.tell,
        )
        self._leader_updates.lacks_database = coordinator.lacks_database
        DATA_LOCATIONS.append(("--database", config.database))
        if "durability" in self._named and coordinator.durability not in {"", config.durability}:
            raise ConfigError(
                "durability",
                f"the cluster has {coordinator.durability!r}: omit durability=, or stop all workers and run "
                f"`cleancut policy set --durability {config.durability} --database URL`",
            )
        return replace(
            config,
            cluster=cluster.name,
            secret=cluster.secret,
            store=cluster.store or config.database,
            durability=("" if "durability" in self._named else coordinator.durability) or config.durability,
            listen=config.listen or address_text(bound, 0),
            advertise=address_text(known_as, int(config.advertise.rpartition(":")[2] or 0)),
        )

    def _join(self, pool: Pool) -> Cluster:
        config = self._config
        store = store_beside(config.database, str(config.store or config.database))
        cluster = read_cluster(pool)
        moved = None if self._cluster else self._moved
        if moved is not None and (cluster is None or cluster.name != moved.cluster):
            problem = (
                f"the program's folder has moved to {moved.to}, and {pool.where} lacks its cluster {moved.cluster}"
            )
            raise ConfigError(
                VARIABLE, f"{problem}: name that database, or run `cleancut move` again if it was interrupted"
            )
        cluster = cluster or self._create_cluster(pool, store)
        if self._cluster is not None and self._cluster.secret != cluster.secret:
            lost = f"{pool.where} has lost this worker's cluster, and has a new one"
            raise ConfigError("database", f"{lost}: stop all workers, and restore its dump into an empty database")
        if cluster.is_copy and (config.effects != "" or config.transport != "websocket"):
            shared = "transport" if config.effects == "" else "effects"
            raise ConfigError(shared, f"{pool.where} is a copy, which would share that with its original: omit it")
        if "cluster" in self._named and config.cluster != cluster.name:
            has = f"{pool.where} has the cluster {cluster.name}, not {config.cluster}"
            raise ConfigError("cluster", f"{has}: omit cluster=. If this is another one, {_OWN_SCHEMA}")
        if store and not is_same_store(store, cluster.store or config.database):
            has = f"the cluster in {pool.where} keeps its epochs in {shown(cluster.store) or 'that database'}"
            raise ConfigError("store", f"{has}, not in {shown(store)}: omit store=, or use `cleancut store move`")
        return cluster

    def _create_cluster(self, pool: Pool, store: str) -> Cluster:
        if self._cluster is not None:
            gone = f"it has lost the cluster {self._cluster.name}, and may be in the middle of a restore"
            raise StoreError("open", pool.where, gone, errno_name=SERVER_UNAVAILABLE)
        logs = has_table(pool, "cleancut_logs") and pool.run(
            "SELECT split_part(log, '/', 1) FROM cleancut_logs LIMIT 1"
        )
        # Check again: another worker may have just created the cluster and started its log.
        if logs and read_cluster(pool) is None:
            raise ConfigError(
                "database",
                f"{pool.where} has logs of the cluster {logs[0][0]}, but not its ledger. Bring that here with "
                f"`cleancut move`, or let a move or a restore finish. If this is another cluster, {_OWN_SCHEMA}",
            )
        if unsafe := pool.run(f"SELECT {UNSAFE}")[0][0]:
            raise ConfigError("database", f"{pool.where}: {loses_commits(unsafe)}")
        if store:
            open_store(store, self._config.cluster_name)  # Validate the URL before the cluster records it.
        return create_cluster(pool, self._config.cluster, store)

    async def describe(self, program: Program, beside_the_log: LocalFolder | None) -> None:
        """Save a description of the code for offline commands, and warn about sinks that write local files."""
        assert beside_the_log is not None, "a worker has a log"
        _warn_of_files(program)
        data = msgspec.json.encode(describe_program(program, self._config.id))
        with suppress(StoreError):  # Without it, offline commands only omit the values of open turns.
            await in_thread(beside_the_log.replace, PROGRAM_NAME, data)

    def control(self, config: ParticipantConfig) -> WorkerControl:
        """A new control connection."""
        assert self._cluster is not None, "opened before"
        return WorkerControl(self._leader_updates, self._cluster.keys.participant_token(config.participant_id))

    async def close(self) -> None:
        """End the coordinator."""
        coordinator = self.coordinator
        self.coordinator = None
        if coordinator is not None:
            DATA_LOCATIONS.remove(("--database", self._config.database))
            await coordinator.close()


def _later_address(setting: str, address: str, count: int) -> str:
    """Add `count` to a fixed port. Port 0 stands for any free one, and stays."""
    if not address:
        return address
    host, port = read_address(setting, address)
    return address_text(host, port and port + count)


def _warn_of_files(program: Program) -> None:
    for sink in program.sinks:
        if isinstance(sink, sinks.FileSink):
            log.warning(
                "the sink %s writes to %s. Unless all workers share that file, its outputs are lost with this disk, "
                "and may be written again on another one. Use a SqlSink or an HttpSink",
                sink.name,
                sink.path,
            )
