"""Moves a program's folder, or a cluster with Raft, into a database.

1. Record a move id in the database. This stops workers from initializing a cluster there.
2. Copy the store. Up to here, the source can still resume unaffected.
3. Close the old store with the move id. The source can no longer start, and can move only to this database.
4. Fence and copy the logs. Nothing more is acknowledged, so the store and the ledger get their final copy.
5. Insert the cluster's row, with the secret and the ledger. Workers can now start, and a rerun does nothing.

Every step is idempotent, and source and target can never both run. Nothing is deleted from the source.
"""

from __future__ import annotations

import json
import time
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from coordinator.cli.display.output import listed
from coordinator.cli.display.progress import epoch_progress
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.coordinator_data import own_ledgers
from coordinator.cli.sources.local import reader
from coordinator.ledger.moving import carried_over, hand_to_workers, logs_needed
from coordinator.policy import PolicySettings
from coordinator.runtime.database.service import POLICY
from coordinator.runtime.disasters.raft_folder import agreed_ledger
from coordinator.runtime.disasters.recovery import rebuild_ledger
from coordinator.runtime.disasters.traces import read_traces
from coordinator.runtime.embedded.journal import LedgerJournal
from coordinator.runtime.embedded.service import POLICY as FOLDER_POLICY
from protocol.epochs.digests import manifest_key
from protocol.epochs.stored import StoredEpoch, read_outline
from protocol.errors import ConfigError
from protocol.keys import ClusterKeys, read_secret
from protocol.postgres.cluster import TABLES, create_cluster, create_own_schema, read_cluster
from protocol.postgres.pool import Pool
from protocol.restore.forks import read_fork
from protocol.storage import connect, moving, ready
from protocol.storage.keyring import VARIABLE, keyring_path
from protocol.storage.listing import exists
from protocol.storage.urls import is_same_store, shown
from protocol.system.files import write_durably
from protocol.system.folder import DESCRIPTION_NAME
from protocol.system.original import is_known_copy

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence
    from pathlib import Path

    from coordinator.config import CoordinatorConfig
    from coordinator.ledger import Ledger
    from protocol.epochs.ledger_copy import LedgerCopy
    from protocol.ids import ClusterName


class MoveSource(NamedTuple):
    """The deployment to migrate. The caller has checked that none of its coordinators is running."""

    cluster: ClusterName
    store: str
    secret_file: Path
    folder: Path | None
    """The folder that contains ``cleancut.json``."""
    alone: bool
    coordinators: Sequence[CoordinatorConfig]
    logs: Sequence[Path] = ()
    """The participants' folders on this machine."""
    database: str = ""
    redis: str = ""
    given_up: Collection[str] = ()
    """Participants and effect ledgers that are lost."""


class Move:
    """One migration. `store` is the target store, or "" for a table. Methods block, and raise `SnapshotError`."""

    def __init__(self, old: MoveSource, url: str, store: str) -> None:
        self._old = old
        self._url = url
        self._store = store
        self._keeps_store = is_same_store(store or url, old.store)
        self._secret = read_secret(old.secret_file)
        self._keys = ClusterKeys.from_secret(self._secret)
        self._source = connect(old.store, old.cluster, writable=True)
        self._readable = ready(self._source, old.cluster, writable=False, secret_file=old.secret_file)
        self._fork = read_fork(self._readable, self._keys)
        self._logs = reader("fleet_move")

    def run(self) -> Ledger | None:
        """Migrate, and return the ledger written to the database, or None if the move was already complete."""
        old = self._old
        url = self._url
        before = moving.read_format(self._source)
        if "move" in before and before["move"] != self._logs.name_of_move(url, old.cluster):
            raise Failure(
                Exit.REFUSED, f"{old.cluster} has moved to {before['ledger_in']}", "use that instead", code="moved"
            )
        with closing(Pool(url, setting="--to", tables=TABLES)) as pool:
            if "move" in before and read_cluster(pool) is not None:
                return None
            _require_no_cluster(pool)
            if "move" in before and not is_same_store(chosen := before.get("store_in", url), self._store or url):
                raise ConfigError("--store", f"this move started with the store {shown(chosen)}; use it")
            ledger = self._ledger()
            identity = ledger.state.identity or old.cluster
            self._require_all_logs(ledger, identity)
            create_own_schema(pool)
            target = connect(self._store or url, old.cluster, writable=True)
            copies = not self._keeps_store and (
                "move" not in before or moving.is_filling(target) or not moving.read_format(target)
            )
            name = self._logs.begin_move(url, old.cluster)
            with epoch_progress("copying", unit="objects") as progress:
                if copies:
                    moving.mirror(self._source, target, progress)
                _require_no_cluster(pool)
                self._close_source(name)
                self._move_logs(identity)
                if copies:
                    moving.mirror(self._source, target, progress)
            ledger = self._ledger()
            if copies:
                moving.require_equal(self._source, target)
                moving.mark(target, closed="")
            held = self._logs.held_in(url, old.cluster, identity)
            hand_to_workers(ledger, self._policy(ledger.policy), held, old.given_up, at=time.time_ns())
            if create_cluster(pool, old.cluster, self._store, self._secret, ledger.dump()).secret != self._secret:
                _require_no_cluster(pool)
            return ledger

    def _ledger(self) -> Ledger:
        old = self._old
        store = self._readable
        traces = read_traces(store, self._keys, self._fork)
        if old.alone and old.folder is not None:
            with closing(LedgerJournal(old.folder, old.cluster, writable=False)) as journal:
                ledger: Ledger | None = journal.ledger
        else:
            ledger = None if traces.copy and traces.copy.recovered_at else agreed_ledger(old.coordinators)
        if ledger is None:
            # A lagging coordinator may lack a revocation. The store's copy has every confirmed one.
            own = own_ledgers(old.cluster, None, old.coordinators)
            ahead = [
                candidate
                for candidate in own
                if not traces.copy or candidate.state.key_changes >= _key_changes(traces.copy)
            ]
            rebuilt = rebuild_ledger(store, self._keys, old.cluster, ahead, lambda *_: None, at=time.time_ns())
            ledger = rebuilt.ledger
            lacks = "epochs are damaged or missing" if rebuilt.damaged or rebuilt.lost_epochs else ""
        elif (epoch := ledger.lineage.recovery_epoch) and not exists(store, manifest_key(epoch)):
            lacks = f"the store lacks epoch {epoch}"
        else:
            lacks = traces.unknown_to(ledger.state)
        if lacks:
            hint = "run `cleancut recover`, and start it once where it is"
            raise Failure(Exit.INCONSISTENT, f"{old.cluster} has lost data: {lacks}", hint)
        return ledger

    def _require_all_logs(self, ledger: Ledger, identity: str) -> None:
        """Check for missing logs before the source is closed. Afterwards they would look like lost disks."""
        old = self._old
        available = {
            *old.given_up,
            *self._logs.available_logs(old.logs, old.cluster, identity, self._url, old.database),
        }
        if old.redis:
            available |= self._logs.held_in_redis(old.redis, old.cluster, identity)
        if missing := sorted(logs_needed(ledger.state) - available):
            raise Failure(
                Exit.REFUSED,
                f"the logs of {listed(missing)} are not available",
                "name their folders with --local, or their database with --log, or run `cleancut log move` on their "
                f"machines first. If one is lost, or there was none: --without {missing[0]}",
                code="incomplete",
            )
        if number := ledger.lineage.recovery_epoch:
            epoch = StoredEpoch(self._readable, read_outline(self._readable, number), sleepers=False)
            for name in {epoch.without_sleepers(member).ledger or "" for member in epoch.rows} - available:
                if option := self._logs.option_for(name):
                    hint = f"name it with {option}. If it is lost, or the workers keep using it: --without {name}"
                    raise Failure(Exit.REFUSED, f"the effect ledger {name} is not available", hint, code="incomplete")

    def _close_source(self, name: str) -> None:
        where = shown(self._url)
        folder = self._old.folder
        closed = "" if self._keeps_store else f"has moved to {where}: use database= from now on"
        moving.mark(self._source, move=name, ledger_in=where, store_in=self._store, closed=closed)
        if folder is not None:
            # Earlier versions know only the second key.
            marked = json.loads((folder / DESCRIPTION_NAME).read_bytes()) | {"moved_to": where, "grown_into": where}
            write_durably(folder / DESCRIPTION_NAME, json.dumps(marked, indent=2).encode())

    def _move_logs(self, identity: str) -> None:
        old = self._old
        fork = self._fork
        mover = reader("log_move")
        key = getattr(self._readable, "recent_key", None)
        if old.database:
            origin = [] if fork is None else [fork.origin_identity or fork.origin_cluster]  # a dry run reads its steps
            self._logs.move_rows(old.database, self._url, old.cluster, [identity, *origin])
        for path in old.logs:
            mover.move_folder(path, self._url, old.cluster, key)
        if old.redis:
            mover.move_redis(old.redis, self._url, old.cluster, key)
        self._logs.leave_to_recovery_workers(self._url, old.cluster)

    def _policy(self, policy: PolicySettings) -> PolicySettings:
        """Adapt the policy. Workers never reuse an id, so takeover and recovery must be on to keep agents' state."""
        kept = carried_over(policy, FOLDER_POLICY if self._old.alone else PolicySettings(), POLICY)
        recovery = "auto" if kept.recovery == "off" else kept.recovery
        return replace(kept, takeover_after_ns=POLICY.takeover_after_ns, recovery=recovery)

    def warnings(self, ledger: Ledger) -> Iterator[str]:
        """Yield the warnings that an operator should read before starting workers."""
        old = self._old
        if getattr(self._readable, "encrypted", False):
            yield (
                "the store is encrypted: give each worker a copy of "
                f"{keyring_path(old.secret_file)}, named by {VARIABLE}"
            )
        if self._keys.separate:
            yield "participants' own keys are no longer used: anyone who can read the database can act as any of them"
        if fences := sorted({name for config in old.coordinators for name in config.fences}):
            yield f"no coordinator raises the fences {listed(fences)} any more; the workers' sinks raise their own"
        if not old.alone and ledger.state.just_recovered:
            yield "the ledger was rebuilt from the store without the coordinators' journals, so epoch numbers jump"
        if ledger.policy.durability != POLICY.durability:
            yield f"the durability stays {ledger.policy.durability!r}, so all go back to an epoch when a worker is lost"
        if left := [
            member.id for member in ledger.participants.listed() if not (member.shared_log or member.agentless)
        ]:
            yield f"the logs of {listed(left)} were not moved, so the steps that only they had are not known"
        if copies := [str(path) for path in old.logs if is_known_copy(path)]:
            yield (
                f"{listed(copies)}: this is a copy. "
                "Whatever the original has done since may be done again. Never start the original"
            )


def _key_changes(copy: LedgerCopy) -> int:
    return int(json.loads(copy.ledger)["state"].get("key_changes", 0))


def _require_no_cluster(pool: Pool) -> None:
    if (existing := read_cluster(pool)) is not None:
        hint = "specify a schema of its own: CREATE SCHEMA other, and ?schema=other in the URL"
        raise Failure(Exit.REFUSED, f"{pool.where} has the cluster {existing.name} already", hint, code="exists")
