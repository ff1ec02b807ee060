"""Remembers this process's latest commits, so that it can look for them after a failover.

The logs and the table store commit on their own connections and threads. They report each commit here under the
database's URL, and the worker's coordinator collects the reports to answer a roll call (see `continuity`).

A standby has a prefix of all commits, so a later *beat* (the leader's lease renewal counter) proves that a commit has
survived.
"""

from __future__ import annotations

import threading  # noqa: TID251 - the store reports from several threads
from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from protocol.postgres.pool import Pool

MISSING_COMMITS: Final = """
SELECT count(*) FROM unnest(%(names)s::text[], %(counts)s::bigint[]) AS own (name, count)
JOIN cleancut_logs ON log = own.name AND commits < own.count"""
"""A log's row is older than its session in the ledger. If it is absent, retention has deleted it."""
_BEAT: Final = "SELECT beat FROM cleancut_cluster"
MISSING_OBJECTS: Final = """
SELECT count(*) FROM unnest(%(keys)s::text[]) AS own (name)
WHERE NOT EXISTS (SELECT FROM cleancut_objects WHERE cluster = %(cluster)s AND key = own.name)"""

_GENERATIONS: Final = 3
"""The first two new beats read after a log commit may have been written before it; the third cannot have been."""

_collectors: Final[dict[Receipts, str]] = {}
"""The URL for which each one collects."""


class Receipts:
    """The commits of one process that may be newer than the last beat that it has read. Thread safe."""

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._commits: deque[dict[str, int]] = deque([{}], maxlen=_GENERATIONS)
        self._objects: set[str] = set()
        self._objects_beat = 0
        """The leader's beat just after `_objects` were stored. From the next one on, retention may delete them."""
        self._objects_lock = threading.Lock()

    def collect(self, url: str) -> None:
        """Receive this process's reports for a database until `close`."""
        _collectors[self] = url

    def close(self) -> None:
        """Stop receiving reports."""
        _collectors.pop(self, None)

    def log_committed(self, log: str, count: int) -> None:
        """Record that the server has confirmed commit number `count` of a log."""
        self._commits[-1][log] = count

    def object_stored(self, cluster: str, key: str, beat: int) -> None:
        """Record that the server has confirmed an object of the table store, and showed this beat afterwards."""
        if cluster != self._cluster:
            return
        with self._objects_lock:
            if beat > self._objects_beat:
                self._objects.clear()
                self._objects_beat = beat
            self._objects.add(key)

    def object_deleted(self, cluster: str, key: str) -> None:
        """Stop expecting an object."""
        if cluster == self._cluster:
            with self._objects_lock:
                self._objects.discard(key)

    def beat_advanced(self) -> None:
        """Drop the oldest receipts of logs, because this process has read a new beat."""
        self._commits.append({})

    def are_in(self, pool: Pool, beat: int) -> bool:
        """Whether the database, which is at this beat, has all these commits. Blocks, and raises `StoreError`."""
        commits: dict[str, int] = {}
        for generation in self._commits.copy():
            commits.update(generation)
        if commits and pool.run(MISSING_COMMITS, names=list(commits), counts=list(commits.values()))[0][0]:
            return False
        with self._objects_lock:
            keys = sorted(self._objects) if beat <= self._objects_beat else []
        return not keys or not pool.run(MISSING_OBJECTS, cluster=self._cluster, keys=keys)[0][0]


def report_object(url: str, pool: Pool, cluster: str, key: str) -> None:
    """Report an object that was just stored in this database. Blocks, and raises `StoreError`."""
    for receipts in receipts_for(url):
        for (beat,) in pool.run(_BEAT):
            receipts.object_stored(cluster, key, beat)


def receipts_for(url: str) -> list[Receipts]:
    """Where to report a commit to this database: one entry for each of its workers in this process."""
    return [receipts for receipts, collected in _collectors.copy().items() if collected == url]
