"""Writes the new blobs of workspaces into an epoch's packs. It blocks, and holds no agent's book while it waits for an upload."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, cast

from msgspec.structs import replace

from participant.runtime.workspaces.book import LOST
from participant.snapshots.shelving import shelve
from protocol.epochs.manifest import Shelf
from protocol.errors import RecoveryError

if TYPE_CHECKING:
    from participant.agents.files import FilesAtCut
    from participant.runtime.workspaces.desk import Desk
    from participant.snapshots.packing import Chunk, ChunkWriter, Pack
    from protocol.epochs.manifest import Files
    from protocol.ids import Digest

log = logging.getLogger("cleancut.participant.files")


def write_files(epoch: int, cuts: list[FilesAtCut], writer: ChunkWriter, put: Callable[[Pack], None]) -> None:
    """Give these their records. `put` makes a pack durable.

    Raises:
        RecoveryError: A part of a committed tree is nowhere.
        StoreError: The store or the log's home does not work.
    """

    def write(desk: Desk, cut: FilesAtCut) -> tuple[Files, list[list[Chunk]]]:
        record, new = desk.with_book(partial(_plan, epoch, desk, cut))
        coming, shelves = shelve(((name, desk.book.get(name)) for name in new), writer), []
        while new and (shelf := desk.with_book(lambda: next(coming, None))):
            shelves.append(shelf)
            while writer.ready:
                put(writer.ready.pop())
        return record, shelves

    def write_or_heal(desk: Desk, cut: FilesAtCut) -> tuple[Files, list[list[Chunk]]]:
        with suppress(*LOST):
            return write(desk, cut)
        desk.with_book(partial(_read_again, desk))
        try:
            return write(desk, cut)
        except LOST as error:
            why = f"agent {desk.book.agent}: neither the log, the store nor its folder has all its files ({error})"
            if not set(cut.wanted.trees.values()) <= set(cut.record.kept):
                raise RecoveryError(f"{why}. Restore an earlier epoch") from None
        log.error("%s. Mend the store from a copy", why)
        return replace(cut.record, trees=cut.wanted.trees, behind=False), []

    written = [write_or_heal(cast("Desk", cut.owner.desk), cut) for cut in cuts]
    writer.finish_pack()
    for pack in writer.ready:
        put(pack)
    for cut, (record, shelves) in zip(cuts, written, strict=True):
        new = (Shelf(index.ref(), tuple(each.ref() for each in chunks)) for index, *chunks in shelves)
        cut.record = replace(record, shelves=(*record.shelves, *new))


def _plan(epoch: int, desk: Desk, cut: FilesAtCut) -> tuple[Files, list[Digest]]:
    if (cut.owner, cut.loads) != (desk.files, desk.files.loads):
        raise RecoveryError(f"agent {desk.book.agent} was restored after the cut")
    desk.in_use = {tree: at for tree, at in desk.in_use.items() if at >= epoch}
    in_use = [*desk.in_use, *(tree for each in desk.lent for tree in each[0])]
    in_use += [tree for space in desk.spaces.values() for tree in space.in_use()]
    return desk.book.plan(cut.wanted, in_use, cut.record)


def _read_again(desk: Desk) -> None:
    desk.forget_what_is_saved()
    for space in desk.open().values():
        space.look()
