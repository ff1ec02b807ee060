"""What a leader knows of the objects in a distant store, so that it need not read them to check a cut.

A report brings the object with the head of its local snapshot, and the leader keeps those of the last cut for the idle members. It
checks these bytes as if it had read them. The store is still read

* for the first snapshot of each session, which shows that the participant writes to the leader's store;
* for a member that leaves, whose snapshot becomes the only copy of its agents;
* once in `SCRUB_NS` for the member table and the snapshots of suspended agents, which no participant scrubs.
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
    """Those of one leadership. It knows none where the store is a folder, since reading that costs next to nothing."""

    def __init__(self) -> None:
        self._objects: dict[str, bytes] = {}
        self._sessions: frozenset[int] = frozenset()
        """Those of the last cut that passed the check."""
        self._scrub_at = 0

    def at_hand(self, request: AssemblyRequest, reported: Mapping[str, bytes], now: Instant) -> dict[str, bytes]:
        """The objects that need not be read, by digest. `reported` has those that came in reports, by participant."""
        names = dict(request.snapshots)
        if now >= self._scrub_at:
            self._scrub_at = now + SCRUB_NS
            scrubbed = {names[member.id] for member in request.members}
            self._objects = {name: data for name, data in self._objects.items() if name in scrubbed}
        found = dict(self._objects)
        for member in request.members:
            if not self._is_believed(member):
                found.pop(names[member.id], None)
            elif member.id in reported:
                found[names[member.id]] = reported[member.id]
        return found

    def assembled(self, event: CutAssembled) -> None:
        """A cut has passed the check. Objects that it does not name are forgotten."""
        self._objects, self._sessions = dict(event.objects), event.sessions

    def stored(self, table: bytes) -> None:
        """This member table is durable."""
        if table and self._sessions:
            self._objects[digest(table)] = table

    def _is_believed(self, member: Member) -> bool:
        return member.session in self._sessions and not member.leaving
