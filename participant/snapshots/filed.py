"""An on-disk index of sleeping agents (agents whose state is only in the store), organized like an LSM tree.

Their snapshot records are *filed* in immutable sleeper files (`protocol.epochs.sleeper_files`). A `View` restricts a
file to the shards hosted here. Each file has a local copy, so the participant can tell whether a message wakes an agent
or creates one, even while the store is unavailable.

Rules:
    * Only records of committed epochs are filed. Writing or merging files therefore changes no agent, and a cut can
      use the files as they are.
    * An agent that wakes or is deleted is *superseded*. Its old record stays in the file, so each epoch must shadow
      it with a newer record or a tombstone, until that is filed in turn.
    * A *purge* merges all files to erase the names of deleted and moved agents from the store.
    * A full epoch replaces all files of its cut with one (`participant.snapshots.full`). Until it ends, no file is
      written or merged, since that one would keep the old references.
"""

from __future__ import annotations

from itertools import accumulate, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple, cast

import msgspec
from msgspec.structs import replace

from participant.effects.coverage import MANY
from participant.snapshots.agents import state_bytes_of
from participant.snapshots.file_writer import Growth, LocalFile, copy_file, grow, kind_and_shard, write_file
from participant.snapshots.packing import Chunk, ChunkWriter, run_to_completion
from participant.snapshots.sleepers import bounded_ledgers
from participant.snapshots.table import GONE, PURGED_PER_EPOCH, Record
from protocol.epochs.manifest import AgentSnapshot, ChunkRef, FiledSleepers, SleeperFileRef
from protocol.epochs.sleeper_files import NEVER, FiledAgent, SleeperFile, View, entries, find, is_tombstone, tombstone
from protocol.limits import LEDGERS_CARRIED_MAX, SLEEPER_FILES_MAX
from protocol.ports import ObjectStore, map_parallel
from protocol.shards import NO_SHARDS, Shards

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Generator, Iterable, Iterator, Sequence

    from participant.snapshots.scratch import NewScratch

MERGED_AT: Final = 4
"""A file is merged with all newer ones when their combined size is this multiple of its own."""
_CHUNK_PIECES: Final = 4
"""Larger chunks keep the list of a large file short."""


class FrozenFiles(NamedTuple):
    """The files at a cut."""

    views: tuple[View, ...] = ()
    chunks: tuple[tuple[ChunkRef, ...], ...] = ()
    """The stored chunks of each view's file."""
    state_bytes: int = 0
    purge_at: int = 0

    def store(self, writer: ChunkWriter, damaged: Container[str]) -> Generator[None, None, FrozenFiles]:
        """Write files that have no intact stored copy, and return all with their chunks. Yields after each step."""
        stored = list(self.chunks)
        size = _CHUNK_PIECES * writer.limits.piece_bytes
        for number, (view, refs) in enumerate(zip(self.views, self.chunks, strict=True)):
            if refs and not any(ref.pack in damaged for ref in refs):
                continue
            # Use separate packs, so that a corrupt pack of agent state does not also destroy the index.
            writer.finish_pack()
            writer.reuse(ref for ref in refs if ref.pack not in damaged)
            chunks: list[Chunk] = []
            for start in range(0, view.file.size, size):
                chunks.append(writer.put(view.file.read(start, start + size), {}, compress=False))
                yield
            writer.finish_pack()
            stored[number] = tuple(chunk.ref() for chunk in chunks)
        return self._replace(chunks=tuple(stored))

    def packs(self) -> set[str]:
        """Return the packs that hold the files."""
        return {ref.pack for refs in self.chunks for ref in refs}

    def named(self) -> FiledSleepers | None:
        """Return the references for `LocalSnapshot.sleepers`. Call this on the result of `store`."""
        files = tuple(replace(view.ref, chunks=refs) for view, refs in zip(self.views, self.chunks, strict=True))
        return FiledSleepers(files=files, purge_at=self.purge_at) if files else None

    def record(self) -> Record:
        """Encode the file references as a table record."""
        timed = any(local(view).timed for view in self.views)
        return Record(msgspec.msgpack.encode(self.named()), self.state_bytes, timed) if self.views else GONE

    def committed(self) -> None:
        """Allow later cuts to reuse these chunks."""
        for view, refs in zip(self.views, self.chunks, strict=True):
            local(view).chunks = refs


class Copying(NamedTuple):
    """The index at the cut of a full epoch that is still open."""

    files: frozenset[SleeperFile]
    superseded: frozenset[str]
    gone: Shards = NO_SHARDS
    """Shards that have moved to another host since."""


class SleeperIndex:
    """The sleeper files of one participant. A *live* agent is in a local shard, and not superseded or deleted."""

    def __init__(self) -> None:
        self.views: tuple[View, ...] = ()
        """The oldest first."""
        self.superseded: dict[str, tuple[int, int]] = {}
        """Agent -> bytes of state, and open questions, in its old record."""
        self.questions = 0
        """Number of open questions of live agents."""
        self.purge_at = 0
        """The epoch at which the next purge is due, or 0."""
        self.needs_purge = False
        """Whether the files name deleted or moved agents that no scheduled purge is sure to cover."""
        self.tombstones = 0
        """Upper bound on the number of superseded agents that were deleted."""
        self.merging: set[SleeperFile] = set()
        self.copying: Copying | None = None
        self._records = self._agents = self._state_bytes = 0
        """Records in all files, live agents, and the state size of live agents."""

    @classmethod
    def copy_of(
        cls,
        stored: FiledSleepers,
        shards: Shards,
        store: ObjectStore,
        new_scratch: NewScratch,
    ) -> SleeperIndex:
        """Copy the stored files that cover these shards to local disk. Blocks, and may raise `StoreError`."""
        filed = cls()
        refs = [replace(ref, shards=own) for ref in stored.files if (own := ref.shards & shards)]
        files = map_parallel(store, lambda ref: copy_file(store, ref, new_scratch), refs)
        filed.purge_at = stored.purge_at
        filed._set(View(file, replace(ref, chunks=())) for file, ref in zip(files, refs, strict=True))
        return filed

    def __len__(self) -> int:
        return self._agents

    def __contains__(self, agent: str) -> bool:
        return self._find(agent) is not None

    def get(self, agent: str) -> AgentSnapshot | None:
        """Return a live agent's record, or None."""
        entry = self._find(agent)
        return None if entry is None else entry.record()

    def take(self, agent: str) -> AgentSnapshot | None:
        """Remove a live agent from the index and return its record, or None."""
        record = self.get(agent)
        if record is not None:
            self.superseded[agent] = state_bytes_of(record), record.questions_count
            self.questions -= record.questions_count
            self._agents -= 1
            self._state_bytes -= self.superseded[agent][0]
        return record

    def hide(self, agent: str) -> bool:
        """Delete an agent. Return whether it needs a tombstone."""
        self.take(agent)
        if agent in self.superseded:
            self.tombstones += 1
            self.needs_purge = True
        return agent in self.superseded

    def after(self, start: str) -> Iterator[str]:
        """Yield the ids of live agents after `start`, in order."""
        # `due is False` marks a tombstone.
        candidates = entries(self.views, after=start, records=False)
        return (entry.agent for entry in candidates if entry.due is not False and entry.agent not in self.superseded)

    def records(self) -> Iterator[AgentSnapshot]:
        """All records, in order."""
        candidates = entries(self.views)
        return (entry.record() for entry in candidates if entry.due is not False and entry.agent not in self.superseded)

    def records_in(self, view: View) -> Iterator[AgentSnapshot | None]:
        """Yield the current record for each entry of a file, or None if it is not live. Tolerates concurrent merges."""
        for entry in entries((view,)):
            current = self._find(entry.agent)
            yield None if current is None else (entry if current.view.file is view.file else current).record()

    def samples(self) -> Iterator[AgentSnapshot]:
        return filter(None, (self.get(agent) for view in self.views for agent in view.file.summary().samples))

    def packs(self) -> Iterator[str]:
        """The packs that the records may name, the newest first."""
        return (pack for view in reversed(self.views) for pack in view.file.packs())

    def freeze(self) -> FrozenFiles:
        """Capture the current set of files for a cut."""
        chunks = tuple(local(view).chunks for view in self.views)
        return FrozenFiles(self.views, chunks, self._state_bytes, self.purge_at)

    def begin_copy(self) -> Copying:
        """Note the cut of a full epoch. If that does not commit, reset `copying`."""
        self.copying = Copying(frozenset(view.file for view in self.views), frozenset(self.superseded))
        return self.copying

    def finish_copy(self, copies: Iterable[View]) -> None:
        """Replace the files of a full epoch's cut with those that it has committed."""
        assert self.copying is not None, "`begin_copy` comes first"
        files, left_out, gone = self.copying
        self.copying = None
        self.superseded = {agent: sizes for agent, sizes in self.superseded.items() if agent not in left_out}
        copied = [View(file, replace(ref, shards=ref.shards - gone)) for file, ref in copies]
        self._set([*copied, *(view for view in self.views if view.file not in files)])

    def _find(self, agent: str) -> FiledAgent | None:
        return None if agent in self.superseded else find(self.views, agent)

    def _set(self, views: Iterable[View]) -> None:
        kept = []
        self._records = 0
        self._agents, self._state_bytes = -len(self.superseded), -sum(size for size, _ in self.superseded.values())
        self.questions = -sum(questions for _, questions in self.superseded.values())
        for view in views:
            own, records = view_counts(view)
            self.needs_purge |= sum(counts[0] for counts in own.values()) < records
            if any(counts[0] for counts in own.values()):
                kept.append(view)
                self._records += records
                for _, agents, state_bytes, questions in own.values():
                    self._agents += agents
                    self._state_bytes += state_bytes
                    self.questions += questions
        self.views = tuple(kept)
        if not kept:
            self.purge_at = 0
            self.needs_purge = False

    # --- restores and moves -------------------------------------------------------------------------------------------

    def restored(self, shift: int, covers: Callable[[str], bool]) -> None:
        """Shift timers into this driver's time, and drop references to effect ledgers that this host `covers`."""
        views = []
        for file, ref in self.views:
            known = {*ref.known, *filter(covers, file.summary().ledgers)}
            ledgers = {name: shards for name, shards in ref.ledgers.items() if not covers(name)}
            later = ref.shift + shift if cast("LocalFile", file).timed else 0
            views.append(View(file, replace(ref, shift=later, known=tuple(sorted(known)), ledgers=ledgers)))
        self.views = tuple(views)

    def add_ledger(self, name: str, shards: Shards) -> None:
        """Record that this effect ledger may hold steps of any agent in these shards."""
        views = []
        for file, ref in self.views:
            ledgers = dict(ref.ledgers)
            if affected := ref.shards & shards:
                ledgers[name] = affected | ledgers.get(name, affected)
            if len(ledgers) > LEDGERS_CARRIED_MAX:
                ledgers = {MANY: Shards.union(ledgers.values())}
            views.append(View(file, replace(ref, ledgers=ledgers)))
        self.views = tuple(views)

    def extend(self, other: SleeperIndex) -> None:
        """Add the agents of newly hosted shards."""
        self.superseded |= other.superseded
        self.purge_at = min(filter(None, (self.purge_at, other.purge_at)), default=0)
        self.needs_purge |= other.needs_purge
        self._records += other._records
        self._agents += other._agents
        self.questions += other.questions
        self._state_bytes += other._state_bytes
        self.views += other.views

    def drop(self, gone: Shards) -> list[str]:
        """Remove shards that moved to another host. Return their superseded agents."""
        if self.copying is not None:
            self.copying = self.copying._replace(gone=self.copying.gone | gone)
        superseded = [agent for agent in self.superseded if agent in gone]
        for agent in superseded:
            del self.superseded[agent]
        self._set(View(file, replace(ref, shards=ref.shards - gone)) for file, ref in self.views)
        return superseded

    # --- timers -------------------------------------------------------------------------------------------------------

    def next_due(self) -> int | None:
        """Driver time before which no agent has to wake; None: none has a timer."""
        dues = (local(view).next_due + view.ref.shift for view in self.views if local(view).next_due < NEVER)
        return min(dues, default=None)

    def take_due(self, now: int) -> list[str]:
        """Return the agents of one page whose timers are due. Each is returned once, so the caller must take it."""
        for view in self.views:
            file = local(view)
            until = now - view.ref.shift
            if file.next_due <= until:
                page = file.dues.index(file.next_due)
                timers = {agent: due for agent, due in file.keys(page).items() if due is not None and due is not False}
                file.dues[page] = min((due for due in timers.values() if due > until), default=NEVER)
                file.next_due = min(file.dues)
                due_entries = (self._find(agent) for agent, due in timers.items() if due <= until)
                return [entry.agent for entry in due_entries if entry is not None and entry.view is view]
        return []

    # --- writing ------------------------------------------------------------------------------------------------------

    def add(self, records: Sequence[AgentSnapshot], new_scratch: NewScratch, page_bytes: int) -> LocalFile:
        """Put the records of agents, and tombstones, into a new file."""
        growth: Growth = {}
        for record in records:
            existed = record.id in self.superseded
            before = self.superseded.pop(record.id, (0, 0))
            exists = int(not is_tombstone(record))
            size = state_bytes_of(record)
            grow(
                growth,
                kind_and_shard(record.id),
                exists - existed,
                size - before[0],
                record.questions_count - before[1],
            )
            self.questions += record.questions_count
            self._agents += exists
            self._state_bytes += size
        ordered = sorted(records, key=lambda record: record.id)
        file = run_to_completion(write_file(ordered, growth, new_scratch, page_bytes))
        shards = Shards.all_of(kind for kind, _ in growth)
        self.views += (View(file, SleeperFileRef(directory=file.directory, shards=shards)),)
        self._records += len(records)
        return file

    def plan_purge(self, epoch: int) -> None:
        """Schedule a purge if one is needed. Its delay from `epoch` grows with the index, to amortize the cost."""
        if self.needs_purge and self.views and not self.purge_at:
            self.purge_at = epoch + 1 + self._agents // PURGED_PER_EPOCH
            self.needs_purge = False

    def begin_merge(self, *, purge: bool) -> tuple[View, ...]:
        """Reserve the newest files if they are worth merging, or all with `purge`. The caller must `merge` them."""
        free = tuple(takewhile(lambda view: view.file not in self.merging, reversed(self.views)))
        sizes = [view.file.size for view in free]
        mergeable_counts = (
            count for count, size in enumerate(accumulate(sizes), 1) if size >= MERGED_AT * sizes[count - 1]
        )
        count = max(mergeable_counts, default=0)
        mostly_old = self._records > 2 * (self._agents + len(self.superseded))
        if not self.merging and (purge or mostly_old or (not count and len(free) >= SLEEPER_FILES_MAX)):
            count = len(free)
        self.merging.update(view.file for view in free[:count])
        return free[:count][::-1]

    def merge(self, views: tuple[View, ...], new_scratch: NewScratch, page_bytes: int) -> Generator[None]:
        """Replace these files with one, unless their shards change meanwhile. Yields after each small step."""
        files = [view.file for view in views]
        growth = cast("Growth", {})
        bottom = self.views[:1] == views[:1]
        # Tombstones that are not filed yet hide names which this merge keeps.
        purges = self.views == views and not self.tombstones and self.purge_at
        self.needs_purge &= not purges
        for view in views:
            for shard, (_, *more) in view_counts(view)[0].items():
                grow(growth, shard, *more)
            yield

        def merged_record(entry: FiledAgent) -> AgentSnapshot | None:
            if entry.due is not False:
                return bounded_ledgers(entry.record())
            # A tombstone can be dropped only if no older file remains for it to shadow.
            return None if bottom else tombstone(entry.agent)

        records = map(merged_record, entries(views))
        file = yield from write_file(records, growth, new_scratch, page_bytes)
        self.merging.difference_update(files)
        start = next((number for number, view in enumerate(self.views) if view.file is files[0]), 0)
        if self.copying is not None or self.views[start : start + len(views)] != views:
            return
        merged = View(file, SleeperFileRef(directory=file.directory, shards=Shards.all_of(kind for kind, _ in growth)))
        self._records += view_counts(merged)[1] - sum(view_counts(view)[1] for view in views)
        self.views = (*self.views[:start], *([merged] if file.firsts else []), *self.views[start + len(views) :])
        if purges or not self.views:
            self.purge_at = 0


def local(view: View) -> LocalFile:
    """Return a view's file, which on a participant is always a local copy."""
    return cast("LocalFile", view.file)


def view_counts(view: View) -> tuple[dict[tuple[str, int], tuple[int, int, int, int]], int]:
    """Return (records, agents, state bytes, questions) for each shard of the view, and the file's record count."""
    bits = view.ref.shards.bits
    summary = view.file.summary()
    counts = {
        (kind, shard): (*totals, summary.questions.get(kind, {}).get(shard, 0))
        for kind, shards in summary.shards.items()
        for shard, totals in shards.items()
    }
    own = {key: totals for key, totals in counts.items() if bits.get(key[0], 0) >> key[1] & 1}
    return own, sum(totals[0] for totals in counts.values())
