"""A database that is restarted, promoted, put back and copied under its workers: ``python -m simulations.small.restores 10000``.

The large world's oracles take each commit as lasting, so these faults have a world of their own. The product's witness, ledger rows
and recovery run in it, with their own statements. A fault, or another process, may come before any statement. The oracle gives each
commit a number, and knows which of them each database has and each process has seen:

* Nothing is committed on a database that has lost a commit, until a gap is open. The excuses are those that the manual lists.
* No process goes on where something that it has seen is missing.
* Nobody uses a copy before it is in dry-run.
* Restarts and synchronous failovers end no process, and open no gap.
* After the operator's command a worker runs.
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

from coordinator.election import Election
from coordinator.ledger import Ledger
from coordinator.runtime.database import recovery, rows
from protocol.errors import ConfigError, FencedError, StoreError
from protocol.ids import ClusterName
from protocol.postgres import continuity, witness
from protocol.postgres.cluster import Cluster
from protocol.postgres.continuity import Mark, Site
from protocol.restore.forks import read_fork
from protocol.storage import ensure_format
from protocol.storage.memory import MemoryStore
from simulations.mutants.patcher import Patcher
from simulations.storage.ledger_tables import LedgerTables
from simulations.world.prng import stream

if TYPE_CHECKING:
    from collections.abc import Callable

    from protocol.postgres.pool import Pool
    from simulations.storage.step_tables import Rows, Values

_CLUSTER: Final = Cluster(ClusterName("shop"), bytes(range(32)), "")
_LIVE, _STAGING = "live", "staging"
_STEPS: Final = 120
_WAYS_BACK: Final = ("dump", "template", "data only", "point in time", "base backup", "snapshot")


class Violation(Exception):
    """A rule of the module is broken."""


class _Database(LedgerTables):
    """The tables and their server."""

    def __init__(self) -> None:
        super().__init__(hashlib.sha256(_CLUSTER.secret).digest())
        self.site = Site(0, 0, 0, 0, 0)
        self.mark, self.xmin = witness.encode(Mark(self.site, (_LIVE,))), 0
        self.synchronous = self.reloaded = self.from_backup = False
        self.commits: frozenset[int] = frozenset()

    @property
    def stamp(self) -> str:
        return f"{self.site.table} {self.xmin} {self.site.database} {self.site.started} {self.synchronous}"

    def allows(self, values: Values) -> bool:
        return values["stamp"] == self.stamp and super().allows(values)

    def execute(self, statement: str, values: Values, now: int) -> Rows:
        if statement is witness.READ:
            flags = self.synchronous, self.reloaded, self.from_backup
            return [(self.stamp, self.mark, self.head["beat"], *flags, *astuple(self.site))]
        if statement not in {witness.MARK, recovery.RECOVER}:
            return [(*row[:-1], self.stamp) for row in super().execute(statement, values, now)]
        beat = self.head["beat"]
        if (values["old"], values["stamp"], values.get("old_beat", beat)) == (self.mark, self.stamp, beat):
            self.mark, self.xmin, self.reloaded = values["mark"], now, False
            if statement is recovery.RECOVER:
                self.head, self.dump = {name: values[name] for name in self.head}, values["dump"]
        return []


class _Process:
    """A worker or a command, and its `Pool`."""

    def __init__(self, world: World, where: str) -> None:
        self.world, self.where, self.pool = world, where, cast("Pool", self)
        self.rows, self.election = rows.LedgerRows(self.pool, _CLUSTER), Election(str(next(world.numbers)))
        self.busy = self.began = self.alarmed = False
        self.met: frozenset[int] = frozenset()
        """The commits that its last statement has found."""
        self.seen: frozenset[int] = frozenset()

    def run(self, statement: str, /, **values: object) -> Rows:
        world = self.world
        while not world.healing and world.random.chance(1, 10):
            world.step()
        database = world.databases[self.where]
        before, number = database.head, next(world.numbers)
        found = database.execute(statement, values, number)
        if database.head is not before:
            database.commits |= {number}
            if self.where == _LIVE:
                world.committed(database, recovers=statement is recovery.RECOVER)
        self.met = database.commits
        return found

    def work(self) -> None:
        if not self.began:
            recovery.recover_if_older(self.pool, _CLUSTER, self.world.stores[self.where], at=self.world.wall())
        write = self.election.take(0, above=0)
        if not self.began or self.world.random.chance(1, 3):
            self.election.looked(self.rows.look(None), 0, 0)
        elif self.rows.write(write):
            self.election.confirmed(write, 0)
        else:
            return
        if not self.seen <= self.met:
            raise Violation("a process goes on without commits that it has seen")
        if self.where == _STAGING and read_fork(self.world.stores[_STAGING], _CLUSTER.keys) is None:
            raise Violation("a copy is used before it is in dry-run")
        self.seen, self.began = self.met, True


class World:
    """One seed."""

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
        self._suspect = self._promoted = self._excused = self._lost_a_step = False

    def wall(self) -> int:
        """Wall clock, ns."""
        return 2 * 10**18 + next(self.numbers) * 10**12

    def run(self) -> None:
        """Raises `Violation`."""
        for _ in range(_STEPS):
            self.step()
        self.healing = True
        for where in self.databases:
            self._recover(where)
            self._start(where)
            if not (self._workers and self._workers[-1].where == where and self._workers[-1].began):
                raise Violation("no worker runs after the operator's command")

    def step(self) -> None:
        """Let one thing happen."""
        random, idle = self.random, [each for each in self._workers if not each.busy]
        drawn, where = random.below(40), random.pick((_LIVE, *self.databases))
        if drawn < 3:
            self._fault()
        elif drawn == 3:
            self._backups.append(deepcopy(self.databases[_LIVE]))
        elif drawn == 4:
            self._workers = [each for each in self._workers if each.busy or random.chance(1, 3)]
        elif drawn == 5 and (self._suspect or where == _STAGING):
            self._recover(where)
        elif drawn < 10 or not idle:
            self._start(where)
        else:
            self._work(random.pick(idle))

    def _start(self, where: str) -> None:
        self._workers.append(worker := _Process(self, where))
        worker.alarmed = self._suspect or where == _STAGING
        self._work(worker)

    def _work(self, worker: _Process) -> None:
        worker.busy, promoted = True, self._promoted
        try:
            worker.work()
        except (ConfigError, FencedError, StoreError) as error:
            self.counts[type(error).__name__] += 1
            self._workers.remove(worker)
            waits = isinstance(error, StoreError) and not worker.began and (promoted or self._promoted)
            if not (worker.alarmed or waits):
                raise Violation(f"a false alarm: {error}") from None
            # To a process from before the last recovery, also on an unnoticed snapshot of that time, its gap covers all.
            if (
                worker.where == _LIVE
                and self._recovered <= worker.seen
                and (worker.seen - worker.met) & self._confirmed
            ):
                self._excused = False  # it has seen the loss, and must have told the others
        worker.busy = False

    def _recover(self, where: str) -> None:
        pool = _Process(self, where).pool
        read = witness.Witness(pool).read()
        recovery.recover_rows(pool, _CLUSTER, self.stores[where], read, at=self.wall(), copy=where == _STAGING)

    def committed(self, database: _Database, *, recovers: bool) -> None:
        """Judge a write to the live database."""
        self.counts["recoveries" if recovers else "commits"] += 1
        if recovers:
            ledger = Ledger(_CLUSTER.name)
            ledger.load(database.dump)
            if (gap := ledger.state.gaps.open) is None or gap.name in self._gaps:
                raise Violation("a recovery opens no new gap")
            self._gaps.add(gap.name)
            self._recovered = database.commits
            self._alarm()
            self._confirmed, self._suspect, self._lost_a_step = frozenset(), False, False
        elif (self._lost_a_step or not self._confirmed <= database.commits) and not self._excused:
            raise Violation("the cluster goes on after a loss, without a gap")
        self._confirmed |= database.commits
        self._promoted = False

    def _alarm(self) -> None:
        self._suspect = True
        for each in self._workers:
            each.alarmed = True

    def _fault(self) -> None:
        random, live = self.random, self.databases[_LIVE]
        kind = random.pick(("restart", "restart", "failover", "failover", "copy", "put back", "put back"))
        way = random.pick(_WAYS_BACK)
        if kind == "copy":
            self.databases.setdefault(_STAGING, self._restored(way))
        elif kind == "put back":
            self.databases[_LIVE] = self._restored(way)
            vouches = way in {"point in time", "base backup"} and live.synchronous
            # A witness that has slept since the backup takes it for the synchronous standby.
            sleeper = any(each.seen <= self.databases[_LIVE].commits for each in self._workers)
            self._excused = way == "snapshot" or (sleeper and vouches)
            self._alarm()
        else:
            self._excused |= live.from_backup
            live.site, live.from_backup = replace(live.site, started=next(self.numbers)), False
            if kind == "failover":
                live.site, self._promoted = replace(live.site, timeline=next(self.numbers)), True
                if not live.synchronous:
                    self._lost_a_step, self._excused = True, False  # it came after the last beat
                    self._alarm()
        self.counts[way if kind == "put back" else kind] += 1

    def _restored(self, way: str) -> _Database:
        old, live, new = deepcopy(self.random.pick(self._backups[-2:])), self.databases[_LIVE], next(self.numbers)
        old.from_backup = way == "base backup"
        if way in {"dump", "data only"}:
            old.site, old.xmin, old.reloaded = replace(live.site, table=new) if way == "dump" else live.site, new, True
        elif way == "template":
            old.site = replace(live.site, database=new, table=old.site.table)
        else:
            old.site = replace(old.site, started=new, timeline=new if way == "point in time" else old.site.timeline)
        return old


def _judging(change: Callable[[Any, Any], tuple[Any, Any]]) -> tuple[object, str, Any]:
    return continuity, "verdict", lambda verdict: lambda now, seen: verdict(*change(now, seen))


def _blind_to(name: str) -> tuple[object, str, Any]:
    return _judging(
        lambda now, seen: (now._replace(site=replace(now.site, **{name: getattr(now.mark.site, name)})), seen)
    )


def _marking(**wrong: object) -> tuple[object, str, Any]:
    return continuity, "marked", lambda marked: lambda now, *, older: replace(marked(now, older=older), **wrong)


BUGS: Final[dict[str, tuple[object, str, Any]]] = {
    "database-ignored": _blind_to("database"),
    "timeline-ignored": _blind_to("timeline"),
    "start-ignored": _blind_to("started"),
    "reload-ignored": _judging(lambda now, seen: (now._replace(reloaded=False), seen)),
    "base-backup-ignored": _judging(lambda now, seen: (now._replace(from_backup=False), seen)),
    "any-address": _judging(lambda now, seen: (now._replace(address=now.mark.addresses[0]), seen)),
    "beat-ignored": _judging(lambda now, seen: (now, seen and seen._replace(beat=0))),
    "always-synchronous": _judging(lambda now, seen: (now, seen and seen._replace(synchronous=True))),
    "never-synchronous": _judging(lambda now, seen: (now, seen and seen._replace(synchronous=False))),
    "recovery-ignored": _judging(lambda now, seen: (now, seen and seen._replace(recovered=now.mark.recovered))),
    "earlier-servers-forgotten": _marking(ends=()),
    "witness-keeps-quiet": _marking(older=False),
    "write-without-stamp": (_Database, "allows", lambda _: LedgerTables.allows),
    "no-gap": (recovery, "mark_older_database", lambda _: lambda *_, **__: None),
    "copy-is-live": (recovery, "_put_in_dry_run", lambda _: lambda *_: None),
}
"""Planted bugs, as arguments of `Patcher.method`."""


def sweep(seeds: range, bug: str = "") -> Counter[str]:
    """What has happened in these worlds. Raises `Violation`, with the seed."""
    patcher, counts = Patcher(), Counter[str]()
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
