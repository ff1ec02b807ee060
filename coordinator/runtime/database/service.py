"""Assembles a coordinator for database mode, where the ledger and the leader lease are in PostgreSQL.

Each worker runs one. A CLI command also creates one, to read while no worker runs or to lead briefly.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec
from aiohttp import web

from coordinator.config import STORE_FENCE, Address, CoordinatorConfig
from coordinator.leader.collector import Pace
from coordinator.leader.fences import StoreFence
from coordinator.leader.leader import Leader
from coordinator.ledger import Ledger, parse_result
from coordinator.outage_detector import OutageDetector
from coordinator.policy import FIRST_POLICY, MILLISECOND_NS, PolicySettings
from coordinator.runtime.api.app import build_app
from coordinator.runtime.api.running import LeaderViews
from coordinator.runtime.changes import Changes
from coordinator.runtime.database.group import RowGroup
from coordinator.runtime.database.recovery import recover_if_older
from coordinator.runtime.database.rows import LedgerRows
from coordinator.runtime.database.unjoined_workers import POLL_SECONDS, READ_SEATS, UnjoinedWorkers
from coordinator.runtime.disasters.copies import LedgerCopies
from coordinator.runtime.disasters.traces import read_traces
from coordinator.runtime.driver import Clock, Driver
from coordinator.runtime.http.errors import ApiError
from coordinator.runtime.http.event_stream import EventLog
from coordinator.runtime.http.leader_client import LeaderClient
from coordinator.runtime.http.listener import IDLE_SECONDS_MAX, Listener, raise_open_files
from coordinator.runtime.ledger_events import LedgerEvents
from protocol.control.hosts import HTTP_HANDSHAKE_SECONDS, WORKERS_HEADER
from protocol.errors import RecoveryError, Refused, SnapshotError, StoreError, Unreachable
from protocol.host_certificates import server_context
from protocol.ids import CoordinatorId
from protocol.limits import LEAD_NS, LEADERS_SEATS_MAX
from protocol.postgres.cluster import TABLES, Cluster
from protocol.postgres.pool import Pool
from protocol.postgres.receipts import Receipts
from protocol.postgres.witness import Member
from protocol.restore.forks import read_fork
from protocol.storage import ensure_format, open_store
from protocol.storage.probe import discard
from protocol.system.failpoints import armed
from protocol.system.loopback import is_loopback

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from aiohttp.typedefs import Handler

    from coordinator.runtime.http.access import AccessCounts
    from protocol.control.embedded import ApiPort
    from protocol.measures import Measures

log = logging.getLogger("cleancut.service")

POLICY: Final = msgspec.structs.replace(FIRST_POLICY, durability="turn", takeover_after_ns=MILLISECOND_NS)
"""A lost worker is not waited for, since its next process has another id."""
RELEASE_SECONDS_MAX: Final = 2.0
"""Time allowed for releasing the lease. After that, the other workers notice the closed port anyway."""
_NOWHERE: Final = Path("/nonexistent/cleancut")
"""Placeholder for paths that database mode does not use."""


class DatabaseService(LeaderViews):
    """Implements `coordinator.runtime.api.running.RunningCoordinator`. The constructor opens the store, and blocks.

    Args:
        url: The database URL.
        cluster: The cluster's settings, read from the database.
        name: This coordinator's display name.
        candidate: Whether it takes the lease when that is free. Otherwise it writes nothing.
        command: Whether it runs in a CLI command. Restores then wait for the workers to start, and the store is cleaned
            only on request.
        policy: The initial policy of a new ledger.

    Attributes:
        failure: The error that stopped it, if any.
    """

    access: AccessCounts

    def __init__(
        self,
        url: str,
        cluster: Cluster,
        *,
        name: str = "command",
        candidate: bool = True,
        command: bool = False,
        policy: PolicySettings = POLICY,
    ) -> None:
        self.config = config = CoordinatorConfig(
            id=CoordinatorId(name),
            cluster=cluster.name,
            store=cluster.store or url,
            data_dir=_NOWHERE,
            secret_file=_NOWHERE,
        )
        self.secret = cluster.secret
        self.keys = cluster.keys
        self.store = open_store(config.store, cluster.name, writable=candidate)
        fork = read_fork(self.store, self.keys)
        self._traces = read_traces(self.store, self.keys, fork) if candidate else None
        self.keeps_audit = candidate
        self.caught_up = False
        self.failure: SnapshotError | None = None
        self.measure: Callable[[], Awaitable[Measures]] | None = None
        """Collects the metrics of the worker's participant."""
        boot_id = secrets.token_hex(8)
        self.clock = Clock()
        self.changes = Changes()
        self.events = EventLog(boot_id)
        self.ledger = Ledger(cluster.name)
        self._ledger_events = LedgerEvents(self.ledger, self.events)
        self._pool = Pool(url, tables=TABLES)
        self._thread = ThreadPoolExecutor(1, "cleancut-ledger")
        if candidate and not command:
            recover_if_older(self._pool, cluster, self.store, at=self.clock.wall())
        self._url = url
        self._receipts = Receipts(cluster.name)
        self.group = RowGroup(
            LedgerRows(self._pool, cluster, testifies=candidate, member=Member(name, self._receipts)),
            self.ledger,
            holder=f"{name}.{boot_id}",
            now=self.clock.now,
            thread=self._thread,
            applied=self._applied,
            leadership=self._leadership,
            candidate=candidate,
            first_policy=policy,
            was_contacted=self._was_contacted,
        )
        leader = Leader(
            self.ledger,
            coordinator=name,
            client=self.group.election.holder,
            policy=policy,
            is_sole_leader=self.group.election.is_sole_leader,
            in_database=True,
            fork=fork,
            identity=ensure_format(self.store, cluster.name, create=False),
            collects=Pace(by_itself=not command),
        )
        self.driver = Driver(
            leader,
            self.group,
            self.store,
            self.keys,
            clock=self.clock,
            leader_url=lambda: self.leader_url or "",
            crashed=self.fail,
            fences={STORE_FENCE: StoreFence(self.store, cluster.name)},
        )
        self.driver.defers_restores = command
        self.unjoined_workers = UnjoinedWorkers()
        self._outage_detector = OutageDetector()
        self.driver.hub.on_busy_report = lambda worker: self._outage_detector.busy(worker, self.clock.now())
        self._copies = LedgerCopies(self.ledger, self.driver, self.store, self.keys)
        # The leader also runs agents, so it may be slow, and it would pay for each abandoned handshake.
        self.forward = LeaderClient(
            name, lambda: self.leader_url, seconds_max=60.0, tls=cluster.trust(), connect_seconds=HTTP_HANDSHAKE_SECONDS
        )
        self.listener = _Listeners()
        self._runner: web.AppRunner | None = None
        self._rounds: asyncio.Task[None] | None = None

    # --- lifecycle ---

    async def api(self) -> web.Server:
        """Build the routes once, and return the server that handles connections."""
        if self._runner is None:
            raise_open_files()
            app = build_app(self)
            app.on_response_prepare.append(_add_workers_header)
            app.middlewares.append(self._catch_up_first)
            self._runner = web.AppRunner(app, access_log=None, keepalive_timeout=IDLE_SECONDS_MAX, shutdown_timeout=1.0)
            await self._runner.setup()
        assert self._runner.server is not None
        return self._runner.server

    @web.middleware
    async def _catch_up_first(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Catch up before serving, so that clients behind a load balancer read their own writes."""
        reads_ledger = request.path.startswith("/v1/") and request.path != "/v1/participant"
        if reads_ledger and self.caught_up and not (self.group.leads or self.group.last_error):
            with suppress(Unreachable):
                await self.group.barrier(LEAD_NS / 1e9)
        return await handler(request)

    async def listen(self, bound: str, known_as: str, port: ApiPort | None) -> str:
        """Offer the API to the other workers, with TLS. Call this before `api` and `start`. Raises `ConfigError`.

        Args:
            bound: The host at which the worker listens.
            known_as: The host under which the others reach it.
            port: Where its program wants the API. The workers use that port, too, unless it speaks plain HTTP.

        Returns:
            The address of `port`; "": there is none.
        """
        names = (known_as, *(port.names if port else ()))
        self.config = replace(self.config, hosts=names)
        await self.api()
        assert self._runner is not None
        plain = port is not None and (port.allow_plain or is_loopback(port.host))
        wanted = Address(bound, 0) if port is None or plain else Address(port.host, port.port)
        tls = server_context(self.keys, *names, "localhost", "127.0.0.1")
        address = await self.listener.add(Listener(self._runner, wanted, tls=tls))
        self.group.election.url = f"https://{Address(known_as, address.port)}"
        if port is not None and plain:
            address = await self.listener.add(Listener(self._runner, Address(port.host, port.port)))
        return "" if port is None else str(address)

    async def start(self) -> None:
        """Read the ledger and join the election. Call `close` even if this fails."""
        self._receipts.collect(self._url)
        await self.group.catch_up()
        if self._traces is not None and (unknown := self._traces.unknown_to(self.ledger.state)):
            raise RecoveryError(
                f"{self._pool.where} is older than its store, or another cluster's: {unknown}. If it was restored, "
                "run `cleancut recover --database URL`; if it is a copy, add --copy"
            )
        self.caught_up = True
        self._rounds = asyncio.create_task(self._run_election(), name="election")

    async def _run_election(self) -> None:
        watch = asyncio.create_task(self._watch_unjoined_workers(), name="unjoined_workers")
        try:
            await self.group.run()
        except Exception as error:  # noqa: BLE001 - top-level handler: a replica that cannot follow must end
            self.fail(error)
        finally:
            watch.cancel()

    async def _watch_unjoined_workers(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            seats = []
            # Each commit of the leader returns the seats' URLs, so a healthy fleet needs no further statement.
            listed = len(self.group.rows.seats)
            if self.leads and (listed > len(self.group.joined) or listed == LEADERS_SEATS_MAX):
                with suppress(StoreError):
                    seats = await asyncio.wrap_future(self._thread.submit(self._pool.run, READ_SEATS))
            self.unjoined_workers.update(seats, self.group.joined)

    def fail(self, error: BaseException) -> None:
        """Stop taking part, so that another coordinator leads."""
        if not isinstance(error, SnapshotError):
            log.critical("the coordinator is exiting because of an internal error", exc_info=error)
            error = Refused("internal", f"the coordinator has failed: {error!r}")
        self.failure = self.failure or error
        self.group.end()
        self.changes.changed()

    async def close(self) -> None:
        """Release the lease and shut down."""
        self.listener.stop_listening()
        await self._copies.close()
        self.group.end()
        if self._rounds is not None:
            await asyncio.wait({self._rounds}, timeout=RELEASE_SECONDS_MAX)
            self._rounds.cancel()
        self._receipts.close()
        self.events.close()
        self.driver.hub.end()
        await self.driver.close()
        await self.forward.close()
        if self._runner is not None:
            await self._runner.cleanup()
        self._thread.submit(self._pool.close)
        self._thread.shutdown(wait=False)

    # --- the group ---

    def _was_contacted(self) -> bool:
        return self.driver.leader.fitness.was_contacted(self.clock.now())

    def _leadership(self, leads: bool, term: int) -> None:  # noqa: FBT001 (the shape of the group's callback)
        election = self.group.election
        ours = election.head.holder == election.holder
        self._outage_detector.saw(
            election.head, self.clock.now(), election.patience_ns, ours=ours, failed=bool(self.group.last_error)
        )
        self.driver.leadership_changed(leads, term)
        self.forward.abort_stale_requests(election.head.url)
        if self.leads and (lapsed := self._outage_detector.take()) is not None:
            self.driver.feed(lapsed)
        self.changes.changed()

    def _applied(self, entry: str, answer: str, old: bool) -> None:  # noqa: FBT001 (as above)
        result = parse_result(answer)
        if (command := self._ledger_events.applied(entry, result, old=old)) is not None:
            if armed():
                self.driver.pass_applied(entry)
            self.driver.command_applied(command, result, old=old)
        self._copies.changed()
        self.changes.changed()

    # --- interface for the API routes ---

    @property
    def leader_id(self) -> str | None:
        """The leader, as far as this coordinator knows."""
        if self.leads:
            return self.config.id
        other = self.group.other_leader
        return None if other is None else other.holder.rpartition(".")[0]

    @property
    def leader_url(self) -> str | None:
        """URL of the leader's API, if another coordinator leads."""
        other = self.group.other_leader
        return None if other is None else other.url or None

    def coordinators(self) -> list[Mapping[str, Any]]:
        """List only the leader, or this coordinator if there is none. Followers have no vote."""
        leader = self.leader_id
        election = self.group.election
        url = (election.head.url if leader else election.url).removeprefix("https://")
        seat = {"id": leader or self.config.id, "address": url or self._pool.where}
        return [{**seat, "up": True, "leader": bool(leader), "applied": election.head.last}]

    def coordinator_urls(self) -> tuple[str, ...]:
        """Return no URLs: workers discover each other through the database."""
        return ()

    def removals(self) -> dict[str, int]:
        """Not applicable: there is no Raft group."""
        return {}

    async def change_group(self, name: str, seat: object) -> None:
        """Not applicable: there is no Raft group."""
        raise ApiError(409, "one-database", "each worker of this cluster is a coordinator", "start or stop a worker")

    def raft_numbers(self) -> dict[str, int]:
        """There is no Raft."""
        return {}

    def unready(self) -> list[str]:
        """The reasons why this coordinator is not ready; empty if it is."""
        return [*self.group.unready, *([] if self.leader_id else ["no leader"])]

    def probe_store(self) -> None:
        """Write and delete a small object. Blocks, and raises `StoreError`."""
        key = f"probes/{self.group.election.holder}"
        self.store.put(key, b"can this coordinator write?")
        discard(self.store, key)


async def _add_workers_header(_request: web.Request, response: web.StreamResponse) -> None:
    response.headers[WORKERS_HEADER] = "1"


class _Listeners:
    def __init__(self) -> None:
        self._all: list[Listener] = []

    @property
    def rejected_connections(self) -> int:
        return sum(listener.rejected_connections for listener in self._all)

    async def add(self, listener: Listener) -> Address:
        self._all.append(listener)
        return await listener.start()

    def stop_listening(self) -> None:
        for listener in self._all:
            listener.stop_listening()
