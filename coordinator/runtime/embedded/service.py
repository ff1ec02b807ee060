"""Assembles the coordinator for folder mode (``Participant(folder=)``), with the same HTTP API as a cluster.

The running program has one that leads. While the program is stopped, a CLI command creates its own, usually read-only.
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from coordinator.config import STORE_FENCE, Address, CoordinatorConfig
from coordinator.leader.ages import Ages
from coordinator.leader.collector import Pace
from coordinator.leader.fences import StoreFence
from coordinator.policy import HISTORY_NS, MILLISECOND_NS, PolicySettings
from coordinator.runtime.ages_file import AgesFile
from coordinator.runtime.api.running import LeaderViews
from coordinator.runtime.disasters.copies import LedgerCopies, copy_of
from coordinator.runtime.disasters.traces import read_traces
from coordinator.runtime.embedded import reserve
from coordinator.runtime.embedded.coordinator import EmbeddedCoordinator
from coordinator.runtime.embedded.journal import LedgerJournal, recovery_hint
from coordinator.runtime.http.errors import ApiError
from coordinator.runtime.http.event_stream import EventLog
from coordinator.runtime.http.leader_client import LeaderClient, NoLeader
from coordinator.runtime.ledger_events import LedgerEvents
from protocol.control.embedded import COORDINATOR_ID, ApiPort
from protocol.epochs.ledger_copy import write_copy
from protocol.errors import ConfigError, RecoveryError, StoreError
from protocol.ids import CoordinatorId
from protocol.keys import ClusterKeys, read_secret
from protocol.restore.forks import read_fork
from protocol.storage import ensure_format, open_store
from protocol.system.disk_space import DiskSpace
from protocol.system.folder import COORDINATOR_NAME, read_description
from protocol.system.loopback import is_loopback

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from aiohttp import web

    from coordinator.ledger import Ledger, Result
    from coordinator.runtime.http.access import AccessCounts
    from coordinator.runtime.http.listener import Listener
    from coordinator.runtime.http.plain_posts import PlainPosts
    from protocol.measures import Measures

POLICY: Final = PolicySettings(
    pause_ns=0,
    takeover_after_ns=MILLISECOND_NS,
    max_rollbacks=0,
    rollback_window_ns=100 * MILLISECOND_NS,
    keep_history_ns=HISTORY_NS,
)
"""A program in folder mode waits for no other process, and its restarts cost nobody else anything."""
NOT_RUNNING: Final = "the program of this folder is not running"
_SHUTDOWN_SECONDS: Final = 1.0
"""Grace period for open requests."""


class FolderService(LeaderViews):
    """Implements `coordinator.runtime.api.running.RunningCoordinator`. The constructor reads the folder, and blocks.

    Args:
        folder: The program's folder.
        writable: Whether this process holds the folder's lock.
        cleaning: Whether a CLI command leads, to clean the store or request a restore. It minimizes writes, since the
            disk may be full.
        ledger: If the folder belongs to a stopped cluster: that cluster's ledger, which is only read.
        described: The ``cluster``, ``store`` and ``secret_file``, if the folder does not name them.
    """

    access: AccessCounts

    def __init__(
        self,
        folder: Path,
        *,
        writable: bool,
        cleaning: bool = False,
        ledger: Ledger | None = None,
        described: Mapping[str, Any] | None = None,
    ) -> None:
        described = described or read_description("folder", folder)
        self._folder = folder
        self.keeps_audit = writable and not cleaning
        self.config = config = CoordinatorConfig(
            id=CoordinatorId(COORDINATOR_ID),
            cluster=described["cluster"],
            data_dir=folder / COORDINATOR_NAME,
            store=described["store"],
            secret_file=Path(described["secret_file"]),
        )
        self.keys = ClusterKeys.from_secret(read_secret(config.secret_file))
        self.store = open_store(
            config.store, config.cluster, writable=writable and not cleaning, secret_file=config.secret_file
        )
        if writable:
            (reserve.release if cleaning else reserve.make)(config.data_dir)
        self.space = DiskSpace(self._use_reserve)
        self._journal = (
            LedgerJournal(folder, config.cluster, writable=writable, compacts=not cleaning, space=self.space)
            if ledger is None
            else _NoJournal(ledger)
        )
        self.ledger = self._journal.ledger
        fork = read_fork(self.store, self.keys)
        traces = read_traces(self.store, self.keys, fork) if writable else None
        if traces is not None and (unknown := traces.unknown_to(self.ledger.state)):
            self._journal.close()
            raise RecoveryError(f"{config.data_dir} was lost, or is an older copy: {unknown}; {recovery_hint(folder)}")
        lacks_copy = traces is not None and traces.copy is None
        if lacks_copy and self.ledger.state.committed and not cleaning:
            # If the secret was replaced, only a new copy proves the epoch that the program is about to load.
            with suppress(StoreError):  # `LedgerCopies` tries again, and logs a failure
                write_copy(self.store, self.keys, copy_of(self.ledger.state))
        self.events = EventLog(secrets.token_hex(8))
        self._ledger_events = LedgerEvents(self.ledger, self.events)
        ages = AgesFile(config.data_dir)
        self.coordinator = EmbeddedCoordinator(
            self.ledger,
            self.store,
            self.keys,
            policy=POLICY,
            identity=ensure_format(self.store, config.cluster, create=False),
            fork=fork,
            ages=Ages(ages.read()),
            fences={STORE_FENCE: StoreFence(self.store, config.cluster)},
            keep=self._journal.keep,
            applied=self._applied,
            keep_ages=(lambda _: None) if cleaning else ages.write,
            collects=Pace(by_itself=not cleaning),
        )
        self.driver = self.coordinator
        self.driver.defers_restores = cleaning
        self.clock = self.coordinator.clock
        self.changes = self.coordinator.changes
        self._copies = None if cleaning else LedgerCopies(self.ledger, self.driver, self.store, self.keys)
        self.forward: LeaderClient = NoLeader(f"{NOT_RUNNING}, and this command needs it", "start it")
        self.group = _NoGroupOrListener()
        self.listener: Listener | _NoGroupOrListener = self.group
        self.caught_up = True
        self.leader_url = None
        self._runner: web.AppRunner | None = None
        self._fast_connections: set[PlainPosts] = set()
        self.measure: Callable[[], Awaitable[Measures]] | None = None
        """Collects the metrics of the program's participant."""

    def _applied(self, entry: str, result: Result) -> None:
        self._ledger_events.applied(entry, result)
        if self._copies is not None:
            self._copies.changed()

    def _use_reserve(self) -> None:
        if self.coordinator.cleaning_waits and self.space.wait_cause == "no-space":
            reserve.release_block(self.config.data_dir)

    async def api(self) -> web.Server:
        """Build the routes once, and return the server that handles connections."""
        from aiohttp import web

        from coordinator.runtime.api.app import build_app
        from coordinator.runtime.http.listener import IDLE_SECONDS_MAX, raise_open_files

        if self._runner is None:
            raise_open_files()  # each waiting call of a client has a connection
            self._runner = web.AppRunner(
                build_app(self), access_log=None, keepalive_timeout=IDLE_SECONDS_MAX, shutdown_timeout=_SHUTDOWN_SECONDS
            )
            await self._runner.setup()
        assert self._runner.server is not None
        return self._runner.server

    async def socket_protocol(self) -> Callable[[], asyncio.Protocol]:
        """Return what serves a connection to the folder's socket. It takes the simple posts of clients itself."""
        from coordinator.runtime.api.app import PLAIN_POST_KEY
        from coordinator.runtime.http.plain_posts import PlainPosts

        server = await self.api()
        assert self._runner is not None
        return partial(PlainPosts, self._runner.app[PLAIN_POST_KEY], {}, server, self._fast_connections)

    async def listen(self, port: ApiPort) -> str:
        """Offer the API on a port, too, and return its address. Call this before `api`. Raises `ConfigError`."""
        from coordinator.runtime.http.listener import Listener

        address = Address(port.host, port.port)
        if not port.allow_plain and not is_loopback(port.host):
            raise ConfigError(
                "http",
                f"{address} is not on loopback, so tokens would cross the network in the clear: put a proxy with TLS "
                "before 127.0.0.1, or pass allow_plain_http=True on a private network",
            )
        self.config = replace(self.config, http=address, hosts=port.names, allow_plain_http=True)
        await self.api()
        assert self._runner is not None
        self.listener = Listener(self._runner, address)
        return str(await self.listener.start())

    async def close(self) -> None:
        """Shut down."""
        if not isinstance(self.listener, _NoGroupOrListener):
            self.listener.stop_listening()
        if self._copies is not None:
            await self._copies.close()
        self.events.close()
        await self.coordinator.close()
        self._journal.close()
        if self._runner is not None:
            await self._close_connections(self._runner)

    async def _close_connections(self, runner: web.AppRunner) -> None:
        from coordinator.runtime.http.plain_posts import finish_requests

        for connection in self._fast_connections:
            if connection.task is not None:
                # Its next request would be refused as "not-running". A client retries one that finds no program.
                connection.task.add_done_callback(partial(_close, connection.transport))
        await asyncio.gather(runner.cleanup(), finish_requests(self._fast_connections, _SHUTDOWN_SECONDS))
        for connection in self._fast_connections:
            connection.transport.abort()
        await asyncio.sleep(0)  # a transport closes its socket in the next round of the loop

    # --- interface for the API routes ---

    @property
    def leader_id(self) -> str | None:
        """This coordinator's id; None while the program is stopped."""
        return COORDINATOR_ID if self.leads else None

    def coordinators(self) -> list[Mapping[str, Any]]:
        """List the single embedded coordinator."""
        up = self.leads
        why = self.space.wait_reason
        full = {"disk_full": why} if why else {}
        return [{"id": COORDINATOR_ID, "address": str(self._folder), "up": up, "leader": up, "applied": None, **full}]

    def coordinator_urls(self) -> tuple[str, ...]:
        """Not applicable: there is no Raft group."""
        return ()

    def removals(self) -> dict[str, int]:
        """None: this group never changes."""
        return {}

    async def change_group(self, name: str, seat: object) -> None:
        """Not applicable: there is no Raft group."""
        raise ApiError(409, "one-folder", "this coordinator is part of a program", "see `cleancut keys init --from`")

    def raft_numbers(self) -> dict[str, int]:
        """There is no Raft."""
        return {}

    def unready(self) -> list[str]:
        """The reasons why this coordinator is not ready; empty if it is."""
        if (live := self.live) is None:
            return [NOT_RUNNING]
        # This port is the program's own, so a probe asks whether its agents can be reached.
        has_joined = any(live.connected(member.session) for member in self.ledger.state.topology.members)
        return [] if has_joined else ["the program's agents have not started"]

    def probe_store(self) -> None:
        """Write and delete a small object. Blocks, and raises `StoreError`."""
        key = f"probes/{COORDINATOR_ID}-{secrets.token_hex(8)}"
        self.store.put(key, b"can this coordinator write?")
        self.store.delete(key)


def _close(transport: asyncio.Transport, _ended: object) -> None:
    transport.close()


class _NoJournal(NamedTuple):
    ledger: Ledger

    def keep(self, entry: str) -> None:
        raise AssertionError(f"cannot append to a read-only ledger: {entry}")

    def close(self) -> None:
        """No file is open."""


class _NoGroupOrListener:
    rejected_connections = 0

    async def barrier(self, timeout: float) -> None:
        """The only ledger is never behind."""
