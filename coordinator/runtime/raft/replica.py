"""One coordinator's Raft replica: pysyncobj's object with our journal, snapshot store and guards. I/O is injected.

The real driver (`group.py`) and the simulated one (`simulations/components/raft`) build the same `Replica`. Only files,
transport and clock differ.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from coordinator.runtime.raft import pinned
from coordinator.runtime.raft.config import RaftTiming
from coordinator.runtime.raft.guards import Guards
from coordinator.runtime.raft.journal import DurableJournal, describe
from coordinator.runtime.raft.membership import Membership
from coordinator.runtime.raft.pinned import Member, SyncObj, SyncObjConf, Transport, replicated
from coordinator.runtime.raft.pre_vote import PreVote
from coordinator.runtime.raft.seats import Members, Seat
from coordinator.runtime.raft.snapshot_file import CorruptSnapshot, SnapshotStore, align, read_snapshot
from protocol.errors import StoreError, UnsupportedVersion

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from protocol.ids import CoordinatorId
    from protocol.system.files import Files

logger = logging.getLogger(__name__)

BARRIER: Final = ""
"""A command that does not reach the state machine. When it is applied, all commands before it are."""
_ALONE: Final = RaftTiming(heartbeat=0.01, election_min=0.04, election_max=0.05)
"""A coordinator alone elects itself at once."""
APPLY_FAILED: Final = '{"error":{"code":"apply-failed","message":"the ledger could not apply this command"}}'
"""Result of a command whose application raised. The same on every coordinator, as the exception is."""


def identity_of(coordinator: CoordinatorId, cluster: str, members: tuple[str, ...]) -> dict[str, object]:
    """The identity in journal and snapshot: to whom they belong."""
    return {"cluster": cluster, "coordinator": coordinator, "format": 1, "members": list(members)}


class Replica(SyncObj):  # type: ignore[misc] # the library is untyped
    """The replicated log, with one replicated method.

    Building it opens and verifies the files, aligns them and loads the snapshot.

    Args:
        coordinator: This coordinator.
        members: All ids of the group, as the settings have them.
        cluster: The cluster's name.
        files: The coordinator's folder.
        transport: Carries the library's messages; calls `guards`.
        timing: The Raft timeouts.
        apply: The state machine: one command, all or nothing, deterministic; gives a result for the submitter.
        snapshot: Its whole state as text, a function of the commands applied.
        restore: The inverse.
        applied: Called with each command and its result, in order.
        now: Seconds, monotonic.
        compact_entries: See `RaftConfig`.
        compact_seconds: See `RaftConfig`.
        batch_bytes: The approximate size limit of one append.
        where: The folder, for messages.
        rejoin: See `RaftConfig`.
        join: See `RaftConfig`.
        seats: Addresses of the `members`.

    Raises:
        CorruptJournal, CorruptSnapshot, JournalPoisoned, StoreError: The folder must not be started from.
    """

    def __init__(
        self,
        *,
        coordinator: CoordinatorId,
        members: tuple[CoordinatorId, ...],
        cluster: str,
        files: Files,
        transport: Transport,
        timing: RaftTiming,
        apply: Callable[[str], str],
        snapshot: Callable[[], str],
        restore: Callable[[str], None],
        applied: Callable[[str, str], None],
        now: Callable[[], float],
        compact_entries: int = 5000,
        compact_seconds: float = 300.0,
        batch_bytes: int = 1 << 20,
        where: str = ".",
        rejoin: bool = False,
        join: bool = False,
        seats: Mapping[str, Seat] | None = None,
    ) -> None:
        identity = identity_of(coordinator, cluster, () if join else members)
        self.journal = DurableJournal(files, identity, f"{where}/journal")
        stored_snapshot = read_snapshot(files, identity, f"{where}/snapshot")
        if (rejoin or join) and self.journal.is_new and stored_snapshot is None:
            self.journal.rejoining = True
        align(self.journal, stored_snapshot, f"{where}/snapshot")
        self.store = SnapshotStore(files, identity, take=snapshot, restore=restore, now=now, log=self.journal)
        self._hold_seconds = 2 * timing.election_max
        self._timing = timing
        self._machine_apply = apply
        self._machine_applied = applied
        super().__init__(
            Member(coordinator),
            [Member(member) for member in members if member != coordinator],
            _library_settings(
                timing if len(members) > 1 else _ALONE,
                self.journal,
                self.store,
                compact_entries,
                compact_seconds,
                batch_bytes,
            ),
            transport=transport,
        )
        self.store.raft = self
        self._pre_vote = PreVote(self, transport.send, timing)
        names = cast("list[str]", self.journal.identity["members"])
        founders = Members(seats={name: (seats or {}).get(name, Seat()) for name in names})
        self.membership = Membership(self, founders, members, timing)
        self.guards = Guards(self, self.store, self._pre_vote, self.membership)
        pinned.set_serializer(self, self.store)
        pinned.load_snapshot(self, present=stored_snapshot is not None)
        self.store.check()
        if stored_snapshot is not None and self.raftLastApplied != stored_snapshot.last[1]:
            raise CorruptSnapshot(f"{where}/snapshot", "pysyncobj did not load it")
        self.membership.follow()
        if names and names != list(members) and not self.membership.current.version:
            raise StoreError(
                "open",
                f"{where}/journal",
                f"this folder belongs to {describe(self.journal.identity)}, the configuration says "
                f"{describe(identity_of(coordinator, cluster, members))}; start it with the peers that it had, and "
                "change the group with `cleancut coordinators add` and `remove`",
            )

    @replicated  # type: ignore[untyped-decorator] # the library is untyped
    def apply(self, command: str) -> str:
        """The one replicated method. Runs on every coordinator for every committed command; never raises.

        The library would try an entry that raises again forever, on every coordinator and after every restart, and the
        group would stand still. Two exceptions are still raised. MemoryError happens in this process alone, and a
        restart applies the entry properly. UnsupportedVersion means that newer coordinators understand the entry: if
        this replica skipped it, its state would differ from theirs. So it stops before the entry until it has a newer
        build.
        """
        if command == BARRIER:
            return ""
        try:
            result = self._machine_apply(command)
        except MemoryError, UnsupportedVersion:
            raise
        except Exception:
            logger.exception("the ledger raised; the command counts as applied without effect")
            result = APPLY_FAILED
        self._machine_applied(command, result)
        return result

    def doTick(self, timeToWait: float = 0.0) -> None:  # noqa: N802, N803 - the library's names
        """Run the library's tick. Only a caught-up voter may start an election, and only after a pre-vote."""
        if self.conf.raftMinTimeout != self._timing.election_min and self.membership.peers:
            for name, seconds in _timeouts(self._timing).items():  # The group of one has grown.
                setattr(self.conf, name, seconds)
        if self.membership.role == "voter" and not self.journal.rejoining:
            self._pre_vote.tick(partial(super().doTick, timeToWait))
        else:
            pinned.hold_election(self, self._hold_seconds)
            super().doTick(timeToWait)
        if self.journal.rejoining and self.guards.has_caught_up:
            logger.info("caught up: this coordinator votes again")
            self.journal.rejoining = False
        self.membership.advance()

    def flush(self, send: Callable[[], None]) -> bool:
        """Sync the journal and send the queued messages. Return whether there was anything to write.

        A leader sends new entries first, so that the followers write in parallel (Ongaro's thesis, section 10.2.1).
        That is safe, since it reads their responses and counts its own copy only after this call. If it crashes
        meanwhile, it never leads in this term again. Votes and acknowledgements are sent after the sync.

        Raises:
            JournalPoisoned: This process must end.
        """
        if self.journal.lacks_only_entries and self.leads:
            send()
        synced = self.journal.sync()
        send()
        return synced

    @property
    def leads(self) -> bool:
        """Whether this coordinator leads and its state holds everything committed before it did."""
        if not self._isLeader():
            return False
        index = pinned.first_own_index(self)
        return index is not None and bool(self.raftLastApplied >= index)


def _timeouts(timing: RaftTiming) -> dict[str, float]:
    return {
        "appendEntriesPeriod": timing.heartbeat,
        "raftMinTimeout": timing.election_min,
        "raftMaxTimeout": timing.election_max,
        "leaderFallbackTimeout": timing.leader_fallback,
    }


def _library_settings(
    timing: RaftTiming,
    journal: DurableJournal,
    store: SnapshotStore,
    compact_entries: int,
    compact_seconds: float,
    batch_bytes: int,
) -> SyncObjConf:
    settings: Mapping[str, object] = {
        "autoTick": False,  # Our driver ticks: at once after traffic, and it syncs before anything is sent.
        "appendEntriesUseBatch": False,  # True waits for the next heartbeat: 100 ms per commit.
        **_timeouts(timing),
        "connectionTimeout": timing.connection,
        "connectionRetryTime": timing.reconnect,
        "commandsWaitLeader": False,  # Refuse at once; waiting is the caller's choice.
        "commandsQueueSize": 10_000,
        "appendEntriesBatchSizeBytes": batch_bytes,
        "logCompactionMinEntries": compact_entries,
        "logCompactionMinTime": compact_seconds,
        "logCompactionSplit": False,
        "useFork": False,  # A forked child inherits listening sockets and locks.
        "journalFile": journal,
        "fullDumpFile": "snapshot",  # Only a name to the library: our store reads and writes.
        "serializer": store.serialize,
        "deserializer": store.deserialize,
        "dynamicMembershipChange": False,  # `membership.py` does it, so that no message can add one.
        "password": None,  # Mutual TLS with an identity per coordinator instead of one shared password.
    }
    return SyncObjConf(**settings)
