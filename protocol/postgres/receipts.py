"""Remembers this process's latest commits, so that it can look for them after a failover.

The logs and the table store commit on their own connections and threads. They report each commit here under the
database's URL, and the worker's coordinator collects the reports to answer a roll call (see `continuity`).
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from protocol.postgres.pool import Pool

MISSING_COMMITS: Final = """
SELECT count(*) FROM unnest(%(names)s::text[], %(counts)s::bigint[]) AS own (name, count)
WHERE NOT EXISTS (SELECT FROM cleancut_logs WHERE log = own.name AND commits >= own.count)"""
MISSING_OBJECTS: Final = """
SELECT count(*) FROM unnest(%(keys)s::text[]) AS own (name)
WHERE NOT EXISTS (SELECT FROM cleancut_objects WHERE cluster = %(cluster)s AND key = own.name)"""

_GENERATIONS: Final = 3
"""A standby has a prefix of all commits, so a later beat of the leader makes a receipt unnecessary. The first two new
beats that a process reads after its commit may have been written before that commit. The third cannot have been."""

_collectors: Final[dict[Receipts, str]] = {}
"""The URL for which each one collects."""


class Receipts:
    """The commits of one process that may be newer than the last beat that it has read. Thread safe."""

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._commits: deque[dict[str, int]] = deque([{}], maxlen=_GENERATIONS)
        self._objects: deque[set[str]] = deque([set()], maxlen=_GENERATIONS)

    def collect(self, url: str) -> None:
        """Receive this process's reports for a database until `close`."""
        _collectors[self] = url

    def close(self) -> None:
        """Stop receiving reports."""
        _collectors.pop(self, None)

    def log_committed(self, log: str, count: int) -> None:
        """Record that the server has confirmed commit number `count` of a log."""
        self._commits[-1][log] = count

    def object_stored(self, cluster: str, key: str) -> None:
        """Record that the server has confirmed an object of the table store."""
        if cluster == self._cluster:
            self._objects[-1].add(key)

    def object_deleted(self, cluster: str, key: str) -> None:
        """Stop expecting an object."""
        if cluster == self._cluster:
            for keys in self._objects.copy():
                keys.discard(key)

    def beat_advanced(self) -> None:
        """Drop the oldest receipts, because this process has read a new beat."""
        self._commits.append({})
        self._objects.append(set())

    def are_in(self, pool: Pool) -> bool:
        """Whether the database has all these commits. Blocks, and raises `StoreError`."""
        commits: dict[str, int] = {}
        for generation in self._commits.copy():
            commits.update(generation)
        if commits and pool.run(MISSING_COMMITS, names=list(commits), counts=list(commits.values()))[0][0]:
            return False
        keys = set[str]().union(*self._objects.copy())
        return not keys or not pool.run(MISSING_OBJECTS, cluster=self._cluster, keys=sorted(keys))[0][0]


def receipts_for(url: str) -> list[Receipts]:
    """Where to report a commit to this database: one entry for each of its workers in this process."""
    return [receipts for receipts, collected in _collectors.copy().items() if collected == url]
