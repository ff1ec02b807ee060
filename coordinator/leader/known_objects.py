"""Caches objects of a remote store, so that the leader can validate a cut without reading them.

Each report includes the head (metadata object) of its local snapshot, and the previous cut's heads are kept for idle
members. Cached bytes are validated as if they had been read. The store is still read

* for the first snapshot of each session, which proves that the participant writes to the leader's store;
* for a member that leaves, whose snapshot becomes the only copy of its agents;
* once per `SCRUB_NS` for the member table and the snapshots of suspended agents, which no participant checks for
  corruption.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.epochs.digests import digest
from protocol.limits import SCRUB_NS

if TYPE_CHECKING:
    from collections.abc import Mapping

    from coordinator.leader.events import AssemblyRequest, CutAssembled
    from protocol.ids import Instant
    from protocol.members import Member


class KnownObjects:
    """The cache for one term. It stays empty if the store is a folder, where reads are cheap."""

    def __init__(self) -> None:
        self._objects: dict[str, bytes] = {}
        self._sessions: frozenset[int] = frozenset()
        """The sessions of the last valid cut."""
        self._scrub_at = 0

    def cached_objects(self, request: AssemblyRequest, reported: Mapping[str, bytes], now: Instant) -> dict[str, bytes]:
        """The objects that need not be read, by digest. `reported` has those that came in reports, by participant."""
        names = dict(request.snapshots)
        if now >= self._scrub_at:
            self._scrub_at = now + SCRUB_NS
            scrubbed = {names[member.id] for member in request.members}
            self._objects = {name: data for name, data in self._objects.items() if name in scrubbed}
        cached = dict(self._objects)
        for member in request.members:
            if not self._is_trusted(member):
                cached.pop(names[member.id], None)
            elif member.id in reported:
                cached[names[member.id]] = reported[member.id]
        return cached

    def assembled(self, event: CutAssembled) -> None:
        """Replace the cache with the objects of a cut that has been validated."""
        self._objects = dict(event.objects)
        self._sessions = event.sessions

    def stored(self, table: bytes) -> None:
        """This member table is durable."""
        if table and self._sessions:
            self._objects[digest(table)] = table

    def _is_trusted(self, member: Member) -> bool:
        return member.session in self._sessions and not member.leaving
