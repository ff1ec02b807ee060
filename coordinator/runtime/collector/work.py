"""Mark-and-sweep garbage collection of the object store.

Each job is a generator that blocks on the store and yields between requests, so that it can be abandoned.

A pack is an object that holds many chunks of state. One that is mostly garbage is rewritten under the same key, because
signed manifests refer to it. Each chunk is still verified by its own digest, and a reader with the old index reopens
the pack. A sleeper file lists the chunks of agents that are not in memory.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol, assert_never, cast

from msgspec.structs import replace

from coordinator.leader.collector_jobs import Delete, Done, Failed, Garbage, Listed, ListStore, Mark, Repack
from coordinator.retention import possibly_retained, wanted
from coordinator.runtime.collector.erasures import due_reminders
from protocol.epochs.digests import (
    DIGEST_PREFIX,
    EPOCHS_PREFIX,
    FENCES_PREFIX,
    HISTORY_PREFIX,
    PACKS_PREFIX,
    SNAPSHOTS_PREFIX,
    digest,
    epoch_of_key,
    manifest_key,
    pack_key,
    snapshot_key,
)
from protocol.epochs.documents import agent_refs
from protocol.epochs.layers import decode_record
from protocol.epochs.outlines import member_table
from protocol.epochs.packs import ChunkReader, PackReader, repack, repacked_size
from protocol.epochs.sleeper_files import stored_view
from protocol.epochs.stored import read_outline
from protocol.epochs.tombstones import TOMBSTONE_BYTES_MAX, TOMBSTONES_KEPT, decode_tombstone
from protocol.epochs.walk import Seen, walk_epoch, walk_snapshot
from protocol.errors import ObjectCorrupt, ObjectMissing, SnapshotError, UnsupportedVersion
from protocol.history.compaction import CompactionJob, compact
from protocol.limits import KIB, MIB, PACK_OBJECT_BYTES_MAX, REPACK_BYTES_MIN, ROLLBACKS_REMEMBERED_MAX
from protocol.offline.erased_agents import REMINDER_KEY, REMINDERS_PREFIX
from protocol.offline.open_work import read_open_work
from protocol.storage.listing import list_sizes
from protocol.storage.probe import PROBES_PREFIX
from protocol.system.failpoints import fp_store

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable, Iterator, KeysView

    from coordinator.leader.collector_jobs import Job, Outcome
    from protocol.epochs.manifest import ChunkRef, SleeperFileRef
    from protocol.epochs.packs import PackEntry
    from protocol.epochs.walk import ObjectRef
    from protocol.ports import ObjectStore

_PREFIXES: Final = (EPOCHS_PREFIX, SNAPSHOTS_PREFIX, PACKS_PREFIX, FENCES_PREFIX, PROBES_PREFIX, REMINDERS_PREFIX)
_OURS: Final = re.compile(
    r"(epochs|fences)/\d{20}\.json|(snapshots|packs/[0-9a-f]{2})/[0-9a-f]{64}|probes/(.+-)?[0-9a-f]{8,}"
)
"""Keys that Cleancut creates. Other files in the store are left alone."""
_TEMPORARY: Final = "/.tmp-"
_NAMED_MAX: Final = 20
_LISTED_AT_ONCE: Final = 16
_MARKED_AT_ONCE: Final = 256
_CACHED_BYTES_MAX: Final = 64 * MIB
_DIGEST_BYTES: Final = 32


class _HasLeftovers(Protocol):
    def delete_leftover(self, path: str) -> None: ...


class StoreWork:
    """Runs collector jobs against one store."""

    def __init__(self, store: ObjectStore, *, repack_bytes_min: int = REPACK_BYTES_MIN) -> None:
        self._store = store
        self._repack_bytes_min = repack_bytes_min
        self._dense: dict[str, tuple[int, int]] = {}
        """Pack -> its live chunks and `_Marks.filed` when it was last found not worth repacking.

        This saves reading its index again.
        """

    def steps(self, job: Job) -> Generator[None, None, Outcome]:
        """Run a job, yielding between store requests."""
        try:
            match job:
                case ListStore():
                    return (yield from self._list())
                case Mark():
                    return (yield from self._mark(job))
                case Delete():
                    yield from self._delete(job)
                case Repack():
                    yield from self._repack(job)
                case CompactionJob():
                    yield from compact(self._store, list_sizes, job, read_open_work)
                case _:
                    assert_never(job)
        except SnapshotError as error:
            return Failed(str(error))
        return Done()

    def _list(self) -> Generator[None, None, Listed]:
        sizes: dict[str, int] = {}
        for prefix in _PREFIXES:
            for number, (key, size) in enumerate(list_sizes(self._store, prefix)):
                if _OURS.fullmatch(key) or REMINDER_KEY.fullmatch(key):
                    sizes[key] = size
                if number % _LISTED_AT_ONCE == 0:
                    yield
        leftovers: Iterable[tuple[str, int]] = getattr(self._store, "leftovers", tuple)()
        sizes.update((path, size) for path, size in leftovers if path.startswith((*_PREFIXES, HISTORY_PREFIX)))
        return Listed(sizes)

    # --- marking ------------------------------------------------------------------------------------------------------

    def _mark(self, job: Mark) -> Generator[None, None, Garbage | Failed]:
        stored: set[int] = set(filter(None, map(epoch_of_key, job.listed)))
        if max(stored, default=0) > job.through:
            return Failed(
                f"the store holds epoch {max(stored)}, and the coordinators know none after "
                f"{job.through}. If they have "
                "lost their data, stop them and run `cleancut recover`"
            )
        can_repack = getattr(self._store, "atomic_replace", True)
        if job.thorough and not can_repack:
            return Failed(f"{self._store.url} cannot replace an object in one step, so no pack is repacked there")
        reminders = due_reminders(job.listed, job.kept) if can_repack else ()
        if reminders:
            job = replace(job, thorough=True)
        marks = _Marks(self._store, exact=job.thorough)
        marks.keys.update(filter(REMINDER_KEY.fullmatch, job.listed))
        damaged: dict[int, SnapshotError] = {}
        for epoch, manifest in job.kept.items():
            try:
                yield from marks.add(walk_epoch(marks.store, epoch, expected=manifest, seen=marks.seen))
                marks.add_table(epoch)
            except (ObjectMissing, ObjectCorrupt) as error:
                damaged[epoch] = error
        unknown = stored - job.kept.keys() - job.retired
        skipped = {epoch for first, last in job.skipped for epoch in unknown if first <= epoch <= last}
        damaged |= yield from self._mark_forgotten(job, sorted(unknown - skipped), marks)
        if damaged:
            return _refusal(damaged)
        for snapshot in job.snapshots:
            yield from marks.add(walk_snapshot(marks.store, snapshot, seen=marks.seen))
        # This ledger has not committed these epochs. A manifest is either sealed or another ledger's, so keep it.
        for epoch in sorted((job.uncommitted & stored) | skipped):
            marks.keys.add(manifest_key(epoch))
            with suppress(ObjectMissing, ObjectCorrupt, UnsupportedVersion):  # a tombstone names nothing
                yield from marks.add(walk_epoch(marks.store, epoch, seen=marks.seen))
        fences = sorted(key for key in job.listed if key.startswith(FENCES_PREFIX) and _TEMPORARY not in key)
        marks.keys.update(fences[-ROLLBACKS_REMEMBERED_MAX:])
        if job.unfinished:
            marks.keys.update(key for key in job.listed if key.startswith(SNAPSHOTS_PREFIX))
        repacks = yield from self._mostly_dead(job, marks)
        unmarked = {key: size for key, size in sorted(job.listed.items()) if key not in marks.keys}
        return Garbage(unmarked, repacks, reminders)

    def _mark_forgotten(
        self, job: Mark, epochs: list[int], marks: _Marks
    ) -> Generator[None, None, dict[int, SnapshotError]]:
        """Apply retention to epochs that the ledger no longer lists. Returns those that are retained but damaged."""
        tombstones: list[str] = []
        unreadable: dict[int, SnapshotError] = {}
        started_at: dict[int, int] = {}
        for epoch in epochs:
            key = manifest_key(epoch)
            yield
            try:
                small = job.listed[key] <= TOMBSTONE_BYTES_MAX
                if small and decode_tombstone(self._store.get(key, size_max=TOMBSTONE_BYTES_MAX)):
                    tombstones.append(key)
                else:
                    started_at[epoch] = read_outline(self._store, epoch).started_at
            except ObjectMissing:
                continue  # the listing is older than a delete
            except ObjectCorrupt as error:
                unreadable[epoch] = error
        marks.keys.update(tombstones[-TOMBSTONES_KEPT:])
        times = {**job.started_at, **started_at}
        damaged = {epoch: unreadable[epoch] for epoch in possibly_retained(job.rules, times, unreadable)}
        for epoch in sorted(wanted(job.rules, times) & started_at.keys()):
            try:
                yield from marks.add(walk_epoch(marks.store, epoch, seen=marks.seen))
            except (ObjectMissing, ObjectCorrupt) as error:
                damaged[epoch] = error
        return {epoch: error for epoch, error in damaged.items() if epoch not in job.uncommitted}

    def _mostly_dead(self, job: Mark, marks: _Marks) -> Generator[None, None, tuple[Repack, ...]]:
        if not getattr(self._store, "atomic_replace", True):
            return ()
        repacks = []
        dense = {}
        sparse = {}
        for pack, marked in marks.chunks.items():
            size = job.listed.get(pack_key(pack), -1)
            if size < (0 if job.thorough else self._repack_bytes_min):
                continue
            live = marked.raw()
            use = len(live), marks.filed[pack]
            if job.thorough or self._dense.get(pack) != use:
                yield
                try:
                    reader = PackReader.open(self._store, pack)
                    if pack not in marks.filed:
                        if repacking := _repacking(job, pack, reader.entries, marked.names()):
                            repacks.append(repacking)
                            continue
                    elif _may_be_sparse(reader, live, marks.filed[pack]):
                        sparse[pack] = use
                        continue
                except ObjectMissing, ObjectCorrupt:
                    continue  # it stays as it is, for `store check` to name
            dense[pack] = use
        yield from marks.add_filed(sparse.keys())
        for pack, use in sparse.items():
            yield
            if repacking := _repacking(
                job, pack, PackReader.open(self._store, pack).entries, marks.chunks[pack].names()
            ):
                repacks.append(repacking)
            else:
                dense[pack] = use
        self._dense = dense
        return tuple(repacks)

    # --- changing -----------------------------------------------------------------------------------------------------

    def _delete(self, job: Delete) -> Iterator[None]:
        for key in job.keys:
            fp_store("collector.before_delete", key)
            if _TEMPORARY in key:
                cast("_HasLeftovers", self._store).delete_leftover(key)
            else:
                self._store.delete(key)
            yield

    def _repack(self, job: Repack) -> Iterator[None]:
        key = pack_key(job.pack)
        data = repack(self._store.get(key, size_max=PACK_OBJECT_BYTES_MAX), job.pack, job.live)
        yield
        fp_store("collector.before_repack", key)
        self._store.replace(key, data)


def _may_be_sparse(reader: PackReader, live: set[bytes], filed_bytes: int) -> bool:
    """Whether less than half of a pack with sleeping agents is in use. This decodes no entry."""
    return 2 * (filed_bytes + reader.index.bytes_of(live)) < reader.index.total_bytes()


def _repacking(job: Mark, pack: str, entries: tuple[PackEntry, ...], live: set[str]) -> Repack | None:
    size = job.listed[pack_key(pack)]
    after = repacked_size(entry for entry in entries if entry.digest in live)
    worth = 2 * after < size or (job.thorough and len(live) < len(entries))
    return Repack(pack, frozenset(live), size - after) if worth else None


def _refusal(damaged: dict[int, SnapshotError]) -> Failed:
    """One object may damage many epochs, and they can only be given up together."""
    first, *others = epochs = sorted(damaged)
    more = f" So are {len(others)} more." if others else ""
    options = " ".join(f"--give-up {epoch}" for epoch in epochs[:_NAMED_MAX]) + " ..." * (len(epochs) > _NAMED_MAX)
    return Failed(
        f"epoch {first} is kept and damaged, so its objects cannot be determined: {damaged[first]}.{more} "
        "Restore the objects that "
        f"`cleancut store check` lists, or abandon the damaged epochs: `cleancut store gc {options}`",
        tuple(epochs),
    )


class _CachedReads:
    """A read cache: neighbouring epochs share most layers of their local snapshots."""

    def __init__(self, store: ObjectStore) -> None:
        self._store = store
        self._objects: dict[str, bytes] = {}
        self._bytes = 0

    def __getattr__(self, name: str) -> object:
        return getattr(self._store, name)

    def get(self, key: str, *, size_max: int) -> bytes:
        if key not in self._objects:
            if self._bytes > _CACHED_BYTES_MAX:
                self._objects = {}
                self._bytes = 0
            self._objects[key] = self._store.get(key, size_max=size_max)
            self._bytes += len(self._objects[key])
        return self._objects[key]


class _Digests:
    """The marked chunks of one pack, as raw digests in a row.

    The retained epochs may name millions of chunks. Sets of strings would take six times the memory, and Python's
    garbage collector would visit each string.
    """

    __slots__ = ("_compacted_bytes", "_row")

    def __init__(self) -> None:
        self._row = bytearray()
        self._compacted_bytes = 0

    def add(self, name: str) -> None:
        self._row += bytes.fromhex(name[len(DIGEST_PREFIX) :])
        # An unchanged chunk is marked again for each epoch in which its agent has changed.
        if len(self._row) > 2 * self._compacted_bytes + KIB:
            self._row = bytearray().join(self.raw())
            self._compacted_bytes = len(self._row)

    def raw(self) -> set[bytes]:
        row = bytes(self._row)
        return {row[start : start + _DIGEST_BYTES] for start in range(0, len(row), _DIGEST_BYTES)}

    def names(self) -> set[str]:
        return {DIGEST_PREFIX + raw.hex() for raw in self.raw()}


class _Marks:
    """The objects and chunks that are reachable from retained epochs.

    Unless `exact` is set, the records in sleeper files are not read, and every pack that such a file lists is kept.
    """

    def __init__(self, store: ObjectStore, *, exact: bool) -> None:
        self._uncached = store
        self.store = cast("ObjectStore", _CachedReads(store))
        self.keys: set[str] = set()
        self.chunks: defaultdict[str, _Digests] = defaultdict(_Digests)
        """By pack. For a pack in `filed` they are complete only after `add_filed`."""
        self.filed: Counter[str] = Counter()
        """Pack -> the bytes of it that sleeper files name, some of them more than once."""
        self._files: dict[tuple[ChunkRef, ...], SleeperFileRef] = {}
        self.seen = Seen(None if exact else self._add_file)

    def _add_file(self, ref: SleeperFileRef) -> None:
        if ref.chunks not in self._files:
            for pack, size in stored_view(ChunkReader(self._uncached), ref).file.packs().items():
                self.keys.add(pack_key(pack))
                self.chunks.setdefault(pack, _Digests())
                self.filed[pack] += size
            self._files[ref.chunks] = ref

    def add_filed(self, packs: KeysView[str]) -> Iterator[None]:
        """Mark every chunk of these packs that a sleeper file refers to, even from a superseded record."""
        if not packs:
            return
        for ref in self._files.values():
            file = stored_view(ChunkReader(self._uncached), ref).file
            if packs.isdisjoint(file.packs()):
                continue
            for page in range(len(file.firsts)):
                yield
                for agent, record in file.records(page).items():
                    for chunk in agent_refs(decode_record(agent, record, file.name)):
                        if chunk.pack in packs:
                            self.chunks[chunk.pack].add(chunk.digest)

    def add_table(self, epoch: int) -> None:
        """Mark the member table even if the manifest inlines it, since a later idle epoch may refer to it."""
        outline = read_outline(self.store, epoch)
        if outline.parts and (table := member_table(outline.members)):
            self.keys.add(snapshot_key(digest(table)))

    def add(self, walk: Iterable[ObjectRef]) -> Iterator[None]:
        for number, named in enumerate(walk, 1):
            is_new = named.key not in self.keys
            self.keys.add(named.key)
            if named.chunk is not None:
                self.chunks[named.chunk.pack].add(named.chunk.digest)
            if (is_new and named.chunk is None) or number % _MARKED_AT_ONCE == 0:
                yield
