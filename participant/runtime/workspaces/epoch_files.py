"""Writes the new blobs of workspaces into an epoch's pack files.

A workspace is saved as a *tree* of content-addressed blobs. In an epoch, blobs are grouped into *shelves*: an index
chunk and its data chunks, which later epochs and other agents can reuse. All calls block. No agent's store is locked
during an upload.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, cast

from msgspec.structs import replace

from participant.runtime.workspaces.tree_store import LOST
from participant.snapshots.shelving import SHARED_BYTES_MIN, ShelfPool, shelve
from protocol.epochs.manifest import Files, Shelf
from protocol.errors import RecoveryError

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.persistence.files import FilesAtCut
    from participant.runtime.workspaces.agent_folders import AgentFolders
    from participant.runtime.workspaces.manager import WorkspaceManager
    from participant.snapshots.packing import Chunk, ChunkWriter, Pack
    from protocol.ids import Digest

log = logging.getLogger("cleancut.participant.files")


class EpochFiles:
    """The workspaces of one participant in one epoch. `put` makes a pack durable."""

    def __init__(self, epoch: int, writer: ChunkWriter, put: Callable[[Pack], None], pool: ShelfPool) -> None:
        self._epoch = epoch
        self._writer = writer
        self._put = put
        self._pool = pool

    def write(self, cuts: list[FilesAtCut]) -> None:
        """Upload the new blobs of these workspaces, and update each `FilesAtCut.record`.

        Raises:
            RecoveryError: Part of a committed tree is lost.
            StoreError: The store or the log's backend failed.
        """
        written = [self._write_or_heal(cast("WorkspaceManager", cut.owner.manager), cut) for cut in cuts]
        self._writer.finish_pack()
        self._upload()
        for cut, (record, shelves) in zip(cuts, written, strict=True):
            cut.record = replace(record, shelves=(*record.shelves, *map(_shelf, shelves)))

    def _upload(self) -> None:
        while self._writer.ready:
            self._put(self._writer.ready.pop())

    def _write_or_heal(self, manager: WorkspaceManager, cut: FilesAtCut) -> tuple[Files, list[list[Chunk]]]:
        folders = manager.folders
        with suppress(*LOST):
            return self._write(manager, cut)
        folders.with_store(partial(_read_again, folders))
        try:
            return self._write(manager, cut)
        except LOST as error:
            why = f"agent {folders.agent}: neither the log, the store nor its folder has all its files ({error})"
            if not set(cut.wanted.trees.values()) <= set(cut.record.kept):
                raise RecoveryError(f"{why}. Restore an earlier epoch") from None
        log.error("%s. Repair the store from a copy", why)
        return replace(cut.record, trees=cut.wanted.trees, behind=False), []

    def _write(self, manager: WorkspaceManager, cut: FilesAtCut) -> tuple[Files, list[list[Chunk]]]:
        folders = manager.folders
        record, new, size = folders.with_store(partial(self._plan, manager, cut))
        pending = shelve(((name, folders.store.get(name)) for name in new), self._writer)
        shelves = []
        while new and (shelf := folders.with_store(lambda: next(pending, None))):
            shelves.append(shelf)
            self._upload()
        if size >= SHARED_BYTES_MIN:
            # The next agent can reuse these shelves only once their pack is finished and has a digest.
            self._writer.finish_pack()
            self._upload()
            self._pool.shelves += map(_shelf, shelves)
        return record, shelves

    def _plan(self, manager: WorkspaceManager, cut: FilesAtCut) -> tuple[Files, list[Digest], int]:
        folders = manager.folders
        if (cut.owner, cut.loads) != folders.generation:
            raise RecoveryError(f"agent {folders.agent} was restored after the cut")
        folders.in_use = {tree: epoch for tree, epoch in folders.in_use.items() if epoch >= self._epoch}
        in_use = [*folders.in_use, *(tree for request in manager.undo.copy_requests for tree in request.trees)]
        in_use += [tree for tracker in folders.trackers.values() for tree in tracker.in_use()]
        record, new = folders.store.plan(cut.wanted, in_use, cut.record, self._pool)
        return record, new, sum(map(folders.store.size_of, new))


def _shelf(chunks: list[Chunk]) -> Shelf:
    index, *rest = chunks
    return Shelf(index.ref(), tuple(chunk.ref() for chunk in rest))


def _read_again(folders: AgentFolders) -> None:
    folders.forget_what_is_saved()
    for tracker in folders.open().values():
        tracker.copy.scan()
