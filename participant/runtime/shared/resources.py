"""Opens the resources in a participant's configuration: store, folder, effect ledger, sinks and connections."""

from __future__ import annotations

import asyncio
import logging
import os
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import msgspec

from participant.effects.ledger import EffectLedger
from participant.logs.recovery import LogIdentity
from participant.runtime.base.clock import Clock, LoopClock
from participant.runtime.base.threads import in_thread
from participant.runtime.network.connection.client import Control, ControlClient
from participant.runtime.persistence.disk.cluster_ownership import FOLDER_REMEDY, ClusterOwnership
from participant.runtime.persistence.disk.folder import LocalFolder
from participant.runtime.persistence.disk.log import Log
from participant.runtime.persistence.disk.log_files import log_files_in
from participant.runtime.persistence.folder_owner import earlier_owners, owners_of
from participant.runtime.persistence.ledgers.backend_extras import BackendExtras
from protocol.advice import install_command
from protocol.errors import ConfigError, SnapshotError, StoreError
from protocol.ids import ClusterIdentity
from protocol.keys import ClusterKeys, read_secret, trust
from protocol.settings import read_api_address
from protocol.system.failpoints import arm_failpoints, armed
from protocol.system.folder import FORKS_FOLDER, OLD_LOG_NAMES

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.config import ParticipantConfig
    from participant.effects.backend import EffectBackend
    from participant.effects.entries import Entry
    from participant.logs.encryption import KeySource
    from participant.runtime.base.part import Part
    from participant.runtime.network.connection.in_database import WorkerControl
    from participant.runtime.network.transports.handshake import ChannelKeys
    from participant.runtime.network.transports.monitoring_port import MonitoringPort
    from participant.runtime.persistence.postgres.folder import DatabaseFolder
    from participant.sinks.base import Sink
    from participant.sinks.dry_run import KnownEffects
    from protocol.ports import ObjectStore, Transport
    from protocol.restore.forks import Fork

STORE_SECONDS_MAX: Final = 60.0
"""Time limit for opening the store. If it takes longer, starting the participant fails with an error."""


@dataclass(frozen=True, kw_only=True)
class Resources:
    """A participant's open resources."""

    keys: ClusterKeys
    store: ObjectStore
    fork: Fork | None
    """The fork's origin, or None if this cluster is not a fork."""
    folder: LocalFolder | None
    log: Log | None
    """The log of inputs, turns and steps, or None without a folder."""
    entered: int
    """The highest incarnation (rollback generation) that the folder records for an earlier process, or 0."""
    sinks: tuple[Sink, ...]
    effects: EffectBackend | None
    control: Control
    wire: Transport
    clock: Clock
    certificate_watch: Part | None = None
    marks_store: bool
    """Whether the leader is to check that it has the same store."""
    monitoring_port: MonitoringPort | None
    """The port for probes and metrics, if the transport has none."""

    @property
    def shared_log(self) -> LocalFolder | None:
        """The folder if it is stored in a database, where other hosts can take it over."""
        return self.folder if getattr(self.folder, "in_database", False) else None  # simulated folders may lack it

    @property
    def dry_run(self) -> bool:
        return self.fork is not None and self.fork.dry_run


async def open_resources(
    config: ParticipantConfig,
    sinks: tuple[Sink, ...],
    *,
    control: Control | None = None,
    wire: Transport | None = None,
    clock: Clock | None = None,
    folder: LocalFolder | None = None,
    identity: Callable[[], ClusterIdentity],
    beside: Resources | None = None,
) -> Resources:
    """Open the configured resources, except those passed in.

    Args:
        config: The settings.
        sinks: The program's sinks.
        control: Overrides the connection to the coordinators.
        wire: Overrides the transport.
        clock: Overrides the clock.
        folder: Overrides the folder for local files.
        identity: Returns the cluster's identity, once the participant is a member.
        beside: For a recovery worker, the resources of the participant that runs it. Keys and port are shared.

    Raises:
        ConfigError: The store, the secret or a certificate cannot be used.
        StoreError: The store or the disk does not work.
    """
    clock = clock or LoopClock()
    arm_failpoints(os.environ, config.hosts)
    secret = config.secret
    if secret is None:
        assert config.secret_file is not None, "the configuration was checked"
        secret = await in_thread(read_secret, config.secret_file)
    keys = ClusterKeys.from_secret(secret) if beside is None else beside.keys.lent_to(config.id)
    store, fork, store_identity = await open_store(config, keys)
    marks_store = beside is None and _store_may_differ(config, control)
    if config.database and beside is not None:
        control = cast("WorkerControl", beside.control).beside(keys.participant_token(config.participant_id))
    control = control or ControlClient(
        coordinators=config.coordinators,
        token=keys.participant_token(config.participant_id),
        tls=None if config.ca_file is None else trust("ca_file", config.ca_file),
    )
    certificate_watch = await _watch_certificates(config)
    port = None if beside is None else getattr(beside.wire, "inner", beside.wire)
    sealed = keys.separate or config.database
    if sealed:
        wire = _sealed_wire(config, keys, wire, port)
    elif not wire:
        wire = make_wire(config, keys, port)
    read_copy_identity = partial(_identity_in_copy, store)
    origin = "" if fork is None else fork.origin_cluster
    belonging = ClusterOwnership(
        config.cluster, store_identity, reported=identity, of_copy=read_copy_identity, origin=origin
    )
    # Check that the folder belongs to this cluster, unless the coordinator's state is not persistent.
    persistent = getattr(control, "lasts", True)
    key: KeySource | None = getattr(store, "recent_key", None)
    folder, log, entered = await asyncio.to_thread(
        _open_log, folder, config, fork, belonging if persistent else None, key
    )
    if fork is not None and fork.dry_run:
        from participant.sinks.dry_run import dry_run_sinks

        sinks = await in_thread(dry_run_sinks, sinks, None if folder is None else folder.path)
    effects = effect_backend(config, folder, log, fork, identity=identity)
    if effects is not None:
        await asyncio.to_thread(BackendExtras(effects).prepare)
    if isinstance(config.effects, str) and config.effects:
        from participant.runtime.persistence.ledgers.redis_client import check_at_start

        await check_at_start(config.effects)
    return Resources(
        keys=keys,
        store=store,
        fork=fork,
        folder=folder,
        log=log,
        entered=entered,
        sinks=sinks,
        effects=effects,
        control=control,
        wire=wire,
        clock=clock,
        certificate_watch=certificate_watch,
        marks_store=marks_store,
        monitoring_port=_monitoring_port(config) if beside is None else None,
    )


def _store_may_differ(config: ParticipantConfig, control: Control | None) -> bool:
    """Whether the leader may have another store. That is impossible in one process, or with epochs in the database."""
    return config.store != config.database if config.database else control is None


def _monitoring_port(config: ParticipantConfig) -> MonitoringPort | None:
    if not config.monitoring_address:
        return None
    from participant.runtime.network.transports.monitoring_port import MonitoringPort

    return MonitoringPort(config.monitoring_address, config.advertise)


def _open_log(
    folder: LocalFolder | None,
    config: ParticipantConfig,
    fork: Fork | None,
    belonging: ClusterOwnership | None,
    key: KeySource | None,
) -> tuple[LocalFolder | None, Log | None, int]:
    """Open the folder and its log, and read the highest incarnation that an earlier process entered. Blocks."""
    if config.log:
        return _open_database_log(config, fork, belonging, key)
    folder = folder or open_folder(config, fork)
    if folder is None:
        return None, None, 0
    if belonging is not None and isinstance(folder, LocalFolder):
        belonging.require_ours(owners_of(folder), "local", folder.path, FOLDER_REMEDY)
        folder.belonging = belonging
    last_writer = folder.highest()
    identity = LogIdentity(config.cluster, config.participant_id)
    if any(map(folder.has, OLD_LOG_NAMES)):
        from participant.legacy.old_logs import take_over_old_logs
        from participant.runtime.persistence.disk.turn_base import BASE_NAME

        take_over_old_logs(folder, identity, input_bytes_max=config.input_log_bytes_max, turn_base=BASE_NAME)
    if key is not None and isinstance(folder, LocalFolder):
        from participant.runtime.persistence.disk.reencryption import catch_up

        folder.key = key
        catch_up(folder, identity, key())
    return (
        folder,
        Log(log_files_in(folder, identity, config.input_log_bytes_max, key)),
        0 if last_writer is None else last_writer.incarnation,
    )


def _open_database_log(
    config: ParticipantConfig, fork: Fork | None, belonging: ClusterOwnership | None, key: KeySource | None
) -> tuple[LocalFolder, Log, int]:
    from participant.runtime.persistence.postgres.folder import DatabaseFolder

    root = _root(config, fork)
    try:
        folder = DatabaseFolder(
            config.log, root, cluster=config.cluster, participant=config.participant_id, belonging=belonging, key=key
        )
    except ImportError as error:
        raise ConfigError("log", f"needs psycopg ({error}): {install_command('postgres')}") from None
    except ConfigError as error:
        if config.database and error.setting == "log":
            raise ConfigError("database", error.problem) from None
        raise
    try:
        folder.database.require_ours(earlier_owners(folder))
        if key is not None:
            from participant.runtime.persistence.postgres.reencryption import catch_up

            catch_up(folder.database, key())
    except BaseException:
        folder.close()
        raise
    return folder, Log(folder.home), folder.entered


def _identity_in_copy(store: ObjectStore) -> str | None:
    """Read the cluster's identity from the store's copy of the coordinators' ledger."""
    from protocol.epochs.ledger_copy import read_copy

    copy = read_copy(store, None)
    if copy is None or not copy.numbers.session:
        return None  # before the first participant registers, the ledger may not have taken its identity yet
    try:
        return str(msgspec.json.decode(copy.ledger)["state"].get("identity", ""))
    except msgspec.MsgspecError, LookupError, TypeError, AttributeError:
        return None


async def _watch_certificates(config: ParticipantConfig) -> Part | None:
    if not (config.ca_file or config.mqtt_ca_file or config.mqtt_cert_file):
        return None
    from participant.runtime.network.certificate_watch import CertificateWatch

    return await in_thread(CertificateWatch, config)


async def open_store(config: ParticipantConfig, keys: ClusterKeys) -> tuple[ObjectStore, Fork | None, str]:
    """Open the store. Return it with the fork origin and the cluster identity that it records.

    Raises:
        ConfigError: The store belongs to another cluster.
        StoreError: The store does not work, or does not answer.
    """
    from protocol.storage import ensure_format, ready
    from protocol.storage import open_store as open_url
    from protocol.storage.urls import shown

    url = config.store if isinstance(config.store, str) else config.store.url
    try:
        async with asyncio.timeout(STORE_SECONDS_MAX):
            opening = partial(open_url, url) if isinstance(config.store, str) else partial(ready, config.store)
            store = await in_thread(
                partial(opening, config.cluster_name, writable=True, secret_file=config.secret_file)
            )
            fork = await in_thread(_read_fork, store, keys, config.cluster)
            return store, fork, await in_thread(ensure_format, store, config.cluster_name)
    except TimeoutError:
        cause = f"the store did not answer within {STORE_SECONDS_MAX:.0f} s"
        raise StoreError("open", shown(url), cause, errno_name="ETIMEDOUT") from None


def _read_fork(store: ObjectStore, keys: ClusterKeys, cluster: str) -> Fork | None:
    from protocol.restore.forks import read_fork

    fork = read_fork(store, keys)
    if fork is not None and fork.cluster != cluster:
        raise ConfigError("store", f"its fork.json belongs to cluster {fork.cluster}, not {cluster}")
    return fork


def open_folder(config: ParticipantConfig, fork: Fork | None) -> LocalFolder | None:
    """The participant's own folder on this machine's disk, if it has one. Blocks.

    Raises:
        StoreError: The folder cannot be opened.
    """
    root = _root(config, fork)
    return None if root is None else LocalFolder(root, config.participant_id)


def _root(config: ParticipantConfig, fork: Fork | None) -> Path | None:
    if config.local is None:
        return None
    # A fork often runs the same program with the same settings. It must not take over the original's folder.
    return Path(config.local) if fork is None else Path(config.local, FORKS_FOLDER, config.cluster)


def effect_backend(
    config: ParticipantConfig,
    folder: LocalFolder | None,
    log: Log | None,
    fork: Fork | None,
    *,
    identity: Callable[[], ClusterIdentity],
) -> EffectBackend | None:
    """Create the effect ledger (the durable record of steps), if configured. A dry-run fork claims no steps.

    Args:
        config: The settings.
        folder: The participant's own folder.
        log: The log in it.
        fork: The cluster from which this one was forked.
        identity: Returns the cluster's identity, once the participant is a member.
    """
    cluster = config.cluster
    participant = config.participant_id
    if config.log and config.effects == "":
        return _ledger_in_database(config, cast("DatabaseFolder", folder), cast("Log", log), fork, identity)
    if fork is not None and fork.dry_run:
        return dry_run_backend(
            config.effects,
            folder,
            cluster=cluster,
            participant=participant,
            identity=identity,
            origin=fork.origin_cluster,
            origin_identity=ClusterIdentity(fork.origin_identity or fork.origin_cluster),
            do_repeatable=fork.do_repeatable is True,
            original=None if config.local is None else Path(config.local) / participant,
            log=log,
        )
    return make_backend(
        config.effects,
        folder,
        cluster=cluster,
        participant=participant,
        identity=identity,
        log=log,
        settled=tuple(config.settled_ledgers),
    )


def _ledger_in_database(
    config: ParticipantConfig,
    folder: DatabaseFolder,
    log: Log,
    fork: Fork | None,
    identity: Callable[[], ClusterIdentity],
) -> EffectBackend:
    from participant.runtime.persistence.ledgers.postgres_ledger import PostgresEffects

    own = PostgresEffects(folder, log, identity=identity, settled=tuple(config.settled_ledgers))
    if fork is None or not fork.dry_run:
        return own
    from participant.sinks.dry_run import DryRunEffects

    origin = ClusterIdentity(fork.origin_identity or fork.origin_cluster)
    known = PostgresEffects(folder, log, identity=lambda: origin)
    repeats = fork.do_repeatable is True
    return DryRunEffects(own, origin=fork.origin_cluster, identity=origin, known=known, do_repeatable=repeats)


def _sealed_wire(
    config: ParticipantConfig, keys: ClusterKeys, given: Transport | None, beside: Transport | None
) -> Transport:
    from participant.runtime.network.transports.sealed import PairKeys, SealedTransport, warn_of_secret

    if keys.separate:
        warn_of_secret(config.id, keys)
    pairs = PairKeys(config.id)
    return SealedTransport(given or make_wire(config, pairs, beside), pairs)


def make_wire(config: ParticipantConfig, keys: ChannelKeys, beside: Transport | None = None) -> Transport:
    """Create the configured transport. It shares the listening port of `beside`, if there is one.

    Raises:
        ConfigError: A certificate cannot be used.
    """
    if config.transport == "memory":
        from participant.runtime.network.transports.memory import MemoryTransport, hub_of

        return MemoryTransport(config.participant_id, hub_of(config.cluster))
    if config.transport == "websocket":
        from participant.runtime.network.transports.websocket.transport import WebSocketTransport

        return WebSocketTransport(
            cluster=config.cluster_name,
            participant=config.participant_id,
            keys=keys,
            listen=config.listen,
            advertise=config.advertise,
            # A process with failpoints stays on loopback.
            coordinators=()
            if armed()
            else [read_api_address("coordinators", address)[0] for address in config.coordinators],
            beside=beside if isinstance(beside, WebSocketTransport) else None,
        )
    from participant.runtime.network.transports.mqtt import MqttSettings, MqttTransport, client_tls

    tls = None
    if config.transport.startswith("mqtts://"):
        tls = client_tls(ca_file=config.mqtt_ca_file, cert_file=config.mqtt_cert_file, key_file=config.mqtt_key_file)
    settings = MqttSettings.from_url(config.transport, tls=tls)
    return MqttTransport(cluster=config.cluster_name, participant=config.participant_id, settings=settings)


def make_backend(
    effects: str | EffectBackend,
    folder: LocalFolder | None,
    *,
    cluster: str,
    participant: str,
    identity: Callable[[], ClusterIdentity] | None = None,
    log: Log | None = None,
    settled: tuple[str, ...] = (),
) -> EffectBackend | None:
    """Create the configured effect ledger. Return None if there is neither a URL nor a folder for it.

    Args:
        effects: The setting `effects`.
        folder: The participant's own folder.
        cluster: The cluster's name.
        participant: The participant's id.
        identity: Returns the cluster's identity once the participant has joined. None if it has only a name.
        log: The log in the folder. If None, the ledger opens it.
        settled: The setting `settled_ledgers`.

    Raises:
        ConfigError: The client library of Redis is not installed, or the URL is wrong.
    """
    if not isinstance(effects, str):
        return effects
    if effects:
        from participant.runtime.persistence.ledgers.redis_ledger import RedisEffects

        path = None if folder is None else folder.path
        return RedisEffects(effects, cluster=cluster, identity=identity, settled=settled, folder=path)
    if folder is None:
        return None
    from participant.runtime.persistence.ledgers.local_ledger import LocalEffects

    return LocalEffects(folder, cluster=cluster, participant=participant, identity=identity, log=log)


def dry_run_backend(
    effects: str | EffectBackend,
    folder: LocalFolder | None,
    *,
    cluster: str,
    participant: str,
    identity: Callable[[], ClusterIdentity],
    origin: str,
    origin_identity: ClusterIdentity,
    do_repeatable: bool = False,
    original: Path | None = None,
    log: Log | None = None,
) -> EffectBackend:
    """The effect ledger for a participant of a fork in dry-run. The original cluster's ledger is only read.

    Args:
        effects: As for `make_backend`.
        folder: As for `make_backend`.
        cluster: As for `make_backend`.
        participant: As for `make_backend`.
        identity: As for `make_backend`.
        origin: Name of the original cluster.
        origin_identity: Identity of the original cluster.
        do_repeatable: As for `DryRunEffects`.
        original: This participant's folder in the original cluster. It has the original's effect ledger, if it ran on
            this computer.
        log: As for `make_backend`.

    Raises:
        ConfigError: As `make_backend`.
    """
    from participant.effects.backend import MemoryEffects
    from participant.sinks.dry_run import DryRunEffects

    if isinstance(effects, str) and effects:
        from participant.runtime.persistence.ledgers.redis_ledger import RedisEffects

        # Redis keeps each cluster's entries apart.
        return DryRunEffects(
            RedisEffects(effects, cluster=cluster, identity=identity),
            origin=origin,
            identity=origin_identity,
            known=RedisEffects(effects, cluster=origin, identity=lambda: origin_identity),
            do_repeatable=do_repeatable,
        )
    own = make_backend("", folder, cluster=cluster, participant=participant, log=log) or MemoryEffects()
    known: KnownEffects | None = None if isinstance(effects, str) else effects
    if known is None and original is not None:
        known = FolderEffects(original)
    return DryRunEffects(own, origin=origin, identity=origin_identity, known=known, do_repeatable=do_repeatable)


class FolderEffects:
    """Read-only access to the effect ledger in another participant's folder, loaded on first use.

    Args:
        folder: That participant's folder. Nothing is written there.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._ledger: EffectLedger | None = None

    async def entry(self, token: str) -> Entry | None:
        if self._ledger is None:
            self._ledger = await asyncio.to_thread(self._read)
        if self._ledger.archived:
            return await asyncio.to_thread(self._archived, token)
        return self._ledger.entries.get(token)

    def _archived(self, token: str) -> Entry | None:
        from participant.runtime.offline.folder_reader import whole_effects

        with whole_effects(self._folder, self._ledger) as view:
            return view.get(token)

    async def aclose(self) -> None:
        pass

    def _read(self) -> EffectLedger:
        from participant.runtime.offline.folder_reader import read_effects

        try:
            return read_effects(self._folder)
        except SnapshotError as error:
            logging.getLogger("cleancut.participant.steps").warning(
                "cannot read the original cluster's recorded steps: %s", error
            )
            return EffectLedger()
