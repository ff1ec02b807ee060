"""Checks that snapshots are incremental: an epoch's size depends on the changes, not on the state's size (L6).

Each agent is compared with the epoch on which its snapshot builds. The bytes of newly referenced chunks must not exceed
the bytes of chunks no longer referenced, plus the bytes that the agent wrote since, plus overhead.

An agent may thus store more than it changed only by replacing chunks. A keyed field, which is stored as a base plus
overlays of changes, may replace chunks only:

* to merge its overlays once there are `OVERLAYS` of them, keeping the base; or
* to rewrite the base once the changes since the last rewrite amount to half its entries.

Agents count the bytes written and entries touched in their own state. Chunk names and sizes come from the local
snapshots. As an exception, an agent whose pack was corrupted or misread may be rewritten in full.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from protocol.epochs.digests import pack_key
from protocol.epochs.documents import agent_refs
from simulations.oracles.cuts.channel_states import cuts_of
from simulations.oracles.stored.chunks import state_refs
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.epochs.manifest import AgentSnapshot
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster

OVERLAYS: Final = 12
PER_FIELD: Final = 64
PER_CHUNK: Final = 16
"""Bytes of headers."""


Chunks = dict[tuple[str, str], int]
"""(pack, chunk) -> bytes. A chunk that is written a second time counts again."""


class Part(NamedTuple):
    """An agent's part of one epoch."""

    chunks: Chunks
    """Chunks of all fields."""
    entries: Chunks
    """Chunks of the keyed field."""
    written: int
    touched: int
    keys: int
    base: Chunks
    """Chunks of the keyed field when it was last rewritten."""
    packs: frozenset[str]
    """All packs that it needs."""
    base_keys: int = 0
    base_touched: int = 0
    overlays: int = 0


class GrowthLedger:
    """The parts of all agents in all epochs of a run."""

    def __init__(self) -> None:
        self._parts: dict[tuple[int, str, int], Part] = {}
        """(session, agent, epoch) -> part."""

    def check(self, cluster: SimulatedCluster, reader: EpochReader, agent: str) -> None:
        """Check one agent of one manifest.

        Raises:
            Violation: L6.
        """
        epoch = int(reader.manifest.epoch)
        cut = cuts_of(cluster.truth, reader.manifest)[reader.host_of(agent)]
        before = self._parts.get((cut.session, agent, cut.since))
        where = f"epoch {epoch}, {agent}"
        snapshot = reader.agent_snapshot(agent)
        fields = reader.state(agent).fields
        try:
            part, change = check_growth(where, before, snapshot, fields)
        except Violation:
            damaged = cluster.store.spoiled.originals.keys() | cluster.store.spoiled.misread
            if before is None or damaged.isdisjoint(map(pack_key, before.packs)):
                raise
            part, change = check_growth(where, None, snapshot, fields)
        if before is None:
            part = self._continued(agent, part)
        self._parts[cut.session, agent, epoch] = part
        if change:
            cluster.probes.hit(f"state.{change}")

    def _continued(self, agent: str, part: Part) -> Part:
        """Carry the count of changes over a restart, if the keyed field has kept the chunks of an earlier epoch."""
        for (_, name, _), earlier in reversed(self._parts.items()):
            if name == agent and earlier.entries and earlier.entries.keys() <= part.entries.keys():
                return part._replace(
                    base=earlier.base,
                    base_keys=earlier.base_keys,
                    base_touched=earlier.base_touched,
                    overlays=earlier.overlays + 1,
                )
        return part


def check_growth(where: str, before: Part | None, agent: AgentSnapshot, fields: dict[str, Any]) -> tuple[Part, str]:
    """Check one agent against the epoch before.

    Args:
        where: Context for the failure message.
        before: Its part of the epoch on which this one builds; None: there is none.
        agent: Its part of this epoch.
        fields: Its recorded state.

    Returns:
        Its part, for the next comparison; and ``merged``, ``rewritten``, ``extended`` or "".

    Raises:
        Violation: L6.
    """
    chunks = {(ref.pack, ref.digest): ref.bytes for ref in state_refs(agent)}
    entries = {
        (ref.pack, ref.digest): ref.bytes
        for field in agent.fields
        if field.name == "entries"
        for segment in field.segments
        for ref in segment
    }
    part = Part(
        chunks,
        entries,
        int(fields.get("written", 0)),
        int(fields.get("touched", 0)),
        len(fields.get("entries", ())),
        base=entries,
        packs=frozenset(ref.pack for ref in agent_refs(agent)),
        base_keys=len(fields.get("entries", ())),
        base_touched=int(fields.get("touched", 0)),
    )
    if before is None:
        return part, ""
    new = [size for name, size in chunks.items() if name not in before.chunks]
    replaced = sum(size for name, size in before.chunks.items() if name not in chunks)
    written = part.written - before.written
    bound = replaced + written + PER_FIELD * len(agent.fields) + PER_CHUNK * len(new)
    if sum(new) > bound:
        raise Violation(
            "L6",
            f"{where}: {sum(new)} new bytes; {written} were written since the epoch before, and {replaced} replaced",
        )
    kept = part._replace(base=before.base, base_keys=before.base_keys, base_touched=before.base_touched)
    if all(name in entries for name in before.entries):
        grew = len(entries) > len(before.entries)
        return kept._replace(overlays=before.overlays + grew), "extended" if grew else ""
    touched = part.touched - before.base_touched
    may_be_rewritten = 2 * touched >= before.base_keys
    if all(name in entries for name in before.base) and (before.overlays >= OVERLAYS or not may_be_rewritten):
        if before.overlays < OVERLAYS:
            raise Violation("L6", f"{where}: {before.overlays} overlays are merged; expected at least {OVERLAYS}")
        return kept._replace(overlays=1), "merged"
    if not may_be_rewritten:
        raise Violation(
            "L6",
            f"{where}: its {before.base_keys} entries are rewritten, but only {touched} were touched",
        )
    # A rewrite may reproduce all base chunks, because unchanged segments have the same content.
    return part, "rewritten"
