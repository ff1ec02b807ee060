"""All that one agent's workspaces have saved: in its pages beside the log, and on the shelves of its last epoch.

Pages and epochs are deleted as time goes on. So a new tree relies only on *safe* blobs: those that the newest epoch to be written
needs, and those that were put since. Any other blob is written again, even if an old page has it.

It blocks. Use it inside `opened`.
"""

from __future__ import annotations

import logging
import threading
from contextlib import contextmanager
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from participant.runtime.workspaces.pages import Head
from participant.snapshots.shelving import staying
from protocol.epochs.manifest import Files
from protocol.epochs.packs import ChunkReader
from protocol.epochs.shelves import Shelves, listed, spans
from protocol.errors import ObjectCorrupt, ObjectMissing
from protocol.ids import Digest
from protocol.limits import MIB, REPLACED_TREES_MAX
from protocol.trees.nodes import blobs, is_node

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator

    from participant.agents.files import Wanted
    from participant.runtime.workspaces.pages import Page, Pages
    from protocol.epochs.manifest import FileChange, Replaced
    from protocol.ports import ObjectStore
    from protocol.trees.nodes import Get

log = logging.getLogger("cleancut.participant.files")

LOST: Final = (ObjectCorrupt, ObjectMissing)
"""A blob is not there, and no retry brings it."""
BY_STEP: Final = "a recorded step"
_PAGE_BYTES: Final = 4 * MIB
_PAGES_KEPT: Final = 4


class Book:
    """See the module.

    Args:
        agent: Its id.
        pages: Of the participant.
        store: Has the shelves.
        writing: Called before each page is written.
        unused: Packs that are damaged, and pages of a forgotten agent of this name.
    """

    def __init__(
        self, agent: str, pages: Pages, store: ObjectStore, writing: Callable[[], None], unused: Container[object]
    ) -> None:
        self.agent = agent
        self.stored = Files()
        """The agent's part of its last epoch. Any thread may set it."""
        self.changes: dict[bytes, list[FileChange]] = {}
        """By message, the oldest first."""
        self.by_step: dict[tuple[str, str | bytes], FileChange] = {}
        """The newest, by field and by the token or the place of its step."""
        self.count = 0
        """The highest `FileChange.number`."""
        self._pages, self._store, self._writing, self._unused = pages, store, writing, unused
        self._lock = threading.RLock()
        self._heads: dict[Page, Head] | None = None
        self._places: dict[Digest, tuple[Page, int, int]] = {}
        self._page = lru_cache(_PAGES_KEPT)(pages.blobs)
        self._shelves = Shelves(ChunkReader(store), ())
        self._nodes: dict[Digest, bytes] = {}
        self._safe: set[Digest] | None = None
        self._replaced: list[Replaced] = []
        self._next, self._new, self._new_bytes = Head(agent), dict[Digest, bytes](), 0

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Keep other threads out. What is put inside is durable when the block has ended."""
        with self._lock:
            if self._heads is None:
                self._read()
            try:
                yield
                self.flush()
            finally:
                self._page.cache_clear()
                self._shelves.free(ChunkReader(self._store))

    def begin_anew(self) -> None:
        """`stored` is of an epoch that was loaded, or some of it has turned out to be damaged."""
        self._safe = None
        self._list_changes()

    def drop(self, pages: Iterable[Page]) -> None:
        """These are about to be deleted. It needs no `opened`."""
        with self._lock:
            if (heads := self._heads) is not None:
                for page in pages:
                    heads.pop(page, None)
                self._places = {name: place for name, place in self._places.items() if place[0] in heads}
                self._list_changes()

    def _read(self) -> None:
        heads = {}
        for page in self._pages.of(self.agent):
            try:
                if page not in self._unused:
                    heads[page] = self._placed(page, self._pages.head(page))
            except ObjectCorrupt as error:
                log.warning("agent %s goes on without a part of what its workspace has saved: %s", self.agent, error)
        self._heads = heads
        self._list_changes()

    def _placed(self, page: Page, head: Head) -> Head:
        self._places.update((name, (page, start, end)) for name, start, end in spans(head.blobs))
        return replace(head, blobs=[])

    def _list_changes(self) -> None:
        sources: list[Files | Head] = [self.stored, *(self._heads or {}).values()]
        self.changes, self.by_step = {}, {}
        found = dict.fromkeys(change for each in sources for change in each.changes)
        for change in sorted(found, key=lambda change: change.number):
            self._know(change)
        self._keep_newest([*self._replaced, *(old for each in sources for old in each.replaced)])

    def _know(self, change: FileChange) -> None:
        self.count = max(self.count, change.number)
        self.changes.setdefault(change.message, []).append(change)
        if not change.turn:
            self.by_step[change.field, change.place] = self.by_step[change.field, change.token or change.place] = change

    def _keep_newest(self, replaced: list[Replaced]) -> None:
        once = {(each.field, each.tree): each for each in sorted(replaced, key=lambda each: each.at)}
        # What a recorded step replaces is mostly what the handler has just written again.
        kept = sorted(once.values(), key=lambda each: (each.why != BY_STEP, each.at))[-REPLACED_TREES_MAX:]
        self._replaced = sorted(kept, key=lambda each: each.at)

    # --- blobs --------------------------------------------------------------------------------------------------------

    def _shelves_of(self, files: Files) -> Shelves:
        sound = tuple(each for each in files.shelves if not any(ref.pack in self._unused for ref in each.refs))
        return (
            self._shelves if sound == self._shelves.shelves else Shelves(ChunkReader(self._store), sound, self._shelves)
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
        if data is None and name in self._places:
            page, start, end = self._places[name]
            try:
                data = self._page(page)[start:end]
            except ObjectCorrupt:
                self._places = {each: place for each, place in self._places.items() if place[0] != page}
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
        """Keep a blob."""
        if name in (safe := self._safe_blobs()):
            return
        safe.add(name)
        self._new[name] = data
        self._new_bytes += len(data) + len(name)
        if is_node(data):
            self._nodes[name] = data
        if self._new_bytes >= _PAGE_BYTES:
            self.flush()

    def secure(self, tree: str, get: Get | None = None) -> None:
        """Make all blobs of a tree safe. Raises as `get`."""
        safe, get = self._safe_blobs(), get or self.get
        for name in blobs(get, Digest(tree), set()):
            if name not in safe:
                self.put(name, get(name))

    def record(self, change: FileChange) -> FileChange:
        """Keep a change, and give it its number."""
        change = replace(change, number=self.count + 1)
        self._next.changes.append(change)
        self._know(change)
        return change

    def set_aside(self, replaced: Replaced) -> None:
        """Keep a tree that is about to be replaced."""
        self._next.replaced.append(replaced)
        self._keep_newest([*self._replaced, replaced])

    def flush(self) -> None:
        """Make all durable that was given so far."""
        head = self._next
        if self._new or head.changes or head.replaced:
            assert self._heads is not None, "it is open"
            self._writing()
            head.blobs = listed(self._new.items())
            page = self._pages.add(head, b"".join(self._new.values()))
            self._heads[page] = self._placed(page, head)
            self._next, self._new, self._new_bytes = Head(self.agent), {}, 0

    # --- epochs -------------------------------------------------------------------------------------------------------

    def plan(self, wanted: Wanted, in_use: Iterable[str], base: Files) -> tuple[Files, list[Digest]]:
        """The agent's part of an epoch with the shelves of `base` that stay, and the blobs that are to be added.

        Raises:
            ObjectCorrupt: A blob of one of `Wanted.trees` is lost.
        """
        changes = [each for message in sorted(wanted.messages & self.changes.keys()) for each in self.changes[message]]
        trees = {*wanted.trees.values(), *wanted.others, *in_use, *(each.tree for each in self._replaced)}
        trees = trees.union(*((each.before, each.after) for each in changes)) - {""}
        old, new = self._shelves_of(base), list[Digest]()
        shelves = base.shelves
        if trees == set(base.kept) and old.shelves == shelves:
            self._safe = self._safe and self._safe & old.places.keys()
        else:
            needed = self._needed(trees, wanted.trees.values())
            shelves = tuple(staying(old, needed))
            there = {name for shelf in shelves for name in old.index(shelf)}
            self._safe, self._nodes = set(needed), {name: node for name, node in self._nodes.items() if name in needed}
            # With the nodes together, a reader lists a tree without fetching its files.
            new = sorted((name for name in needed if name not in there), key=self._nodes.__contains__)
        return Files(
            trees=wanted.trees,
            kept=tuple(sorted(trees)),
            shelves=shelves,
            changes=tuple(each for each in changes if trees >= {each.before, each.after}),
            replaced=tuple(each for each in self._replaced if each.tree in trees),
        ), new

    def _needed(self, trees: set[str], first: Iterable[str]) -> dict[Digest, None]:
        """The blobs of these trees. One that is not whole is taken out of the set, unless it is among the `first`."""
        needed, seen, stored, must = dict[Digest, None](), set[Digest](), self._stored().places, list(first)
        for tree in (*must, *sorted(trees)):
            own = []
            try:
                for name in blobs(self.get, Digest(tree), seen):
                    own.append(name)
                    if name not in stored and name not in self._places:
                        self.get(name)
            except LOST:
                if tree in must:
                    raise
                trees.discard(tree)
                seen.difference_update(own)
            else:
                needed.update(dict.fromkeys(own))
        return needed
