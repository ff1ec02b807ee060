"""The standalone coordinator process: builds its components, runs until signalled, and shuts down gracefully.

Startup checks the settings, secret, folder, store and port, then listens, then joins the Raft group. Readiness is
announced only once the API responds. Shutdown stops accepting connections, closes the control connections, stops Raft,
and exits with 0.

``python -m coordinator.runtime.service --config FILE`` runs one coordinator; so does ``cleancut coordinator``.
"""

from __future__ import annotations

import argparse
import asyncio
import concurrent.futures
import gc
import logging
import os
import secrets
import signal
import sys
import threading
import time
from typing import TYPE_CHECKING, Any, Final

from coordinator.config import STORE_FENCE, Address, CoordinatorConfig, load_config, parse_address
from coordinator.ledger import EpochRecord, Ledger
from coordinator.ledger.results import understood
from coordinator.runtime.api.running import LeaderViews
from coordinator.runtime.changes import Changes
from coordinator.runtime.data_folder import DataDir
from coordinator.runtime.http.event_stream import EventLog
from coordinator.runtime.http.listener import raise_open_files
from coordinator.runtime.ledger_events import LedgerEvents
from coordinator.runtime.logs import set_up_logs
from coordinator.runtime.shutdown import wait_for_leaving_participants
from protocol.errors import ConfigError, Refused, SnapshotError, StoreError, Unreachable
from protocol.keys import ClusterKeys, read_secret, trust
from protocol.storage.urls import shown
from protocol.system.disk_space import is_disk_full, retry_startup
from protocol.system.failpoints import arm_failpoints, armed
from protocol.system.loopback import is_loopback
from protocol.system.python_gc import collect_less

if TYPE_CHECKING:
    import ssl
    from collections.abc import Mapping, Sequence

    from coordinator.runtime.disasters.traces import StoreEvidence
    from coordinator.runtime.http.access import AccessCounts
    from coordinator.runtime.raft.seats import Seat
    from protocol.ports import ObjectStore
    from protocol.restore.forks import Fork

log = logging.getLogger("cleancut.service")

EXIT_DONE: Final = 0
EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2
SHUTDOWN_SECONDS_MAX: Final = 5.0
"""Timeout for a graceful shutdown."""
LEADER_WATCH_SECONDS: Final = 0.1
"""How often a follower checks for a new leader."""
CATCH_UP_SECONDS: Final = 1.0
"""Longest wait for one barrier after the start; then the next one is tried."""
RAISE_AGAIN_SECONDS: Final = 30.0
"""Retry interval for the format upgrade. A full or unavailable store must not stop a coordinator."""


class Service(LeaderViews):
    """One running coordinator. Attributes are set up in `start` and read by the API."""

    access: AccessCounts
    keeps_audit = True

    def __init__(self, config: CoordinatorConfig) -> None:
        from coordinator.runtime.driver import Clock

        self.config = config
        self.clock = Clock()
        self.boot_id = secrets.token_hex(8)
        self.keys = ClusterKeys.from_secret(read_secret(config.secret_file))
        self.store: ObjectStore = _open_store(config)
        self.events = EventLog(self.boot_id)
        self.changes = Changes()
        self.ledger = Ledger(config.cluster)
        """The ledger that the API and the machine read. It follows the group entry by entry, on the service's loop."""
        self._group_ledger = Ledger(config.cluster)
        """The ledger to which the group applies entries, on its own thread. Two equal ledgers need no lock."""
        self._ledger_events = LedgerEvents(self.ledger, self.events, level_max=logging.ERROR)
        self._crash: BaseException | None = None
        self._caught_up = False
        self._ended = asyncio.Event()
        self._ending = False
        self._shutdown_delay: asyncio.Task[None] | None = None

    # --- lifecycle ---

    async def start(self) -> Address:
        """Listen and join the group; returns the API's address."""
        from aiohttp import web

        from coordinator.leader.ages import Ages
        from coordinator.leader.collector import Pace
        from coordinator.leader.fences import StoreFence
        from coordinator.leader.leader import Leader
        from coordinator.runtime.ages_file import AgesFile
        from coordinator.runtime.api.app import build_app
        from coordinator.runtime.disasters.admission import Admission
        from coordinator.runtime.disasters.copies import LedgerCopies
        from coordinator.runtime.driver import Driver
        from coordinator.runtime.http.leader_client import LeaderClient
        from coordinator.runtime.http.listener import IDLE_SECONDS_MAX, Listener, https_context
        from coordinator.runtime.raft import RaftGroup
        from coordinator.runtime.same_secret import SecretComparison
        from coordinator.runtime.sink_fences import open_fence

        fork, identity, traces = await asyncio.to_thread(self._read_store)
        self._admission = Admission(self.config, traces)
        self.group = RaftGroup(
            raft_config(await asyncio.to_thread(self._admission.prepare)),
            apply=lambda command: understood(self._group_ledger.apply(command)),
            snapshot=self._group_ledger.dump,
            restore=self._group_ledger.load,
            on_applied=self._applied,
            on_restored=self._restored,
            on_fatal=self.crashed,
        )
        ages = AgesFile(self.config.data_dir)
        # The sinks belong to the original cluster. A fence of this one would refuse the original's outputs.
        own_sinks = fork is None or not fork.dry_run
        places = self.config.fences.items() if own_sinks else ()
        fences = {name: open_fence(name, place, identity=lambda: self.ledger.state.identity) for name, place in places}
        leader = Leader(
            self.ledger,
            coordinator=self.config.id,
            client=f"{self.config.id}.{self.boot_id}",
            policy=self.config.policy,
            retention=self.config.retention,
            lease_ns=self.config.lease_ms * 1_000_000,
            fences=(STORE_FENCE, *fences),
            fork=fork,
            collects=Pace(),
            identity=identity,
            ages=Ages(await asyncio.to_thread(ages.read)),
        )
        self.driver = Driver(
            leader,
            self.group,
            self.store,
            self.keys,
            clock=self.clock,
            leader_url=lambda: self.leader_url or "",
            crashed=self.crashed,
            fences={STORE_FENCE: StoreFence(self.store, self.config.cluster), **fences},
            keep_ages=ages.write,
        )
        self._copies = LedgerCopies(self.ledger, self.driver, self.store, self.keys, lambda: self.group.members)
        self.forward = LeaderClient(self.config.id, lambda: self.leader_url, seconds_max=60.0, tls=_trust(self.config))
        tls = None if self.config.http_tls is None else https_context(self.config.http_tls)
        self._runner = web.AppRunner(
            build_app(self), access_log=None, keepalive_timeout=IDLE_SECONDS_MAX, shutdown_timeout=1.0
        )
        await self._runner.setup()
        self.listener = Listener(self._runner, self.config.http, tls=tls)
        address = await self.listener.start()
        others = {
            name: f"{self.scheme}://{peer.http}" for name, peer in self.config.peers.items() if name != self.config.id
        }
        self._secrets = SecretComparison(self.keys, others, _trust(self.config))
        await self._secrets.until_undisputed()
        self.group.on_leadership(self._leadership_changed)
        await self.group.start()
        self._watch = asyncio.create_task(self._watch_leader())
        self._catching_up = asyncio.create_task(self._catch_up())
        self._comparing = asyncio.create_task(self._compare_secrets())
        return address

    async def _compare_secrets(self) -> None:
        """Compare with coordinators that start later, and with the secret that has signed the newest epoch."""
        from protocol.epochs.digests import manifest_key
        from protocol.epochs.documents import decode_manifest, verify_signature
        from protocol.epochs.endorsements import Endorsements
        from protocol.limits import MANIFEST_BYTES_MAX

        def is_signed(record: EpochRecord) -> bool:
            key = manifest_key(record.epoch)
            data = self.store.get(key, size_max=MANIFEST_BYTES_MAX)
            if verify_signature(data, decode_manifest(data, expected=record.manifest, name=key), self.keys):
                return True
            return record.manifest in Endorsements(self.store, self.keys).digests

        try:
            await self._secrets.until_confirmed()
        except ConfigError as error:
            self.crashed(error)
            return
        await self._catching_up
        newest = self.ledger.epochs.newest_committed()
        try:
            if newest is not None and not await self.driver.in_thread(lambda: is_signed(newest)):
                log.warning("epoch %d was signed with another secret; %s", newest.epoch, self.keys.advice)
        except (SnapshotError, TimeoutError) as error:
            log.warning("the manifest of the newest epoch cannot be read: %s", error)

    async def raise_formats(self, folder: DataDir) -> None:
        """Upgrade the format numbers of the folder and the store, once a quorum runs this version.

        This locks out older versions. It must not happen earlier, because this start may still be rejected.
        """
        from protocol.storage import raise_format

        def raise_both() -> None:
            folder.raise_format()
            raise_format(self.store, self.config.cluster)

        await self._catching_up
        while self._caught_up:
            try:
                return await self.driver.in_thread(raise_both)
            except (SnapshotError, TimeoutError) as error:
                log.warning("could not yet mark this cluster's data to lock out earlier Cleancut versions: %s", error)
                await asyncio.sleep(RAISE_AGAIN_SECONDS)
        return None

    def _read_store(self) -> tuple[Fork | None, str, StoreEvidence]:
        """Return the store's fork record (if any), its identity, and its evidence of past activity. Blocks.

        Raises:
            ConfigError: The store does not answer, or its ``fork.json`` belongs to another cluster.
        """
        from coordinator.runtime.disasters.traces import read_traces
        from protocol.restore.forks import read_fork
        from protocol.storage import ensure_format

        try:
            identity = ensure_format(self.store, self.config.cluster, create=False)
            fork = read_fork(self.store, self.keys)
            traces = read_traces(self.store, self.keys, fork)
        except StoreError as error:
            raise ConfigError("store", f"{shown(self.config.store)} cannot be used: {error}") from error
        if fork is not None and fork.cluster != self.config.cluster:
            raise ConfigError("store", f"its fork.json is of cluster {fork.cluster}, not {self.config.cluster}")
        return fork, identity, traces

    async def run_until_ended(self) -> int:
        """Wait for `end` or a crash, shut down gracefully, and return the exit code."""
        await self._ended.wait()
        self._ending = True
        try:
            async with asyncio.timeout(SHUTDOWN_SECONDS_MAX):
                await self._stop()
        except TimeoutError:
            log.warning("graceful shutdown took longer than %.0f s; exiting now", SHUTDOWN_SECONDS_MAX)
        if isinstance(self._crash, ConfigError):
            return EXIT_USAGE
        return EXIT_DONE if self._crash is None else EXIT_FAILED

    async def _stop(self) -> None:
        self.listener.stop_listening()
        await self._copies.close()
        self._watch.cancel()
        self._catching_up.cancel()
        self._comparing.cancel()
        if self._shutdown_delay is not None:
            self._shutdown_delay.cancel()
        self.events.close()
        self.driver.hub.end()
        await self.group.stop()
        await self.driver.close()
        await self.forward.close()
        await self._runner.cleanup()

    def signalled(self) -> None:
        """Shut down after any participants that are also shutting down. A second signal skips that wait."""
        if self._shutdown_delay is None:
            self._shutdown_delay = asyncio.create_task(wait_for_leaving_participants(self, _trust(self.config)))
            self._shutdown_delay.add_done_callback(lambda _: self.end())
        else:
            self.end()

    def end(self) -> None:
        """Start a graceful shutdown. Idempotent."""
        self._ended.set()

    def crashed(self, error: BaseException) -> None:
        """A disk has failed, or there is a bug. Log it and end, so that another coordinator takes over."""
        if self._crash is None and not self._ending:
            self._crash = error
            if isinstance(error, StoreError):
                hint = "free space or fix the disk, then start it again: nothing is lost while a quorum is up"
                log.critical("this coordinator is exiting: %s; %s", error, hint)
            elif isinstance(error, ConfigError):
                log.critical("this coordinator is exiting: %s", error)
            else:
                log.critical("this coordinator is exiting because of an internal error", exc_info=error)
        self._ended.set()

    # --- the group ---

    def _leadership_changed(self, leads: bool, term: int) -> None:  # noqa: FBT001 (the shape of the group's callback)
        try:
            # A ledger that is older than the store would reuse epoch numbers, so check before leading.
            if leads:
                self._admission.check(self.ledger.state)
        except ConfigError as error:
            self.crashed(error)
        else:
            self.driver.leadership_changed(leads, term)

    def _restored(self, text: str) -> None:
        try:
            self.ledger.load(text)
        except SnapshotError as error:
            self.crashed(error)
            return
        self.events.record("ledger-restored", time.time_ns() // 1_000_000, epoch=self.ledger.state.epoch)
        self.changes.changed()

    def _applied(self, command_json: str, result_json: str) -> None:
        from coordinator.ledger import parse_result

        try:
            mine = self.ledger.apply(command_json)
            assert mine == result_json, f"two replicas in one process differ: {mine[:200]!a}, {result_json[:200]!a}"
            result = parse_result(mine)
            command = self._ledger_events.applied(command_json, result, old=not self._caught_up)
        except Exception as error:  # noqa: BLE001 - top-level handler: a replica that cannot follow must end
            self.crashed(error)
            return
        if command is not None:
            if armed():
                self.driver.pass_applied(command_json)
            self.driver.command_applied(command, result, old=not self._caught_up)
        self._copies.changed()
        self.changes.changed()

    async def _watch_leader(self) -> None:
        known: str | None = ""
        version = 0
        while True:
            self.driver.hub.announce_coordinators(self.coordinator_urls())
            if self.group.removed:
                log.warning(
                    "this coordinator was removed from the group and is exiting; to add it again, empty its data_dir"
                )
                self.end()
                return
            if self.group.members.version != version:
                version = self.group.members.version
                self._copies.changed()
            if self.leader_url != known:
                known = self.leader_url
                self.driver.leader_known()
            await asyncio.sleep(LEADER_WATCH_SECONDS)

    async def _catch_up(self) -> None:
        """Pass one barrier after the start.

        Only then does this replica have everything that was committed before. The journal may lack the newest entries,
        and so may the first message of a leader that was just elected.
        """
        while not self._caught_up:
            try:
                self._admission.watch(self.group.status(), led=self.group.leader is not None)
                await self.group.barrier(CATCH_UP_SECONDS)
                self._admission.check(self.ledger.state)
                self._caught_up = True
            except ConfigError as error:
                self.crashed(error)
                return
            except Refused, Unreachable:
                await asyncio.sleep(LEADER_WATCH_SECONDS)
        state = self.ledger.state
        log.info(
            "caught up: epoch %d is the newest, %s leads in term %d", state.epoch, state.leader or "nobody", state.term
        )

    # --- interface for the API routes ---

    @property
    def caught_up(self) -> bool:
        """Whether the ledger has everything that was committed before this process started. Once true, it stays so."""
        return self._caught_up

    @property
    def leader_id(self) -> str | None:
        """The leader, as far as this coordinator knows."""
        if self.leads:
            return self.config.id
        leader = self.group.leader
        return None if leader is None or leader == self.config.id else str(leader)

    @property
    def leader_url(self) -> str | None:
        """URL of the leader's API, if another coordinator leads."""
        leader = self.leader_id
        seat = None if leader is None or leader == self.config.id else self.group.members.seats.get(leader)
        return None if seat is None else f"{self.scheme}://{seat.http}"

    def coordinator_urls(self) -> tuple[str, ...]:
        """The API URLs of all coordinators. Empty until the membership first differs from the configured one."""
        members = self.group.members
        staying = (seat for seat in members.seats.values() if members.version and seat.role != "leaving")
        return tuple(f"{self.scheme}://{seat.http}" for seat in staying)

    async def change_group(self, name: str, seat: Seat | None) -> None:
        if seat:
            for other, existing in self.group.members.seats.items():
                for address in (existing.raft, existing.http):
                    if not parse_address(other, address).is_target:
                        advice = f"name its addresses under [peers.{other}] in its settings, and restart it"
                        raise Refused(
                            "no-address", f"a new coordinator cannot connect to {other} at {address}; {advice}"
                        )
        await self.group.change(name, seat)
        await self._copies.flush()

    @property
    def scheme(self) -> str:
        """``http`` or ``https``: all coordinators have the same."""
        return "http" if self.config.http_tls is None else "https"

    def removals(self) -> Mapping[str, int]:
        """Id -> how often it was removed from the group."""
        return self.group.members.removals

    def coordinators(self) -> list[Mapping[str, Any]]:
        """All coordinators as this one sees them; `up` and `applied` are null where it cannot know."""
        status = self.group.status()
        leader = self.leader_id
        peers = status.get("peers", {})
        rows: list[Mapping[str, Any]] = []
        for name, seat in self.group.members.seats.items():
            me = name == self.config.id
            peer = peers.get(name, {})
            rows.append(
                {
                    "id": name,
                    "address": seat.http,
                    "raft": seat.raft,
                    "role": seat.role,
                    "up": True if me else peer.get("connected"),
                    "leader": name == leader,
                    "applied": status.get("applied") if me else peer.get("acknowledged"),
                }
                | ({"disk_full": status["disk_full"]} if me and status.get("disk_full") else {})
            )
        return rows

    def raft_numbers(self) -> dict[str, int]:
        """Numbers of the group's status, flat."""
        return {
            name: int(value)
            for name, value in self.group.status().items()
            if isinstance(value, int) and value >= 0 and name not in {"is_leader", "term"}
        }

    def unready(self) -> list[str]:
        """The reasons why this coordinator is not ready; empty if it is."""
        reasons = []
        if self._ending or self._ended.is_set():
            reasons.append("ending")
        if self.group.status().get("disk_full"):
            reasons.append("the journal's disk is full or fails")
        elif not (self._caught_up and self.group.is_ready):
            reasons.append(self._admission.waiting or "the replica has not caught up")
        if self.leader_id is None:
            reasons.append("no leader")
        if self.driver.leader.other_release:
            reasons.append("participants of another release of Cleancut still run")
        return reasons

    def probe_store(self) -> None:
        """Write and delete a small object. Blocks.

        Raises:
            StoreError: The store cannot be written.
        """
        from protocol.storage.probe import discard

        key = f"probes/{self.config.id}-{self.boot_id}"
        self.store.put(key, b"can this coordinator write?")
        discard(self.store, key)


def raft_config(config: CoordinatorConfig) -> Any:  # noqa: ANN401 (imported late: start-up time)
    """The group's settings."""
    from coordinator.runtime.disasters.raft_folder import RAFT_NAME
    from coordinator.runtime.raft.config import RaftConfig, TlsFiles, timing_preset
    from coordinator.runtime.raft.seats import Seat

    tls = config.raft_tls
    members = {name: config.member(name) for name in config.members}
    return RaftConfig(
        id=config.id,
        cluster=config.cluster,
        folder=config.data_dir / RAFT_NAME,
        peers={name: str(config.member(name).raft) for name in config.members if name != config.id},
        listen=str(config.raft),
        seats={name: Seat(raft=str(member.raft), http=str(member.http)) for name, member in members.items()},
        tls=TlsFiles(ca=tls.ca, certificate=tls.cert, key=tls.key),
        timing=timing_preset(config.timing),
        rejoin=config.rejoin,
        join=config.join,
    )


def _trust(config: CoordinatorConfig) -> ssl.SSLContext | None:
    """Checks the other coordinators' HTTPS certificates; None uses the system trust store."""
    if config.http_tls is None:
        return None
    ca = config.http_tls.ca or (config.tls.ca if config.tls is not None else None)
    return None if ca is None else trust("http_tls.ca", ca)


def _open_store(config: CoordinatorConfig) -> ObjectStore:
    from protocol.storage import open_store
    from protocol.storage.moving import read_format

    try:
        store = open_store(config.store, config.cluster, secret_file=config.secret_file)
        moved_to = read_format(store).get("ledger_in")
    except StoreError as error:
        raise ConfigError("store", f"{shown(config.store)} cannot be used: {error}") from error
    if moved_to:
        raise ConfigError("cluster", f"{config.cluster} has moved to {moved_to}, whose workers need no coordinator")
    return store


async def _probe_store(service: Service) -> None:
    """Write to the store once, within the time of one attempt.

    Raises:
        ConfigError: It cannot be written, or does not answer.
    """
    from coordinator.runtime.driver import STORE_SECONDS_MAX

    # Use a dedicated thread: at exit, asyncio waits for its default executor, even if the store hangs.
    thread = concurrent.futures.ThreadPoolExecutor(1, thread_name_prefix="store-probe")
    url = shown(service.config.store)
    try:
        async with asyncio.timeout(STORE_SECONDS_MAX):
            await asyncio.get_running_loop().run_in_executor(thread, service.probe_store)
    except TimeoutError:
        raise ConfigError("store", f"{url} did not answer within {STORE_SECONDS_MAX:.0f} s") from None
    except StoreError as error:
        if not is_disk_full(error):
            raise ConfigError("store", f"{url} cannot be written: {error}") from error
        log.warning("the store is full; this coordinator starts, so that the collector can make room: %s", error)
    finally:
        thread.shutdown(wait=False)


async def serve(config: CoordinatorConfig, *, owns_process: bool = False) -> int:
    """Run one coordinator until SIGTERM or SIGINT; returns the exit code.

    Args:
        config: Its settings.
        owns_process: Nothing else runs in this process, so it may tune Python's garbage collector.

    Raises:
        SnapshotError: It cannot start; nothing runs any more.
    """
    loop = asyncio.get_running_loop()
    arm_failpoints(os.environ, (config.http.host, config.raft.host) if config.peers else (config.http.host,))

    async def own_folder() -> DataDir:
        return DataDir(config.data_dir, cluster=config.cluster, coordinator=config.id)

    async def with_store() -> Service:
        service = Service(config)
        await _probe_store(service)
        return service

    with await retry_startup(asyncio.sleep, own_folder) as folder:
        service = await retry_startup(asyncio.sleep, with_store)
        address = await service.start()
        if owns_process:
            gc.freeze()  # a collection pauses all threads, including Raft's, so it must skip the imported modules
            collect_less()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, service.signalled)
        if service.scheme == "http" and not is_loopback(config.http.host):
            log.warning("the API at %s speaks HTTP: tokens can be read in transit unless a proxy adds TLS", address)
        print(f"coordinator {config.id} of {config.cluster} ready at {service.scheme}://{address}", flush=True)  # noqa: T201
        raising = asyncio.create_task(service.raise_formats(folder))
        code = await service.run_until_ended()
        raising.cancel()
        log.info("ended")
        return code


def run(config: CoordinatorConfig) -> int:
    """Run one coordinator in this process, with its logs on standard error; returns the exit code."""
    if sys.flags.optimize:
        print("coordinator: python -O removes the checks that keep data safe; run without it", file=sys.stderr)  # noqa: T201
        return EXIT_USAGE
    set_up_logs(as_json=config.log_json, coordinator=config.id, level=config.log_level.upper())
    raise_open_files()
    code = _run(config)
    if any(thread.name.startswith("store") for thread in threading.enumerate()):
        # A thread that hangs in a dead store must not keep the process. Everything that matters is durable already.
        logging.shutdown()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)
    return code


def _run(config: CoordinatorConfig) -> int:
    try:
        return asyncio.run(serve(config, owns_process=True))
    except ConfigError as error:
        log.error("cannot start: %s", error)  # noqa: TRY400 (a sentence for an operator, no traceback)
        return EXIT_USAGE
    except SnapshotError as error:
        log.error("cannot start: %s", error)  # noqa: TRY400
        return EXIT_FAILED
    except Exception:
        log.critical("this coordinator is exiting because of an internal error", exc_info=True)
        return EXIT_FAILED


def main(arguments: Sequence[str] | None = None) -> int:
    """Command line of this module."""
    parser = argparse.ArgumentParser(prog="python -m coordinator.runtime.service", description="Run one coordinator.")
    parser.add_argument("--config", help="TOML file; CLEANCUT_* variables are read too")
    parser.add_argument("--log-json", action="store_true", default=None, help="one JSON document per log line")
    given = parser.parse_args(arguments)
    try:
        config = load_config(given.config, env=os.environ, flags={"log_json": given.log_json})
    except ConfigError as error:
        print(f"coordinator: {error}", file=sys.stderr)  # noqa: T201
        return EXIT_USAGE
    return run(config)


if __name__ == "__main__":
    sys.exit(main())
