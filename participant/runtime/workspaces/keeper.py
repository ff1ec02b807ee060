"""The part of a driver that gives agents their desks, writes their files into epochs, and deletes pages that nothing needs.

`write_files` writes the new blobs of workspaces into an epoch's packs. It blocks, and holds no agent's book while it waits for an upload.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

from msgspec.structs import replace

from participant.machine.events import EpochWanted
from participant.runtime.base.part import Part
from participant.runtime.base.threads import in_thread
from participant.runtime.workspaces.book import LOST
from participant.runtime.workspaces.desk import Desk
from participant.runtime.workspaces.ignore import Rules
from participant.runtime.workspaces.noted_folder import read_note, remove_note
from participant.runtime.workspaces.pages import Pages
from participant.runtime.workspaces.place import check_pattern
from participant.runtime.workspaces.site import Site
from participant.snapshots.packing import ChunkWriter
from participant.snapshots.shelving import shelve
from participant.state.workspace import WorkspaceField
from protocol.epochs.manifest import Shelf
from protocol.errors import FencedError, RecoveryError, SnapshotError
from protocol.storage.urls import folder_of
from protocol.system.files import FolderFiles
from protocol.system.folder import FORKS_FOLDER, LOCK_NAME, WORKSPACES_NAME

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant.agents.files import FilesAtCut
    from participant.agents.host import AgentHost
    from participant.config import ParticipantConfig
    from participant.machine.events import EnterTopology
    from participant.runtime.build import Resources
    from participant.runtime.control.retention import Retention
    from participant.runtime.epochs.writer import EpochWriter
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.program import Program
    from participant.runtime.sleep.sleepers import Sleepers
    from participant.runtime.workspaces.pages import Page
    from participant.snapshots.packing import Chunk, Pack
    from protocol.epochs.manifest import Files
    from protocol.ids import Digest
    from protocol.system.files import Files as FolderOfFiles

log = logging.getLogger("cleancut.participant.files")

_CLOSE_SECONDS: Final = 5.0


def root_for(config: ParticipantConfig) -> Path | None:
    """Where a fork has its workspaces; None: it has no folder for local files."""
    return None if config.local is None else Path(config.local, FORKS_FOLDER, config.cluster, f"{config.id}.workspaces")


class Keeper(Site, Part):
    """The workspaces of one participant. `simulated`: it runs in the simulator."""

    def __init__(
        self,
        core: Core,
        config: ParticipantConfig,
        program: Program,
        resources: Resources,
        *,
        epoch_writer: EpochWriter,
        sleepers: Sleepers,
        retention: Retention,
        simulated: bool,
    ) -> None:
        super().__init__(resources.store)
        self._core, self._config, self._resources = core, config, resources
        self._writer, self._sleepers, self._retention = epoch_writer, sleepers, retention
        self.is_trial = simulated or program.hooks.instead is not None
        fork = resources.fork
        self.repeats = fork is None or not fork.dry_run or fork.do_repeatable is True
        if self.root() is None:
            own = config.local, config.secret_file, folder_of(resources.store.url)
            paths = (Path(each).absolute() for each in own if each)
            self.own = tuple(each.parent if (each.parent / LOCK_NAME).exists() else each for each in paths)
        elif not self.is_trial:
            log.warning("%s is a fork, and has its own copies of the workspaces in %s", core.cluster, self.root())
        self._stands_in = bool(program.stands_in)
        self._make = program.make
        self._fields: dict[str, list[WorkspaceField]] = {}
        for cls in program.classes:
            fields = [each for each in cls.__cleancut_fields__.values() if isinstance(each, WorkspaceField)]
            self._fields |= dict.fromkeys(cls.__cleancut_kinds__, fields)
            for field in fields:
                check_pattern(field.pattern)
                Rules.of(field.ignore)
        self._desks: dict[str, Desk] = {}
        self._cuts: dict[int, list[FilesAtCut]] = {}
        self._forgotten: list[tuple[int, list[Page]]] = []
        """Pages of forgotten agents, which go when an epoch after that one has committed."""
        self._cut = self._committed = self._swept = self._incarnation = 0
        self._sweeping: asyncio.Task[None] | None = None

    # --- as a site ----------------------------------------------------------------------------------------------------

    def root(self) -> Path | None:
        if self.is_trial:
            return super().root()
        return (root_for(self._config) or super().root()) if self._resources.dry_run else None

    def page_files(self) -> FolderOfFiles:
        folder = self._resources.folder
        return super().page_files() if folder is None else folder.files(WORKSPACES_NAME, wait=False)

    def original_pages(self) -> Pages | None:
        if not self._resources.dry_run or self._config.local is None:
            return None
        folder = Path(self._config.local, self._core.id, WORKSPACES_NAME)
        return Pages(partial(FolderFiles, folder), self.store, self.now)

    def now(self) -> tuple[int, int, int]:
        if self.stopped:
            raise FencedError(f"{self._core.id} has stopped")
        return self.epoch(), self._core.machine.incarnation, self._core.machine.session

    def epoch(self) -> int:
        return max(self._cut, self._core.machine.newest_epoch)

    def cluster(self) -> str:
        return self._core.cluster_identity()

    def want_epoch(self, reason: str) -> None:
        self._core.feed(EpochWanted(reason=reason))

    # --- agents -------------------------------------------------------------------------------------------------------

    def added(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            if host.files is not None and host.id in self._desks:
                self._desks[host.id].serve(host.files)
            elif host.files is not None:
                self._desks[host.id] = Desk(self, host.files)

    def removed(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            self._let_go(host.id)

    def _let_go(self, agent: str) -> None:
        desk = self._desks.get(agent)
        if desk is not None and self._core.roster.get(agent) is None:
            if desk.busy:
                self._core.clock.call_at(self._core.clock.now() + 100_000_000, partial(self._let_go, agent))
            else:
                self._desks.pop(agent).release()

    def forgotten(self, agent: str) -> None:
        """An agent has ended. Its folders stay, as folders of nobody."""
        fields = self._fields.get(agent.partition("/")[0], [])
        if (desk := self._desks.pop(agent, None)) is not None:
            desk.release()
        if fields or desk is not None:
            # Not in a thread: the next agent of this name may begin at once.
            with suppress(SnapshotError, OSError):
                self.unused.update(pages := self.pages.of(agent))
                self._forgotten.append((self.epoch(), pages))
                for path in (self.folder(agent, field) for field in fields):
                    if (note := read_note(path)) is not None and note.agent == agent:
                        remove_note(path)
                        log.warning("agent %s is forgotten. Its folder %s stays until you delete it", agent, path)

    def entered(self, effect: EnterTopology) -> None:
        if self._incarnation != self._core.machine.incarnation and not self._stands_in:
            self._incarnation = self._core.machine.incarnation
            self._core.tasks.spawn(self._wake_undone(self._incarnation, self._retention.base), name="put files back")

    async def _wake_undone(self, incarnation: int, base: int) -> None:
        """Wake the agents whose folders have what a rollback has undone."""

        def undone() -> list[str]:
            last = {page.owner: page for page in self.pages.all() if page.epoch >= base}
            return [self.pages.head(page).agent for page in last.values() if page.incarnation < incarnation]

        with suppress(SnapshotError):  # their next turns put the files back, or say why they cannot
            for agent in (agents := await in_thread(undone)):
                if incarnation == self._incarnation and agent in self._sleepers.asleep:
                    self._sleepers.wake(agent)
            ancestry = self._core.machine.ancestry
            if ancestry is not None and any(each.epoch >= base for each in ancestry.left_out):
                for agent in sorted(agents, key=lambda each: each in self._desks):
                    await self._undo_unbegun(agent, incarnation)

    async def _undo_unbegun(self, agent: str, incarnation: int) -> None:
        """Put back the folders of an agent that the epoch lacks. If what began it is left out, it has no turn for that."""

        def is_unbegun() -> bool:
            here = incarnation == self._incarnation and agent in self._core.machine.router.shards
            return here and self._core.roster.get(agent) is None and agent not in self._sleepers.asleep

        while is_unbegun() and agent in self._desks:  # noqa: ASYNC110 - `_let_go` waits so for its undone steps, too
            await asyncio.sleep(0.1)
        if is_unbegun() and (files := self._make(agent, new=True).files) is not None:
            desk = self._desks[agent] = Desk(self, files)
            await desk.undo_files()
            self._let_go(agent)

    def halt(self) -> None:
        self.unused.difference_update(*(pages for _, pages in self._forgotten))
        self._forgotten, self._cuts, self._incarnation = [], {}, 0

    def stop(self) -> None:
        self.stopped = True

    async def close(self) -> None:
        self.stop()
        if tasks := [task for desk in self._desks.values() for task in desk.tasks]:
            await asyncio.wait(tasks, timeout=_CLOSE_SECONDS)
        while self._desks:
            self._desks.popitem()[1].release()
        if "temporary" in vars(self):
            await in_thread(partial(shutil.rmtree, self.temporary, ignore_errors=True))

    # --- epochs -------------------------------------------------------------------------------------------------------

    def cut(self, epoch: int) -> None:
        self._cut, damaged = epoch, self._writer.capturer.damaged_packs
        self.unused |= damaged
        for desk in self._desks.values():
            names = damaged and any(ref.pack in damaged for shelf in desk.files.stored.shelves for ref in shelf.refs)
            if desk.tasks or desk.lent or names:
                desk.files.committed = None
                desk.files.host.touch()

    async def write(self, epoch: int, cuts: list[FilesAtCut], put: Callable[[Pack], None]) -> None:
        """Give these their records. `put` makes a pack durable, in a thread."""
        self._cuts[epoch] = cuts
        if new := [cut for cut in cuts if cut.record.behind]:
            await in_thread(write_files, epoch, new, ChunkWriter(self._writer.capturer.limits, epoch), put)

    def dropped(self, epoch: int) -> None:
        self._cuts.pop(epoch, None)

    def committed(self, epoch: int) -> None:
        cuts, self._committed = self._cuts.pop(epoch, []), max(epoch, self._committed)
        for cut in cuts if epoch == self._committed else ():
            files, desk = cut.owner, cast("Desk", cut.owner.desk)
            files.committed = cut
            files.stored = desk.book.stored = cut.record
            for lent in [each for each in desk.lent if each[1] < epoch]:
                desk.lent.remove(lent)
                if not lent[2].done():
                    lent[2].set_result(cut.record)
        horizon = min(self._retention.horizon, self._retention.base)
        gone = [each for each in self._forgotten if each[0] < epoch]
        if (gone or horizon > self._swept) and (self._sweeping is None or self._sweeping.done()):
            self._forgotten = self._forgotten[len(gone) :]
            sweep = self._sweep(horizon, {page for _, pages in gone for page in pages})
            self._sweeping = self._core.tasks.spawn(sweep, name="delete pages of workspaces")

    async def _sweep(self, horizon: int, forgotten: set[Page]) -> None:
        """No restore can bring back a turn from before the horizon."""
        books = [desk.book for desk in self._desks.values()]

        def sweep() -> None:
            for book in books:
                if old := [page for page in self.pages.of(book.agent) if page.epoch < horizon]:
                    book.drop(old)
            self.pages.remove(page for page in self.pages.all() if page.epoch < horizon or page in forgotten)

        try:
            await in_thread(sweep)
        except SnapshotError as error:
            log.info("old pages of workspaces stay until the next epoch: %s", error)
            self._forgotten.insert(0, (0, [*forgotten]))
        else:
            self._swept = horizon
            self.unused -= forgotten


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
