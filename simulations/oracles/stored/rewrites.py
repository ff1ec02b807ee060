"""Checks which objects an epoch refers to: no older one after a full epoch, and no new one for unchanged state.

`simulations.oracles.stored.collection` checks in the same runs that no kept epoch refers to a deleted object.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.ledger.records import FULL_PREFIX
from protocol.epochs.walk import walk_epoch
from protocol.offline.reader import EpochReader
from simulations.oracles.stored.chunks import state_refs
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.epochs.manifest import ChunkRef
    from simulations.cluster.cluster import SimulatedCluster


class RewriteOracle:
    """Remembers the objects of all epochs of a run."""

    def __init__(self) -> None:
        self._named: dict[int, set[str]] = {}
        self._replaced: dict[int, set[str]] = {}
        """Incarnation -> the objects that its last full epoch has left behind."""
        self._sessions: set[int] = set()
        """The members of that epoch."""
        self.newest_full = 0

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        """Check a new manifest. Raises `Violation`."""
        manifest = reader.manifest
        references = list(walk_epoch(cluster.store.as_written, manifest.epoch))
        named = self._named[manifest.epoch] = {reference.key for reference in references}
        if manifest.policy.startswith(FULL_PREFIX):
            older = set().union(*(keys for epoch, keys in self._named.items() if epoch < manifest.epoch))
            running = {"", *(member.participant for member in manifest.members)}
            own = {reference.key for reference in references if reference.participant in running}
            if reused := own & older:
                raise Violation("I98", f"the full epoch {manifest.epoch} refers to the older {min(reused)}")
            self._replaced = {manifest.incarnation: older - named}
            self._sessions = {member.session for member in manifest.members}
            self.newest_full = manifest.epoch
        if {member.session for member in manifest.members} != self._sessions:
            self._replaced = {}  # a process that crashed before it learned of the commit continues from an older epoch
        if returned := named & self._replaced.get(manifest.incarnation, set()):
            raise Violation(
                "I98", f"epoch {manifest.epoch} refers to {min(returned)}, which epoch {self.newest_full} has replaced"
            )


def newest_chunks(cluster: SimulatedCluster) -> dict[str, set[ChunkRef]]:
    """Return the chunks of each agent's fields in the newest committed epoch."""
    reader = EpochReader.open(cluster.store.as_written, cluster.oracles.history.committed)
    return {agent: set(state_refs(reader.agent_snapshot(agent))) for agent in reader.agents()}
