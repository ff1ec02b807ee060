"""Finds corrupt chunks without loading their agents, and an older epoch that is unaffected. All functions block.

A *sleeper* is an agent that was evicted from memory. It is *filed* once its record is in a *sleeper file*, a sorted
file in the store.
"""

from __future__ import annotations

from bisect import bisect_left
from functools import partial
from itertools import chain, zip_longest
from typing import TYPE_CHECKING, Final, NamedTuple

from protocol.epochs import layers
from protocol.epochs.digests import EPOCHS_PREFIX, epoch_of_key, pack_key
from protocol.epochs.documents import agent_refs
from protocol.epochs.packs import PACK_BYTES_MAX, ChunkReader, is_pack, remember_index
from protocol.epochs.stored import StoredEpoch, read_objects, read_outline
from protocol.errors import ObjectCorrupt, ObjectMissing
from protocol.limits import SLEEPERS_FALLBACK_NS_MAX
from protocol.ports import ObjectStore, distant, map_parallel
from protocol.shards import Shards

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    from protocol.epochs.manifest import AgentSnapshot, Manifest
    from protocol.offline.reader import EpochReader
    from protocol.restore.ancestry import Ancestry

_PACKS_MIN: Final = 4
"""Minimum number of packs checked, however slow the store is."""
_PACKS_AT_ONCE: Final = 8
"""Packs checked in parallel. Each is held in memory."""


class Damage(NamedTuple):
    """The damage found in an epoch's stored data."""

    agents: dict[str, str]
    """Agent -> a pack in which a chunk of it cannot be read."""
    unread: int = 0
    """Number of packs left unchecked when time ran out."""

    def __str__(self) -> str:
        agent = min(self.agents)
        more = f" and {len(self.agents) - 1} more agents" * (len(self.agents) > 1)
        return f"the state of {agent}{more} is damaged or missing in {pack_key(self.agents[agent])}"

    def error(self, older: int) -> ObjectCorrupt:
        """Return the error that rejects the epoch. `older` is the newest epoch without the damage, or 0."""
        agent = min(self.agents)
        advice = f"epoch {older} is the newest without it; " if older else ""
        key = pack_key(self.agents[agent])
        error = ObjectCorrupt("get", key, f"damaged or missing; {advice}it has state of {agent}")
        error.fallback_epoch = older
        return error


def find_damage(
    store: ObjectStore,
    agents: Collection[AgentSnapshot],
    snapshots: Iterable[str],
    has_time: Callable[[], bool],
    *,
    filed: Iterable[AgentSnapshot] = (),
    filed_packs: Iterable[str] = (),
) -> Damage:
    """Check the agents' packs against their digests, starting with the newest packs of these local snapshots.

    `filed` are the agents in sleeper files, and `filed_packs` their packs. They are decoded only if a pack is corrupt.
    """
    unread = dict.fromkeys(chain((ref.pack for agent in agents for ref in agent_refs(agent)), filed_packs))
    count = len(unread)
    suspects = set[str]()
    newest = chain.from_iterable(
        zip_longest(*(_packs_in(store, snapshot) for snapshot in snapshots if count > _PACKS_MIN))
    )
    group: list[str] = []
    for pack in chain(newest, list(unread)):
        if pack in unread:
            del unread[pack]
            group.append(pack)
        if unread and distant(store) and len(group) < _PACKS_AT_ONCE:
            continue
        whole = map_parallel(store, partial(_is_intact, store), group)
        suspects.update(name for name, is_whole in zip(group, whole, strict=True) if not is_whole)
        group.clear()
        if not unread or (count - len(unread) >= _PACKS_MIN and not has_time()):
            break
    return Damage(_affected_agents(store, chain(agents, filed), suspects) if suspects else {}, len(unread))


def epoch_without(store: ObjectStore, damage: Damage, epoch: int | None, ancestry: Ancestry | None = None) -> int:
    """Return the newest recent epoch before `epoch` (None: the latest) without the corrupt packs, or 0.

    Without `ancestry` only epochs of the same incarnation count.
    """
    recent: list[Manifest] = []
    for number in sorted(filter(None, map(epoch_of_key, store.list(EPOCHS_PREFIX))), reverse=True):
        if epoch is not None and number > epoch:
            continue
        try:
            candidate = read_outline(store, number)
        except ObjectCorrupt, ObjectMissing:
            continue
        newest = recent[0] if recent else candidate
        if newest.started_at - candidate.started_at > SLEEPERS_FALLBACK_NS_MAX:
            break
        if candidate.incarnation == newest.incarnation or (
            ancestry and not ancestry.undone(candidate.incarnation, number - 1)
        ):
            recent.append(candidate)
    packs = set(damage.agents.values())

    def is_free(outline: Manifest) -> bool:
        try:
            return packs.isdisjoint(StoredEpoch(store, outline).manifest.packs)
        except ObjectCorrupt, ObjectMissing:
            return False

    # Every epoch since the one that wrote a pack references it, so binary search applies.
    index = bisect_left(recent, x=True, lo=1, key=is_free)
    return recent[index].epoch if index < len(recent) else 0


def check_epoch(store: ObjectStore, reader: EpochReader, has_time: Callable[[], bool]) -> Damage:
    """Check all agents of an epoch. Returns the damage that a restore would tolerate.

    Raises:
        ObjectCorrupt: A restore would fail.
    """
    members = reader.manifest.members
    agents = [agent for member in members for agent in reader.snapshot(member.participant).agents]
    named = [member.snapshot for member in members]
    damage = find_damage(
        store, agents, named, has_time, filed=reader.unread_records(), filed_packs=reader.unread_packs()
    )
    if damage.agents:
        shards = Shards.union(member.shards for member in members if member.shards)
        older = epoch_without(store, damage, reader.manifest.epoch)
        if older or any(
            agent.id in damage.agents
            for agent in agents
            if agent.id not in shards or (agent.mailbox_count and not agent.waits)
        ):
            raise damage.error(older)
    return damage


def _packs_in(store: ObjectStore, snapshot: str) -> Iterator[str]:
    for layer in read_objects(store, snapshot):
        if layer.data.startswith(layers.MAGIC):
            yield from layers.packs_in(layer.data, layer.key)


def _is_intact(store: ObjectStore, pack: str) -> bool:
    try:
        data = store.get(pack_key(pack), size_max=2 * PACK_BYTES_MAX)
    except ObjectCorrupt, ObjectMissing:
        return False
    if intact := is_pack(data, pack):
        remember_index(store, pack, data)
    return intact


def _affected_agents(store: ObjectStore, agents: Iterable[AgentSnapshot], suspects: set[str]) -> dict[str, str]:
    """Map each affected agent to a corrupt pack. Corruption in unreferenced chunks is ignored."""
    reader = ChunkReader(store)
    affected = {}
    lost = set()
    for pack in sorted(suspects):
        try:
            reader.pack(pack)
        except ObjectCorrupt, ObjectMissing:
            lost.add(pack)
    for agent in agents:
        for ref in agent_refs(agent):
            try:
                if ref.pack in lost:
                    affected[agent.id] = ref.pack
                elif ref.pack in suspects:
                    reader.read(ref)
            except ObjectCorrupt, ObjectMissing:
                affected[agent.id] = ref.pack
    return affected
