"""The sleeping agents of a participant whose records are in sleeper files (`protocol.epochs.sleeper_files`), and not in memory.

The participant has a copy of each file on its disk. So it knows at once whether a message wakes an agent or begins one, also while
the store is away.

Rules:
    * Only records of committed epochs get into a file. So writing or merging files changes no agent, and each cut may take the files
      as they are.
    * An agent that leaves the files is *lifted*. Its old record stays there, so the layers of each epoch must hide it: with a newer
      record, or with a tombstone. That ends when one of these is filed.
"""

from __future__ import annotations

from itertools import accumulate, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple, cast

import msgspec
from msgspec.structs import replace

from participant.effects.reach import MANY
from participant.snapshots.agents import state_bytes_of
from participant.snapshots.file_writer import LocalFile, copy_file, place_of, write_file
from participant.snapshots.packing import at_once
from participant.snapshots.sleepers import bounded_ledgers
from participant.snapshots.table import GONE, PURGED_PER_EPOCH, Record
from protocol.epochs.manifest import FiledSleepers, SleeperFileRef
from protocol.epochs.sleeper_files import NEVER, View, entries, find, is_tombstone, tombstone
from protocol.limits import LEDGERS_CARRIED_MAX, SLEEPER_FILES_MAX
from protocol.ports import side_by_side
from protocol.shards import Shards

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Generator, Iterable, Iterator, Sequence

    from participant.snapshots.file_writer import Growth, NewScratch
    from participant.snapshots.packing import Chunk, ChunkWriter
    from protocol.epochs.manifest import AgentSnapshot, ChunkRef
    from protocol.epochs.sleeper_files import FiledAgent, SleeperFile
    from protocol.ports import ObjectStore

MERGED_AT: Final = 4
"""A file is merged with all newer ones when together they have so many times its bytes."""
_CHUNK_PIECES: Final = 4
"""Larger chunks keep the list of a large file short."""


class FrozenFiles(NamedTuple):
    """The files at a cut."""

    views: tuple[View, ...] = ()
    chunks: tuple[tuple[ChunkRef, ...], ...] = ()
    """`LocalFile.chunks` of each."""
    state_bytes: int = 0
    purge_at: int = 0

    def store(self, writer: ChunkWriter, damaged: Container[str]) -> Generator[None, None, FrozenFiles]:
        """Write the files that no epoch has whole. Returns them all with their chunks. Yields after each small step."""
        stored, size = list(self.chunks), _CHUNK_PIECES * writer.limits.piece_bytes
        for number, (view, refs) in enumerate(zip(self.views, self.chunks, strict=True)):
            if refs and not any(ref.pack in damaged for ref in refs):
                continue
            # In packs of their own, damage to some agent's state does not take the records of all others.
            writer.finish_pack()
            writer.know(ref for ref in refs if ref.pack not in damaged)
            chunks: list[Chunk] = []
            for start in range(0, view.file.size, size):
                chunks.append(writer.put(view.file.read(start, start + size), {}, compress=False))
                yield
            writer.finish_pack()
            stored[number] = tuple(chunk.ref() for chunk in chunks)
        return self._replace(chunks=tuple(stored))

    def packs(self) -> set[str]:
        """Those that hold the files."""
        return {ref.pack for refs in self.chunks for ref in refs}

    def named(self) -> FiledSleepers | None:
        """See `LocalSnapshot.sleepers`. Call this on the result of `store`."""
        files = tuple(replace(view.ref, chunks=refs) for view, refs in zip(self.views, self.chunks, strict=True))
        return FiledSleepers(files=files, purge_at=self.purge_at) if files else None

    def record(self) -> Record:
        """`named` as a table holds it."""
        timed = any(local(view).timed for view in self.views)
        return Record(msgspec.msgpack.encode(self.named()), self.state_bytes, timed) if self.views else GONE

    def committed(self) -> None:
        """Later cuts may name these chunks."""
        for view, refs in zip(self.views, self.chunks, strict=True):
            local(view).chunks = refs


class Filed:
    def __init__(self) -> None:
        self.views: tuple[View, ...] = ()
        """The oldest first."""
        self.lifted: dict[str, tuple[int, int]] = {}
        """Agent -> bytes of state, and open questions, in its old record."""
        self.questions = 0
        """Open ones, of the agents that count."""
        self.purge_at = 0
        """See `FiledSleepers.purge_at`."""
        self.has_strangers = False
        """The files name agents that are forgotten or have moved, and `purge_at` may not take care of them."""
        self.tombstones = 0
        """At most so many lifted agents are forgotten."""
        self.merging: set[SleeperFile] = set()
        self._records = self._agents = self._state_bytes = 0
        """Of all files; of the agents that count; and of the state of these."""

    @classmethod
    def copy_of(
        cls,
        stored: FiledSleepers,
        shards: Shards,
        store: ObjectStore,
        new_scratch: NewScratch,
    ) -> Filed:
        """The agents of these shards. Blocks, and raises `StoreError`."""
        filed = cls()
        refs = [replace(ref, shards=own) for ref in stored.files if (own := ref.shards & shards)]
        files = side_by_side(store, lambda ref: copy_file(store, ref, new_scratch), refs)
        filed.purge_at = stored.purge_at
        filed._set(View(file, replace(ref, chunks=())) for file, ref in zip(files, refs, strict=True))
        return filed

    def __len__(self) -> int:
        return self._agents

    def __contains__(self, agent: str) -> bool:
        return self._find(agent) is not None

    def get(self, agent: str) -> AgentSnapshot | None:
        """An agent's record; None: it is not among these."""
        entry = self._find(agent)
        return None if entry is None else entry.record()

    def lift(self, agent: str) -> AgentSnapshot | None:
        """As `get`. The agent is not among these any more."""
        record = self.get(agent)
        if record is not None:
            self.lifted[agent] = state_bytes_of(record), record.questions_count
            self.questions -= record.questions_count
            self._agents -= 1
            self._state_bytes -= self.lifted[agent][0]
        return record

    def hide(self, agent: str) -> bool:
        """An agent is gone. Returns whether it needs a tombstone."""
        self.lift(agent)
        if agent in self.lifted:
            self.tombstones += 1
            self.has_strangers = True
        return agent in self.lifted

    def after(self, start: str) -> Iterator[str]:
        """The ids behind `start`, in order."""
        found = entries(self.views, after=start, records=False)
        return (each.agent for each in found if each.due is not False and each.agent not in self.lifted)

    def records(self) -> Iterator[AgentSnapshot]:
        """All records, in order."""
        found = entries(self.views)
        return (each.record() for each in found if each.due is not False and each.agent not in self.lifted)

    def records_in(self, view: View) -> Iterator[AgentSnapshot | None]:
        """For each entry of one file: the agent's record, or None if it is not among these. The files may change meanwhile."""
        for each in entries((view,)):
            found = self._find(each.agent)
            yield None if found is None else (each if found.view.file is view.file else found).record()

    def samples(self) -> Iterator[AgentSnapshot]:
        return filter(None, (self.get(agent) for view in self.views for agent in view.file.summary().samples))

    def packs(self) -> Iterator[str]:
        """The packs that the records may name, the newest first."""
        return (pack for view in reversed(self.views) for pack in view.file.packs())

    def freeze(self) -> FrozenFiles:
        """What a cut needs."""
        chunks = tuple(local(view).chunks for view in self.views)
        return FrozenFiles(self.views, chunks, self._state_bytes, self.purge_at)

    def _find(self, agent: str) -> FiledAgent | None:
        return None if agent in self.lifted else find(self.views, agent)

    def _set(self, views: Iterable[View]) -> None:
        kept, self._records = [], 0
        self._agents, self._state_bytes = -len(self.lifted), -sum(size for size, _ in self.lifted.values())
        self.questions = -sum(asked for _, asked in self.lifted.values())
        for view in views:
            own, records = view_counts(view)
            self.has_strangers |= sum(each[0] for each in own.values()) < records
            if any(each[0] for each in own.values()):
                kept.append(view)
                self._records += records
                self._agents += sum(each[1] for each in own.values())
                self._state_bytes += sum(each[2] for each in own.values())
                self.questions += sum(each[3] for each in own.values())
        self.views = tuple(kept)
        if not kept:
            self.purge_at, self.has_strangers = 0, False

    # --- restores and moves -------------------------------------------------------------------------------------------

    def restored(self, shift: int, covers: Callable[[str], bool]) -> None:
        """Timers count so much later in this driver's time, and effect ledgers that are at hand need no mention."""
        views = []
        for file, ref in self.views:
            known = {*ref.known, *filter(covers, file.summary().ledgers)}
            ledgers = {name: shards for name, shards in ref.ledgers.items() if not covers(name)}
            later = ref.shift + shift if cast("LocalFile", file).timed else 0
            views.append(View(file, replace(ref, shift=later, known=tuple(sorted(known)), ledgers=ledgers)))
        self.views = tuple(views)

    def add_ledger(self, name: str, shards: Shards) -> None:
        """See `AgentHost.has_done`; for all agents of these shards."""
        views = []
        for file, ref in self.views:
            ledgers = dict(ref.ledgers)
            if about := ref.shards & shards:
                ledgers[name] = about | ledgers.get(name, about)
            if len(ledgers) > LEDGERS_CARRIED_MAX:
                ledgers = {MANY: Shards.union(ledgers.values())}
            views.append(View(file, replace(ref, ledgers=ledgers)))
        self.views = tuple(views)

    def extend(self, other: Filed) -> None:
        """Take the agents of further shards."""
        self.lifted |= other.lifted
        self.purge_at = min(filter(None, (self.purge_at, other.purge_at)), default=0)
        self.has_strangers |= other.has_strangers
        self._records += other._records
        self._agents += other._agents
        self.questions += other.questions
        self._state_bytes += other._state_bytes
        self.views += other.views

    def drop(self, gone: Shards) -> list[str]:
        """These shards have left. Returns their lifted agents."""
        lifted = [agent for agent in self.lifted if agent in gone]
        for agent in lifted:
            del self.lifted[agent]
        self._set(View(file, replace(ref, shards=ref.shards - gone)) for file, ref in self.views)
        return lifted

    # --- timers -------------------------------------------------------------------------------------------------------

    def next_due(self) -> int | None:
        """Driver time before which no agent has to wake; None: none has a timer."""
        dues = (local(view).next_due + view.ref.shift for view in self.views if local(view).next_due < NEVER)
        return min(dues, default=None)

    def take_due(self, now: int) -> list[str]:
        """Agents of one page whose timers are due. They are told once, so the caller must lift them."""
        for view in self.views:
            file, until = local(view), now - view.ref.shift
            if file.next_due <= until:
                page = file.dues.index(file.next_due)
                timers = {agent: due for agent, due in file.keys(page).items() if due is not None and due is not False}
                file.dues[page] = min((due for due in timers.values() if due > until), default=NEVER)
                file.next_due = min(file.dues)
                found = (self._find(agent) for agent, due in timers.items() if due <= until)
                return [each.agent for each in found if each is not None and each.view is view]
        return []

    # --- writing ------------------------------------------------------------------------------------------------------

    def add(self, records: Sequence[AgentSnapshot], new_scratch: NewScratch, page_bytes: int) -> LocalFile:
        """Put the records of agents, and tombstones, into a new file."""
        growth: Growth = {}
        for record in records:
            was_there, before = record.id in self.lifted, self.lifted.pop(record.id, (0, 0))
            there, size = int(not is_tombstone(record)), state_bytes_of(record)
            _grow(growth, place_of(record.id), there - was_there, size - before[0], record.questions_count - before[1])
            self.questions += record.questions_count
            self._agents += there
            self._state_bytes += size
        ordered = sorted(records, key=lambda each: each.id)
        file = at_once(write_file(ordered, growth, new_scratch, page_bytes))
        shards = Shards.all_of(kind for kind, _ in growth)
        self.views += (View(file, SleeperFileRef(directory=file.directory, shards=shards)),)
        self._records += len(records)
        return file

    def plan_purge(self, epoch: int) -> None:
        """Say when the names of strangers leave the store, as a table does. `epoch` is the newest one."""
        if self.has_strangers and self.views and not self.purge_at:
            self.purge_at, self.has_strangers = epoch + 1 + self._agents // PURGED_PER_EPOCH, False

    def begin_merge(self, *, purge: bool) -> tuple[View, ...]:
        """The newest files, if they are worth merging; with `purge` all. The caller must `merge` them."""
        free = tuple(takewhile(lambda view: view.file not in self.merging, reversed(self.views)))
        sizes = [view.file.size for view in free]
        ripe = (count for count, size in enumerate(accumulate(sizes), 1) if size >= MERGED_AT * sizes[count - 1])
        count = max(ripe, default=0)
        mostly_old = self._records > 2 * (self._agents + len(self.lifted))
        if not self.merging and (purge or mostly_old or (not count and len(free) >= SLEEPER_FILES_MAX)):
            count = len(free)
        self.merging.update(view.file for view in free[:count])
        return free[:count][::-1]

    def merge(self, views: tuple[View, ...], new_scratch: NewScratch, page_bytes: int) -> Generator[None, None, None]:
        """Put one file in place of these, unless shards leave meanwhile. Yields after each small step."""
        files, growth = [view.file for view in views], cast("Growth", {})
        bottom = self.views[:1] == views[:1]
        # Tombstones that are not filed yet hide names which this merge keeps.
        purges = self.views == views and not self.tombstones and self.purge_at
        self.has_strangers &= not purges
        for view in views:
            for shard, (_, *more) in view_counts(view)[0].items():
                _grow(growth, shard, *more)
            yield
        records = (
            bounded_ledgers(each.record()) if each.due is not False else None if bottom else tombstone(each.agent)
            for each in entries(views)
        )
        file = yield from write_file(records, growth, new_scratch, page_bytes)
        self.merging.difference_update(files)
        start = next((number for number, view in enumerate(self.views) if view.file is files[0]), 0)
        if self.views[start : start + len(views)] != views:
            return
        file.unread_replies = any(local(view).unread_replies for view in views)
        merged = View(file, SleeperFileRef(directory=file.directory, shards=Shards.all_of(kind for kind, _ in growth)))
        self._records += view_counts(merged)[1] - sum(view_counts(view)[1] for view in views)
        self.views = (*self.views[:start], *([merged] if file.firsts else []), *self.views[start + len(views) :])
        if purges or not self.views:
            self.purge_at = 0


def local(view: View) -> LocalFile:
    """A participant reads only from its own copies."""
    return cast("LocalFile", view.file)


def view_counts(view: View) -> tuple[dict[tuple[str, int], tuple[int, int, int, int]], int]:
    """`Summary.shards` with `Summary.questions` for the shards that count, and the number of all records in the file."""
    bits, summary = view.ref.shards.bits, view.file.summary()
    counts = {
        (kind, shard): (*each, summary.questions.get(kind, {}).get(shard, 0))
        for kind, shards in summary.shards.items()
        for shard, each in shards.items()
    }
    own = {place: each for place, each in counts.items() if bits.get(place[0], 0) >> place[1] & 1}
    return own, sum(each[0] for each in counts.values())


def _grow(growth: Growth, shard: tuple[str, int], agents: int, size: int, questions: int) -> None:
    before = growth.get(shard, (0, 0, 0))
    growth[shard] = before[0] + agents, before[1] + size, before[2] + questions
