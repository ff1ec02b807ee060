"""Checks which local snapshots a leader reads from a remote store when it validates a cut.

* I12: it reads at least one per session, which proves that they share a store, and always that of a departing member.
* L6: it reads none for an epoch in which nothing changed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.epochs.digests import snapshot_key
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Collection

    from coordinator.leader.events import AssemblyRequest
    from simulations.world.probes import Probes


class HeadsRead:
    """Tracks the snapshots that one coordinator process has read."""

    def __init__(self, probes: Probes) -> None:
        self._probes = probes
        self._sessions: set[int] = set()
        self._last: AssemblyRequest | None = None

    def is_at_rest(self, request: AssemblyRequest, committed: int) -> bool:
        """Whether the preceding epoch was validated here, has committed, and has the same snapshots."""
        last = self._last
        return last is not None and last.epoch == committed == request.epoch - 1 and last.snapshots == request.snapshots

    def passed(self, request: AssemblyRequest, keys: Collection[str], *, at_rest: bool) -> None:
        """Check the store keys that were read to validate a cut. Raises `Violation`."""
        self._last, names = request, dict(request.snapshots)
        for member in request.members:
            where = f"epoch {request.epoch}, the local snapshot of {member.id}"
            if snapshot_key(names[member.id]) in keys:
                self._sessions.add(member.session)
                if at_rest and not member.leaving:
                    raise Violation("L6", f"{where}: it is read again, and nothing has changed")
            elif member.leaving or member.session not in self._sessions:
                raise Violation("I12", f"{where}: it passes, and the leader has not seen it in its own store")
            else:
                self._probes.hit("snapshot.not_read")
