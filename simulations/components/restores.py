"""Simulates a PostgreSQL database that is restarted, promoted, restored and copied while workers use it.

Run it with ``python -m simulations.components.restores 10000``. The main simulator's oracles assume that commits are
permanent, so these faults need a separate simulation. It runs the real ledger storage, recovery and *witness* (the
code that detects a replaced database), with their own statements. A fault or another process may precede any statement.

Terms: a `Site` identifies a server and database, and the `ContinuityMark` is the stored record of the last known site.
The *stamp* fences writes to a database that has changed. The *beat* counts ledger writes. A *gap* is a period whose
steps may have run without being recorded. In a *roll call*, each member checks that a new primary has its last commits.

The oracle numbers every commit, and tracks which ones each database contains and each process has seen. It checks:

* Nothing is committed on a database that has lost a commit until a gap is open, except as listed in the manual.
* No process continues on a database that lacks a commit it has seen.
* No process uses a copy before it is in dry-run mode.
* Restarts and lossless failovers stop no process and open no gap, unless a member fails to answer the roll call.
* A worker runs after the operator's recovery command. A planned switchover, and one that a member does not survive,
  need no operator.
"""

from __future__ import annotations

import hashlib
import itertools
import logging
import sys
from collections import Counter
from copy import deepcopy
from typing import TYPE_CHECKING, Any, Final, cast

from msgspec.structs import astuple, replace

from coordinator.election import Election, reset_to_dump
from coordinator.ledger import Ledger
from coordinator.ledger.records import MEMBER, ParticipantRecord
from coordinator.runtime.database import recovery, rows
from protocol.errors import ConfigError, FencedError, StoreError
from protocol.ids import ClusterName
from protocol.limits import ROLL_CALL_NS
from protocol.postgres import continuity, receipts, switchover, witness
from protocol.postgres.cluster import Cluster
from protocol.postgres.continuity import ContinuityMark, Site
from protocol.restore.forks import read_fork
from protocol.storage import ensure_format
from protocol.storage.memory import MemoryStore
from simulations.world.patcher import Patcher
from simulations.world.prng import stream
from simulations.world.storage.ledger_tables import LedgerTables

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordinator.election import Write
    from protocol.postgres.pool import Pool
    from simulations.world.storage.step_tables import Rows, Values

_CLUSTER: Final = Cluster(ClusterName("shop"), bytes(range(32)), "")
_LIVE = "live"
_STAGING = "staging"
_STEPS: Final = 120
_COMMIT_RECORD: Final = (0x00, 1)
_RESTORE_METHODS: Final = ("dump", "template", "data only", "point in time", "base backup", "snapshot", "neon")


class Violation(Exception):
    """One of the invariants listed in the module docstring is violated."""


class _Database(LedgerTables):
    """The tables and their server."""

    def __init__(self) -> None:
        super().__init__(hashlib.sha256(_CLUSTER.secret).digest())
        self.site = Site(0, 0, 0, 0, 0, "first")
        self.mark = witness.encode(ContinuityMark(self.site, (_LIVE,)))
        self.xmin = 0
        self.synchronous = self.reloaded = self.from_backup = False
        self.commits: frozenset[int] = frozenset()
        self.logs: dict[str, int] = {}
        self.objects: set[str] = set()
        self.members: frozenset[str] = frozenset()
        """The oracle's own record of who the ledger lists."""
        self.clock = 0
        self.last_streamed: tuple[int, int] | None = None
        """The type of the last WAL record that this server received before its promotion."""

    @property
    def stamp(self) -> str:
        return f"{self.site.table} {self.xmin} {self.site.database} {self.site.started} {self.synchronous}"

    def allows(self, values: Values) -> bool:
        return values["stamp"] == self.stamp and super().allows(values)

    def execute(self, statement: str, values: Values, now: int) -> Rows:
        if statement is witness.READ:
            flags = self.synchronous, self.reloaded, self.from_backup
            return [(self.stamp, self.mark, self.head["beat"], *flags, self.clock, *astuple(self.site))]
        if statement is switchover.AROUND_PROMOTION:
            if self.last_streamed is None:
                return []
            header = switchover.RECORD_HEADER
            wal = header.pack(0, *self.last_streamed) + header.pack(1000, *switchover.END_OF_RECOVERY)
            return [(wal, 1000, 1000 + header.size, 8192)]
        if statement is receipts.MISSING_COMMITS:
            own = zip(values["names"], values["counts"], strict=True)
            return [(sum(self.logs.get(name, 0) < count for name, count in own),)]
        if statement is receipts.MISSING_OBJECTS:
            return [(len(set(values["keys"]) - self.objects),)]
        if values.get("table") == "cleancut_ledgers":
            return [(False,)]
        if statement not in {witness.MARK, recovery.RECOVER}:
            return [(*row[:-1], self.stamp) for row in super().execute(statement, values, now)]
        beat = self.head["beat"]
        if (values["old"], values["stamp"], values.get("old_beat", beat)) == (self.mark, self.stamp, beat):
            self.mark = values["mark"]
            self.xmin = now
            self.reloaded = False
            if statement is recovery.RECOVER:
                self.head, self.dump = {name: values[name] for name in self.head}, values["dump"]
        return []


class _Process:
    """A worker or operator command. It acts as its own connection `Pool`, to inject faults before statements."""

    def __init__(self, world: World, where: str) -> None:
        self.world, self.where, self.pool = world, where, cast("Pool", self)
        self.id = f"worker-{next(world.numbers)}"
        self.receipts = receipts.Receipts(_CLUSTER.name)
        self.rows = rows.LedgerRows(self.pool, _CLUSTER, member=witness.Member(self.id, self.receipts))
        self.election = Election(f"{self.id}.boot")
        self.log_commits = 0
        self._members: frozenset[str] = frozenset()
        self._dump = ""
        self.busy = self.began = self.alarmed = False
        self.met: frozenset[int] = frozenset()
        """The ledger commits that were present when its last statement ran."""
        self.seen: frozenset[int] = frozenset()

    def run(self, statement: str, /, **values: object) -> Rows:
        world = self.world
        while not world.healing and world.random.chance(1, 10):
            world.step()
        database = world.databases[self.where]
        before = database.head
        number = next(world.numbers)
        result = database.execute(statement, values, number)
        if database.head is not before:
            database.commits |= {number}
            database.members = self._members
            database.objects.clear()  # retention, as early as it can be
            world.authors[number] = self.id
            if self.where == _LIVE:
                world.committed(database, recovers=statement is recovery.RECOVER)
        self.met = database.commits - world.non_ledger_commits
        return result

    def work(self) -> None:
        if not self.began:
            recovery.recover_if_older(self.pool, _CLUSTER, self.world.stores[self.where], at=self.world.wall())
        if not self.began or self.world.random.chance(1, 3):
            self.look()
        elif self.rows.write(write := self._next_write()):
            self.election.confirmed(write, 0)
        else:
            return
        if not self.seen <= self.met:
            raise Violation("a process continues without commits that it has seen")
        if self.where == _STAGING and read_fork(self.world.stores[_STAGING], _CLUSTER.keys) is None:
            raise Violation("a copy is used before it is in dry-run")
        self.seen = self.met
        self.began = True

    def look(self) -> None:
        state = self.rows.read(None)
        self.election.polled(state, 0, 0)
        self._dump = state.dump or ""

    def resign(self) -> None:
        """Record that all workers have left, and release the lease."""
        self.look()
        write = self._next_write()
        self.rows.write(write._replace(after=write.after._replace(holder="")))

    def _next_write(self) -> Write:
        """Take the lease, and make all running workers the members."""
        ledger = Ledger(_CLUSTER.name)
        if self._dump:
            ledger.load(self._dump)
        self._members = self.world.running(self.where)
        ledger.state.participants = {
            name: ParticipantRecord(id=name, session=1, boot_id="", state=MEMBER) for name in sorted(self._members)
        }
        dump = ledger.dump()
        write = self.election.take(0, above=0)
        after = reset_to_dump(write.after, dump)._replace(holder=self.election.holder)
        return write._replace(after=after, dump=dump)


class World:
    """The databases, workers and oracle of one seed."""

    def __init__(self, seed: int) -> None:
        self.random, self.numbers = stream(seed, "restores"), itertools.count(1)
        self.databases = {_LIVE: _Database()}
        self.databases[_LIVE].synchronous = self.random.chance(1, 2)
        self.stores = {where: MemoryStore(_CLUSTER.name) for where in (_LIVE, _STAGING)}
        for store in self.stores.values():
            ensure_format(store, _CLUSTER.name, create=True)
        self.counts = Counter[str]()
        self.healing = False
        self._backups = [deepcopy(self.databases[_LIVE])]
        self._workers: list[_Process] = []
        self._confirmed: frozenset[int] = frozenset()
        self._recovered: frozenset[int] = frozenset()
        self._gaps: set[str] = set()
        self._suspect = self._promoted = self._excused = False
        self._standby: _Database | None = None
        """The live database before its last commit, if that was to a log or the store."""
        self.non_ledger_commits: set[int] = set()
        """The commits to logs and the store, which no statement on the ledger reads."""
        self.authors: dict[int, str] = {}
        """The process that made each commit."""

    def running(self, where: str) -> frozenset[str]:
        """The ids of the workers that have read the ledger, and have not ended."""
        return frozenset(worker.id for worker in self._workers if worker.began and worker.where == where)

    def wall(self) -> int:
        """Wall clock, ns."""
        return 2 * 10**18 + next(self.numbers) * 10**12

    def run(self) -> None:
        """Inject random faults, then check recovery. Raises `Violation`."""
        for _ in range(_STEPS):
            self.step()
        self.healing = True
        for where in self.databases:
            self._recover(where)
            self._start(where)
            if not (self._workers and self._workers[-1].where == where and self._workers[-1].began):
                raise Violation("no worker runs after the operator's command")
        self._switch_over_without_an_operator()
        self._switch_over_without_workers()

    def _switch_over_without_an_operator(self) -> None:
        self._workers.clear()
        self.databases[_LIVE].synchronous = True
        for _ in range(4):
            self._start(_LIVE)
        self._expect_progress("after a recovery")
        self._workers.pop()
        self._restart(promote=True)
        self._expect_progress("after a synchronous failover that a member did not survive")
        self.databases[_LIVE].synchronous = False
        self._expect_progress("without a synchronous standby")
        self._restart(promote=True)
        self._expect_progress("after a planned switchover")
        self._workers.clear()
        self._restart(promote=True)
        self._start(_LIVE)
        self._let_roll_call_expire()
        self._start(_LIVE)
        self._expect_progress("after a switchover that no member survived")

    def _switch_over_without_workers(self) -> None:
        self._shut_down_workers()
        recoveries = self.counts["recoveries"]
        self._promote_after(switchover.SHUTDOWN_CHECKPOINT)
        self._start(_LIVE)
        self._expect_progress("after a switchover without workers")
        if self.counts["recoveries"] != recoveries:
            raise Violation("a planned switchover without workers opens a gap")

        # This standby has also seen all workers leave, but it misses their successor.
        self._shut_down_workers()
        detached = deepcopy(self.databases[_LIVE])
        self._start(_LIVE)
        self._expect_progress("after a restart of the workers")
        self._shut_down_workers()
        self.databases[_LIVE] = detached
        self._excused = False
        self._promote_after(_COMMIT_RECORD)
        if self.random.chance(1, 2):
            self._promote_after(switchover.SHUTDOWN_CHECKPOINT)
        self._start(_LIVE)
        self._expect_progress("after the promotion of a detached standby")

    def _shut_down_workers(self) -> None:
        last = self._workers[-1]
        self._workers.clear()
        last.resign()

    def _promote_after(self, last_record: tuple[int, int]) -> None:
        live = self.databases[_LIVE]
        live.site = replace(live.site, started=next(self.numbers), timeline=(live.site.timeline or 0) + 1)
        live.last_streamed = last_record

    def _expect_progress(self, when: str) -> None:
        before = self.counts["commits"]
        for _ in range(_STEPS):
            for worker in list(self._workers):
                self._work(worker)
            if self.counts["commits"] > before:
                return
        raise Violation(f"nothing is committed {when}")

    def step(self) -> None:
        """Perform one random action."""
        random = self.random
        idle = [worker for worker in self._workers if not worker.busy]
        choice = random.below(48)
        where = random.pick((_LIVE, *self.databases))
        if choice < 3:
            self._fault()
        elif choice == 3:
            self._backups.append(deepcopy(self.databases[_LIVE]))
        elif choice == 4:
            self._workers = [worker for worker in self._workers if worker.busy or random.chance(1, 3)]
        elif choice == 5 and (self._suspect or where == _STAGING):
            self._recover(where)
        elif choice == 6 and self._promoted:
            self._let_roll_call_expire()
        elif choice < 10 or not idle:
            self._start(where)
        elif choice < 18:
            self._commit_beside_ledger(random.pick(idle))
        else:
            self._work(random.pick(idle))

    def _let_roll_call_expire(self) -> None:
        self.databases[_LIVE].clock += ROLL_CALL_NS // 1000 + 1
        self._alarm()

    def _commit_beside_ledger(self, worker: _Process) -> None:
        """A member writes its log or the store. Neither waits for a roll call, and no other process sees it."""
        live = self.databases[_LIVE]
        if worker.id not in live.members or live.logs.get(worker.id, 0) != worker.log_commits:
            return
        self._standby = deepcopy(live)
        number = next(self.numbers)
        if self.random.chance(1, 2):
            worker.log_commits += 1
            live.logs[worker.id] = worker.log_commits
            worker.receipts.log_committed(worker.id, worker.log_commits)
        else:
            live.objects.add(str(number))
            worker.receipts.object_stored(_CLUSTER.name, str(number), live.head["beat"])
        live.commits |= {number}
        self.non_ledger_commits.add(number)
        self._confirmed |= {number}
        self.authors[number] = worker.id

    def _start(self, where: str) -> None:
        worker = _Process(self, where)
        self._workers.append(worker)
        # An alarmed worker has a legitimate reason to stop, so its error does not count as a false alarm.
        worker.alarmed = self._suspect or where == _STAGING
        self._work(worker)

    def _work(self, worker: _Process) -> None:
        worker.busy = True
        promoted = self._promoted
        try:
            worker.work()
        except (ConfigError, FencedError, StoreError) as error:
            self.counts[type(error).__name__] += 1
            waits = isinstance(error, StoreError) and (promoted or self._promoted)
            if not (isinstance(error, StoreError) and worker.began):
                self._workers.remove(worker)
            if not (worker.alarmed or waits):
                raise Violation(f"a false alarm: {error}") from None
            # If the process predates the last recovery, that recovery's gap already covers any loss it sees, even
            # on an undetected snapshot from that time.
            if (
                worker.where == _LIVE
                and isinstance(error, FencedError)
                and self._recovered <= worker.seen
                and (worker.seen - worker.met) & self._confirmed
            ):
                self._excused = False  # it detected the loss, so it must have notified the others
        worker.busy = False

    def _recover(self, where: str) -> None:
        pool = _Process(self, where).pool
        read = witness.Witness(pool).read()
        recovery.recover_rows(pool, _CLUSTER, self.stores[where], read, at=self.wall(), copy=where == _STAGING)

    def committed(self, database: _Database, *, recovers: bool) -> None:
        """Check a write to the live database against the invariants."""
        self.counts["recoveries" if recovers else "commits"] += 1
        if recovers:
            ledger = Ledger(_CLUSTER.name)
            ledger.load(database.dump)
            if (gap := ledger.state.gaps.open) is None or gap.name in self._gaps:
                raise Violation("a recovery opens no new gap")
            self._gaps.add(gap.name)
            self._recovered = database.commits - self.non_ledger_commits
            self._alarm()
            self._confirmed = frozenset()
            self._suspect = False
        elif not self._confirmed <= database.commits and not self._excused:
            raise Violation("the cluster continues after a loss, without a gap")
        self._confirmed |= database.commits
        self._promoted = False
        self._standby = None

    def _alarm(self) -> None:
        self._suspect = True
        for worker in self._workers:
            worker.alarmed = True

    def _fault(self) -> None:
        random = self.random
        live = self.databases[_LIVE]
        kind = random.pick(("restart", "restart", "failover", "failover", "copy", "put back", "put back"))
        method = random.pick(_RESTORE_METHODS)
        if kind == "copy":
            self.databases.setdefault(_STAGING, self._restored(method))
        elif kind == "put back":
            self.databases[_LIVE] = self._restored(method)
            vouches = method in {"point in time", "base backup", "neon"} and live.synchronous
            # A witness that has been paused since the backup mistakes the restore for the synchronous standby.
            has_stale_worker = any(worker.seen <= self.databases[_LIVE].commits for worker in self._workers)
            self._excused = method == "snapshot" or (has_stale_worker and (vouches or self._members_lost_nothing()))
            self._standby = None
            self._alarm()
        else:
            self._excused |= live.from_backup
            if kind == "failover" and not live.synchronous and self._standby is not None:
                kind = "lossy failover"
                self.databases[_LIVE] = self._standby
                self._alarm()
            self._restart(promote=kind != "restart")
        self.counts[method if kind == "put back" else kind] += 1

    def _members_lost_nothing(self) -> bool:
        """Whether all lost commits are those of workers that joined later, so that a roll call cannot ask them."""
        live = self.databases[_LIVE]
        authors = {self.authors[number] for number in self._confirmed - live.commits}
        return bool(live.members) and live.members.isdisjoint(authors)

    def _restart(self, *, promote: bool) -> None:
        live = self.databases[_LIVE]
        live.site = replace(live.site, started=next(self.numbers))
        live.from_backup = False
        self._standby = None
        if promote:
            live.site = replace(live.site, timeline=next(self.numbers))
            self._promoted = True
            if not live.members:
                self._alarm()

    def _restored(self, method: str) -> _Database:
        old = deepcopy(self.random.pick(self._backups[-2:]))
        live = self.databases[_LIVE]
        new = next(self.numbers)
        old.from_backup = method == "base backup"
        if method in {"dump", "data only"}:
            old.site = replace(live.site, table=new) if method == "dump" else live.site
            old.xmin = new
            old.reloaded = True
        elif method == "neon":
            old.site = replace(old.site, started=new, branch=str(new))
        elif method == "template":
            old.site = replace(live.site, database=new, table=old.site.table)
        else:
            old.site = replace(old.site, started=new, timeline=new if method == "point in time" else old.site.timeline)
        return old


def _patch_verdict(change: Callable[[Any, Any], tuple[Any, Any]]) -> tuple[object, str, Any]:
    return continuity, "verdict", lambda verdict: lambda now, seen: verdict(*change(now, seen))


def _blind_to(name: str) -> tuple[object, str, Any]:
    return _patch_verdict(
        lambda now, seen: (now._replace(site=replace(now.site, **{name: getattr(now.mark.site, name)})), seen)
    )


def _marking(**wrong: object) -> tuple[object, str, Any]:
    return continuity, "marked", lambda marked: lambda now, *, older: replace(marked(now, older=older), **wrong)


BUGS: Final[dict[str, tuple[object, str, Any]]] = {
    "database-ignored": _blind_to("database"),
    "timeline-ignored": _blind_to("timeline"),
    "neon-branch-ignored": _blind_to("branch"),
    "log-commits-not-checked": (receipts.Receipts, "log_committed", lambda _: lambda *_: None),
    "objects-not-checked": (receipts.Receipts, "object_stored", lambda _: lambda *_: None),
    "collected-objects-missed": (receipts.Receipts, "are_in", lambda check: lambda own, pool, _: check(own, pool, 0)),
    "only-one-member-asked": (rows, "read_members", lambda read: lambda *given: read(*given)[:1]),
    "no-roll-call": (rows, "read_members", lambda _: lambda *_: ()),
    "roll-call-never-ends": (continuity, "roll_call_waited", lambda _: lambda now: now.mark),
    "silence-confirms": (continuity, "roll_call_waited", lambda _: lambda now: replace(now.mark, awaited=())),
    "wal-ignored": (switchover, "follows_shutdown", lambda _: lambda *_: False),
    "any-stream-is-complete": (switchover, "follows_shutdown", lambda _: lambda *_: True),
    "earlier-promotion-ignored": (
        continuity,
        "promoted_without_members",
        lambda _: lambda now, *, switched_over: continuity.marked(now, older=not switched_over),
    ),
    "start-ignored": _blind_to("started"),
    "reload-ignored": _patch_verdict(lambda now, seen: (now._replace(reloaded=False), seen)),
    "base-backup-ignored": _patch_verdict(lambda now, seen: (now._replace(from_backup=False), seen)),
    "any-address": _patch_verdict(lambda now, seen: (now._replace(address=now.mark.addresses[0]), seen)),
    "beat-ignored": _patch_verdict(lambda now, seen: (now, seen and seen._replace(beat=0))),
    "always-synchronous": _patch_verdict(lambda now, seen: (now, seen and seen._replace(synchronous=True))),
    "never-synchronous": _patch_verdict(lambda now, seen: (now, seen and seen._replace(synchronous=False))),
    "recovery-ignored": _patch_verdict(lambda now, seen: (now, seen and seen._replace(recovered=now.mark.recovered))),
    "earlier-servers-forgotten": _marking(ends=()),
    "witness-keeps-quiet": _marking(older=False),
    "write-without-stamp": (_Database, "allows", lambda _: LedgerTables.allows),
    "no-gap": (recovery, "mark_older_database", lambda _: lambda *_, **__: None),
    "copy-is-live": (recovery, "_put_in_dry_run", lambda _: lambda *_: None),
}
"""Mutants (deliberate bugs that the oracle must catch), as arguments of `Patcher.method`."""


def sweep(seeds: range, bug: str = "") -> Counter[str]:
    """Run these seeds and return their event counts. Raises `Violation`, naming the seed."""
    patcher = Patcher()
    counts = Counter[str]()
    if bug:
        patcher.method(*BUGS[bug])
    try:
        for seed in seeds:
            world = World(seed)
            try:
                world.run()
            except Violation as error:
                raise Violation(f"seed {seed}: {error}") from None
            counts += world.counts
    finally:
        patcher.undo()
    return counts


if __name__ == "__main__":
    logging.disable()
    print(dict(sweep(range(int(sys.argv[1]) if sys.argv[1:] else 1_000))))  # noqa: T201 - a program
