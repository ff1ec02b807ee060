"""The content-addressed blob store and change journals of one agent's workspaces.

A saved folder is a *tree* of blobs. New blobs go to *pages*, immutable files beside the log. Older ones are read from
*shelves*, the indexed groups of blobs in the agent's last epoch.

Old pages and epochs get deleted, so a new tree may rely only on *safe* blobs: those needed by the most recently planned
epoch, and those added since. Any other blob is written again, even if an old page has it.

All methods block, and must be called inside `opened`.
"""

from __future__ import annotations

import logging
import threading
from contextlib import contextmanager, suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from participant.runtime.workspaces.pages import Page, PageHeader, Pages
from participant.snapshots.shelving import ShelfPool, reusable_shelves
from protocol.epochs.manifest import EditedPath, FileChange, Files, Replaced
from protocol.epochs.packs import ChunkReader
from protocol.epochs.shelves import Shelves, spans
from protocol.errors import ObjectCorrupt, ObjectMissing
from protocol.ids import Digest
from protocol.limits import MIB
from protocol.trees.journal import OUTSIDE, Journal, newest_edits, paths_of
from protocol.trees.merge import revert
from protocol.trees.nodes import EMPTY, Get, blobs, is_node, nodes

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from participant.agents.persistence.files import RequiredFiles
    from participant.runtime.workspaces.site import WorkspaceEnvironment

log = logging.getLogger("cleancut.participant.files")

LOST: Final = (ObjectCorrupt, ObjectMissing)
"""The errors that mean that a blob is permanently lost."""
_NUMBER_BITS: Final = 24
"""Journal numbers begin with the epoch, so they also grow on a worker that lacks the newest entries."""
_PAGE_BYTES: Final = 4 * MIB
_PAGES_KEPT: Final = 4


class TreeStore:
    """The blobs and journals of one agent.

    Args:
        agent: The agent's id.
        site: The participant's workspace environment.
        pages: The participant's pages or, in a fork, those of the original.
        writing: Called before each page is written.
    """

    def __init__(self, agent: str, site: WorkspaceEnvironment, pages: Pages, writing: Callable[[], None]) -> None:
        self.agent = agent
        self.stored = Files()
        """The agent's part of its last epoch. Any thread may set it."""
        self._journals: dict[str, Journal] = {}
        self.edits: list[EditedPath] = []
        """Unlike the journals, this summary of outside edits follows the agent from worker to worker."""
        self._has_copied = False
        self.count = 0
        """The highest `FileChange.number`."""
        self._site = site
        self._pages = pages
        self._store = site.store
        self._writing = writing
        self._unused = site.unused
        self._lock = threading.RLock()
        self._heads: dict[Page, PageHeader] | None = None
        self._locations: dict[Digest, tuple[Page, int, int]] = {}
        self._page = lru_cache(_PAGES_KEPT)(pages.blobs)
        self._shelves = Shelves(ChunkReader(site.store), ())
        self._nodes: dict[Digest, bytes] = {}
        self._safe: set[Digest] | None = None
        self._replaced: dict[tuple[str, str], Replaced] = {}
        self._next = PageHeader(agent)
        self._new = dict[Digest, bytes]()
        self._new_bytes = 0

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Lock the store. Everything added inside the block is durable once it exits normally."""
        with self._lock:
            if self._heads is None:
                self._read()
            try:
                yield
                self.flush()
            finally:
                self._page.cache_clear()
                self._shelves.free(ChunkReader(self._store))

    def reload(self) -> None:
        """Reset cached state, after `stored` was replaced by a restore or found to be damaged."""
        self._safe = None
        self._has_copied = False
        self._list_changes()

    def drop(self, pages: Iterable[Page]) -> None:
        """Forget pages that are about to be deleted. May be called outside `opened`."""
        with self._lock:
            if (heads := self._heads) is not None:
                for page in pages:
                    heads.pop(page, None)
                self._locations = {name: place for name, place in self._locations.items() if place[0] in heads}
                self._list_changes()

    def _read(self) -> None:
        heads = {}
        for page in self._pages.of(self.agent):
            try:
                if page not in self._unused:
                    heads[page] = self._index_page(page, self._pages.head(page))
            except ObjectCorrupt as error:
                log.warning("agent %s continues without part of its saved workspace data: %s", self.agent, error)
        self._heads = heads
        self._list_changes()

    def _index_page(self, page: Page, head: PageHeader) -> PageHeader:
        self._locations.update((name, (page, start, end)) for name, start, end in spans(head.blobs))
        return replace(head, blobs=[])

    def _list_changes(self) -> None:
        sources: list[Files | PageHeader] = [self.stored, *(self._heads or {}).values(), self._next]
        self._journals = {}
        changes = dict.fromkeys(change for source in sources for change in source.changes)
        for change in sorted(changes, key=lambda change: change.number):
            self._know(change)
        self.edits = newest_edits([*self.edits, *(edit for source in sources for edit in source.edits)])
        for replaced in sorted((old for source in sources for old in source.replaced), key=lambda old: old.at):
            known = self._replaced.get((replaced.field, replaced.tree))
            if known is None or known.at < replaced.at:
                # Data format 4 has no epoch here, so the retention of such a tree starts now.
                epoch = replaced.epoch or self._site.epoch()
                self._replaced[replaced.field, replaced.tree] = replace(replaced, epoch=epoch)

    def _know(self, change: FileChange) -> None:
        self.count = max(self.count, change.number)
        self.journal(change.field).append(change)

    def journal(self, field: str) -> Journal:
        """The journal of one workspace."""
        if field not in self._journals:
            self._journals[field] = Journal()
        return self._journals[field]

    def first_trees(self) -> dict[str, str]:
        """See `Files.first`."""
        trees = {field: journal.first_tree for field, journal in self._journals.items()}
        return {field: tree for field, tree in trees.items() if tree not in {"", EMPTY}} | self.stored.first

    def once_had(self, field: str, tree: str) -> bool:
        """Whether a workspace is known to have had exactly this content."""
        if tree == self.first_trees().get(field) or tree in self.stored.kept:
            return True
        return any(tree == change.after for change in self.journal(field).after(0))

    # --- blobs --------------------------------------------------------------------------------------------------------

    def _shelves_of(self, files: Files) -> Shelves:
        intact = tuple(shelf for shelf in files.shelves if not any(ref.pack in self._unused for ref in shelf.refs))
        return (
            self._shelves
            if intact == self._shelves.shelves
            else Shelves(ChunkReader(self._store), intact, self._shelves)
        )

    def _stored(self) -> Shelves:
        self._shelves = self._shelves_of(self.stored)
        return self._shelves

    def _safe_blobs(self) -> set[Digest]:
        if self._safe is None:
            self._safe = {*self._stored().places, *self._new}
        return self._safe

    def get(self, name: Digest) -> bytes:
        """A blob. Raises one of `LOST`, or any other `StoreError`."""
        data = self._nodes.get(name) or self._new.get(name)
        if data is None and name in self._locations:
            page, start, end = self._locations[name]
            try:
                data = self._page(page)[start:end]
            except ObjectCorrupt:
                self._locations = {digest: place for digest, place in self._locations.items() if place[0] != page}
                if name not in self._stored().places:
                    raise
        if data is None:
            try:
                data = self._shelves.get(name)
            except LOST:
                data = self._stored().get(name)  # a newer epoch may have it elsewhere
        if is_node(data):
            self._nodes[name] = data
        return data

    def put(self, name: Digest, data: bytes) -> None:
        """Add a blob, unless it is already safe."""
        if name in (safe := self._safe_blobs()):
            return
        safe.add(name)
        self._add(name, data)

    def _add(self, name: Digest, data: bytes) -> None:
        self._new[name] = data
        self._new_bytes += len(data) + len(name)
        if is_node(data):
            self._nodes[name] = data
        if self._new_bytes >= _PAGE_BYTES:
            self.flush()

    def secure(self, tree: str, get: Get | None = None) -> None:
        """Make all blobs of a tree safe. Raises as `get`."""
        safe = self._safe_blobs()
        get = get or self.get
        for name in blobs(get, Digest(tree), set()):
            if name not in safe:
                self.put(name, get(name))

    def fetch(self, tree: str, get: Get) -> None:
        """Make a tree safe, and copy the blobs that are not here from another agent."""
        try:
            self.secure(tree)
        except LOST:
            self.secure(tree, get)

    def copy_from_epoch(self, head: FileChange) -> None:
        """Copy the journals, the `edits` and the nodes of the newest tree into a page, if only an epoch has them.

        They are needed to tell who has changed what in the folder, even after a restore of an older epoch.
        """
        if not self._has_copied:
            self._has_copied = True
            in_pages = {edit for page in (self._heads or {}).values() for edit in page.edits}
            self._next.edits += [edit for edit in self._restorable_edits() if edit not in in_pages]
            known = {change for page in (self._heads or {}).values() for change in page.changes}
            self._next.changes += [change for change in self.stored.changes if change not in known]
        if head.after not in self._locations and head.after not in self._new:
            with suppress(*LOST):
                for name in nodes(self.get, Digest(head.after)):
                    self._add(name, self.get(name))

    def _restorable_edits(self) -> list[EditedPath]:
        return [edit for edit in self.edits if edit.number >> _NUMBER_BITS >= self._site.horizon()]

    def record(self, change: FileChange) -> FileChange:
        """Append a change to its journal, and return it with its assigned number."""
        epoch, incarnation, _ = self._site.now()
        number = max(self.count + 1, (epoch + incarnation) << _NUMBER_BITS)
        change = replace(change, number=number, incarnation=incarnation)
        self._next.changes.append(change)
        self._know(change)
        if change.kind == OUTSIDE and change.before != change.after:
            paths = {b""}
            with suppress(*LOST):
                paths = paths_of(self.get, [change])
            edits = newest_edits(EditedPath(change.field, path, change.number) for path in sorted(paths))
            self._next.edits += edits
            self.edits = newest_edits([*self.edits, *edits])
        return change

    def set_aside(self, replaced: Replaced) -> None:
        """Keep a tree that is about to be replaced."""
        replaced = replace(replaced, epoch=self._site.epoch() + 1)
        self._next.replaced.append(replaced)
        self._replaced[replaced.field, replaced.tree] = replaced

    def flush(self) -> None:
        """Durably write all pending blobs and journal entries."""
        head = self._next
        if self._new or head.changes or head.replaced or head.edits:
            assert self._heads is not None, "it is open"
            self._writing()
            for page, written in self._pages.add(head, self._new).items():
                self._heads[page] = self._index_page(page, written)
            self._next = PageHeader(self.agent)
            self._new = {}
            self._new_bytes = 0

    # --- epochs -------------------------------------------------------------------------------------------------------

    def plan(
        self, wanted: RequiredFiles, in_use: Iterable[str], base: Files, pool: ShelfPool
    ) -> tuple[Files, list[Digest]]:
        """Return the agent's epoch record, reusing shelves from `base` and `pool`, and the blobs still to upload.

        Raises:
            ObjectCorrupt: A blob of one of `RequiredFiles.trees` is lost.
        """
        changes = self._changes_for(wanted)
        edited = self._with_outside_edits(wanted)
        self._replaced = {key: old for key, old in self._replaced.items() if old.epoch >= self._site.horizon()}
        replaced = sorted(self._replaced.values(), key=lambda old: old.at)
        trees = {*wanted.trees.values(), *edited.values(), *wanted.others, *in_use, *(old.tree for old in replaced)}
        trees = trees.union(*((change.before, change.after) for change in changes)) - {""}
        old = self._shelves_of(base)
        new = list[Digest]()
        shelves = base.shelves
        if trees == set(base.kept) and old.shelves == shelves:
            self._safe = self._safe and self._safe & old.places.keys()
        else:
            needed = self._needed(trees, wanted.trees.values())
            shelves = tuple(reusable_shelves(old, needed))
            shelved = {name for shelf in shelves for name in old.index(shelf)}
            for shelf, names in pool.covering(needed.keys() - shelved, self.size_of):
                shelves += (shelf,)
                shelved.update(names)
            self._safe = set(needed)
            self._nodes = {name: node for name, node in self._nodes.items() if name in needed}
            # With the nodes together, a reader lists a tree without fetching its files.
            new = sorted((name for name in needed if name not in shelved), key=self._nodes.__contains__)
        return Files(
            trees=wanted.trees,
            edited={field: tree for field, tree in edited.items() if tree in trees},
            edits=tuple(self._restorable_edits()),
            kept=tuple(sorted(trees)),
            first=self.first_trees(),
            shelves=shelves,
            changes=tuple(change for change in changes if trees >= {change.before, change.after}),
            replaced=tuple(displaced for displaced in replaced if displaced.tree in trees),
        ), new

    def size_of(self, name: Digest) -> int:
        """The size of a blob that a page has; 0 for others."""
        _, start, end = self._locations.get(name, (None, 0, 0))
        return end - start

    def _changes_for(self, wanted: RequiredFiles) -> list[FileChange]:
        """What another worker needs to continue: the journals from their checkpoints, and those of open messages."""
        changes: set[FileChange] = set()
        if wanted.fields is None:
            changes.update(self.stored.changes)
        for field in self._journals if wanted.fields is None else wanted.fields:
            journal = self.journal(field)
            if (checkpoint := journal.checkpoint(wanted.trees.get(field, ""))) is not None:
                changes.update(journal.after(checkpoint.number - 1))
        for journal in self._journals.values():
            for message in wanted.messages & journal.by_message.keys():
                changes.update(journal.by_message[message])
        return sorted(changes, key=lambda change: change.number)

    def _with_outside_edits(self, wanted: RequiredFiles) -> dict[str, str]:
        edited = {}
        for field, committed in wanted.trees.items():
            if (checkpoint := self.journal(field).checkpoint(committed)) is None:
                continue
            tree = checkpoint.after
            later = self.journal(field).after(checkpoint.number)
            if any(change.kind == OUTSIDE for change in later):
                with suppress(*LOST):
                    tree = revert(self, self.journal(field).rollback(committed).change_sets, later[-1].after).tree
            if tree != committed:
                edited[field] = tree
        return edited

    def _needed(self, trees: set[str], required: Iterable[str]) -> dict[Digest, None]:
        """Return the blobs of `trees`. An incomplete tree is removed from that set, or raises if `required`."""
        needed = dict[Digest, None]()
        seen = set[Digest]()
        stored = self._stored().places
        must = list(required)
        for tree in (*must, *sorted(trees)):
            own = []
            try:
                for name in blobs(self.get, Digest(tree), seen):
                    own.append(name)
                    if name not in stored and name not in self._locations:
                        self.get(name)
            except LOST:
                if tree in must:
                    raise
                trees.discard(tree)
                seen.difference_update(own)
            else:
                needed.update(dict.fromkeys(own))
        return needed
