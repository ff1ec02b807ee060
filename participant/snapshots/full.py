"""Copies what only the store has into the packs of a *full* epoch, which refers to no older object. No I/O.

State in memory is encoded again, as in a first epoch. That leaves sleeping agents, workspaces and old replies. Their
chunks are read, checked against their digests and written again, a batch at a time. No agent wakes for that.

Once the epoch has committed, retention may delete the old packs. So `rebind` replaces the references that agents hold.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, TypeAlias

from msgspec.structs import replace

from participant.snapshots.agents import state_bytes_of
from participant.snapshots.file_writer import FileWriter, Growth, grow, kind_and_shard
from participant.snapshots.filed import FrozenFiles
from participant.snapshots.sleepers import bounded_ledgers
from protocol.epochs.documents import agent_refs
from protocol.epochs.manifest import AgentSnapshot, ChunkRef, Files, Shelf, SleeperFileRef
from protocol.epochs.sleeper_files import View, entries
from protocol.limits import MIB
from protocol.shards import Shards

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Generator, Iterable

    from participant.agents.hosting.host import AgentHost
    from participant.snapshots.packing import ChunkWriter
    from participant.snapshots.scratch import NewScratch

    NewRef: TypeAlias = Callable[[ChunkRef], ChunkRef]

_FETCH_BYTES: Final = 8 * MIB
"""Bounds the memory of a copy, and the time that a thread spends on one request."""
_BATCH_RECORDS: Final = 2_048
"""Records wait in memory until their pack is finished, since they name it."""
_LISTS: Final = ("mailbox", "timers", "outputs", "journal", "questions", "letters", "replies")


class Fetch:
    """A request to the driver, which fills `data` with these chunks before it resumes the generator."""

    def __init__(self) -> None:
        self.refs: dict[str, ChunkRef] = {}
        """By digest."""
        self.data: list[bytes] = []


class Copier:
    """Writes stored chunks again. Its generators yield a `Fetch`, or None after a small step."""

    def __init__(self, writer: ChunkWriter) -> None:
        self._writer = writer
        self._waiting = Fetch()
        self._waiting_bytes = 0
        self._readable: set[str] = set()
        """Waiting chunks of JSON fields, which are not compressed."""

    def add(self, refs: Iterable[ChunkRef]) -> Generator[Fetch | None]:
        """Copy these chunks, at the latest in `finish`."""
        for ref in refs:
            if not self._writer.has(ref):
                self._waiting.refs[ref.digest] = ref
                self._waiting_bytes += ref.bytes
            if self._waiting_bytes >= _FETCH_BYTES:
                yield from self._flush()
        yield None

    def add_agent(self, record: AgentSnapshot) -> Generator[Fetch | None]:
        """Copy all chunks of an agent, at the latest in `finish`."""
        for field in record.fields:
            if field.serializer == "json":
                self._readable.update(ref.digest for refs in (*field.segments, field.removed) for ref in refs)
        yield from self.add(agent_refs(record))

    def finish(self) -> Generator[Fetch | None]:
        """Finish the pack, so that `ChunkWriter.copy_of` knows all chunks that were added."""
        yield from self._flush()
        self._writer.finish_pack()
        self._readable.clear()

    def _flush(self) -> Generator[Fetch | None]:
        fetch = self._waiting
        self._waiting = Fetch()
        self._waiting_bytes = 0
        if fetch.refs:
            yield fetch
        for digest, data in zip(fetch.refs, fetch.data, strict=True):
            self._writer.put(data, {}, compress=digest not in self._readable)
            yield None

    def sleeper_files(
        self, files: FrozenFiles, superseded: Container[str], new_scratch: NewScratch
    ) -> Generator[Fetch | None, None, FrozenFiles]:
        """Copy the agents that sleep in these files, and return one file that has only their new records."""
        if not files.views:
            return files
        merged = FileWriter(new_scratch(), self._writer.limits.page_bytes)
        growth: Growth = {}
        batch: list[AgentSnapshot] = []
        shelved: set[str] = set()

        def write_batch() -> Generator[Fetch | None]:
            yield from self.finish()
            for record in batch:
                merged.add(with_refs(record, self._writer.copy_of))
                grow(growth, kind_and_shard(record.id), 1, state_bytes_of(record), record.questions_count)
                shelved.update(ref.digest for ref in shelf_refs(record.files))
                yield None
            batch.clear()
            # Memory must not grow with the number of sleepers, but workspaces must keep sharing their content.
            self._writer.forget(keep=shelved)

        for entry in entries(files.views):
            is_tombstone = entry.due is False
            if not is_tombstone and entry.agent not in superseded:
                batch.append(bounded_ledgers(entry.record()))
                yield from self.add_agent(batch[-1])
            if len(batch) >= _BATCH_RECORDS:
                yield from write_batch()
            yield None
        yield from write_batch()
        if not growth:
            return FrozenFiles()
        yield from merged.write_turns()
        file = merged.finish(growth)
        ref = SleeperFileRef(directory=file.directory, shards=Shards.all_of(kind for kind, _ in growth))
        return files._replace(views=(View(file, ref),), chunks=((),))


def shelf_refs(files: Files | None) -> list[ChunkRef]:
    """Return the chunks of an agent's workspaces."""
    return [] if files is None else [ref for shelf in files.shelves for ref in shelf.refs]


def with_shelf_refs(files: Files, new: NewRef) -> Files:
    """Return the record of an agent's workspaces with each reference replaced."""
    shelves = tuple(Shelf(new(shelf.index), tuple(map(new, shelf.chunks))) for shelf in files.shelves)
    return replace(files, shelves=shelves)


def with_refs(record: AgentSnapshot, new: NewRef) -> AgentSnapshot:
    """Return an agent's record with each reference replaced."""
    changes: dict[str, Any] = {name: tuple(map(new, getattr(record, name))) for name in _LISTS}
    changes["fields"] = tuple(
        replace(
            field,
            segments=tuple(tuple(map(new, segment)) for segment in field.segments),
            removed=tuple(map(new, field.removed)),
        )
        for field in record.fields
    )
    if record.files is not None:
        changes["files"] = with_shelf_refs(record.files, new)
    return replace(record, **changes)


def rebind(host: AgentHost, copy: AgentSnapshot) -> None:
    """Make an agent in memory use the chunks of its record in a full epoch. It may have woken since that cut."""
    copies = {ref.digest: ref for ref in agent_refs(copy)}

    def new(ref: ChunkRef) -> ChunkRef:
        return copies.get(ref.digest, ref)

    if host.stored_snapshot is not None:
        host.stored_snapshot = with_refs(host.stored_snapshot, new)
    if host.loaded is not None:
        host.loaded = host.loaded._replace(record=with_refs(host.loaded.record, new))
    if host.files is not None:
        host.files.stored = with_shelf_refs(host.files.stored, new)
