"""The participant's workspace service: owns each agent's `WorkspaceManager`, and handles epochs, alerts and cleanup.

A workspace is a folder whose content is part of an agent's state. Saves go first to *pages*, immutable files beside the
log. Each epoch copies the blobs that it needs into *shelves*, indexed groups of blobs in the store. Pages are deleted
once they are older than the *horizon*, the oldest epoch that can be restored.

A *sleeper* is an agent that was evicted from memory. Waking it loads its state from the store.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

from participant.machine.events import EnterTopology, EpochWanted
from participant.runtime.base.part import Part
from participant.runtime.base.threads import in_thread
from participant.runtime.workspaces.claims import check_pattern
from participant.runtime.workspaces.epoch_files import EpochFiles
from participant.runtime.workspaces.ignore import Rules
from participant.runtime.workspaces.manager import WorkspaceManager
from participant.runtime.workspaces.note import mark_forgotten, read_note
from participant.runtime.workspaces.outside_edits import edited_agents
from participant.runtime.workspaces.pages import Page, Pages
from participant.runtime.workspaces.scan import OverLimit
from participant.runtime.workspaces.site import WorkspaceEnvironment
from participant.runtime.workspaces.tree_store import LOST
from participant.snapshots.packing import ChunkWriter, Pack
from participant.snapshots.shelving import ShelfPool
from participant.state.workspace import WorkspaceField
from protocol.control.alerts import UNSAVED_FILES, Alert
from protocol.epochs.manifest import Shelf
from protocol.epochs.packs import ChunkReader
from protocol.epochs.shelves import Shelves
from protocol.errors import FencedError, Refused, SnapshotError, describe
from protocol.limits import SHARING_AGENTS_MAX
from protocol.storage.urls import folder_of
from protocol.system.files import Files as FolderOfFiles
from protocol.system.files import FolderFiles
from protocol.system.folder import FORKS_FOLDER, LOCK_NAME, WORKSPACES_NAME

if TYPE_CHECKING:
    from participant.agents.hosting.host import AgentHost
    from participant.agents.persistence.files import FilesAtCut
    from participant.config import ParticipantConfig
    from participant.runtime.cluster.control.retention import Retention
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.persistence.epochs.writer import EpochWriter
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.program import Program
    from participant.runtime.shared.resources import Resources

log = logging.getLogger("cleancut.participant.files")

_CLOSE_SECONDS: Final = 5.0
_WAKE_POLL_SECONDS: Final = 0.01
_WAKE_SECONDS: Final = 5.0


def root_for(config: ParticipantConfig) -> Path | None:
    """Where a fork has its workspaces; None: it has no folder for local files."""
    return None if config.local is None else Path(config.local, FORKS_FOLDER, config.cluster, f"{config.id}.workspaces")


class WorkspaceService(WorkspaceEnvironment, Part):
    """The workspaces of one participant. `has_left`: it has stopped gracefully. `simulated`: it is simulated."""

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
        steps: Part | None,
        has_left: Callable[[], bool],
        simulated: bool,
    ) -> None:
        super().__init__(resources.store)
        self._core = core
        self._config = config
        self._resources = resources
        self._writer = epoch_writer
        self._sleepers = sleepers
        self._retention = retention
        self._steps = steps
        self._has_left = has_left
        self.is_trial = simulated or program.hooks.instead is not None
        fork = resources.fork
        self.repeats = fork is None or not fork.dry_run or fork.do_repeatable is True
        if self.root() is None:
            own = config.local, config.secret_file, folder_of(resources.store.url)
            paths = (Path(path).absolute() for path in own if path)
            self.own = tuple(path.parent if (path.parent / LOCK_NAME).exists() else path for path in paths)
        elif not self.is_trial:
            log.warning("%s is a fork, and has its own copies of the workspaces in %s", core.cluster, self.root())
        self._is_recovery_worker = bool(program.stands_in)
        self._make = program.make
        self._fields: dict[str, list[WorkspaceField]] = {}
        for cls in program.classes:
            fields = [spec for spec in cls.__cleancut_fields__.values() if isinstance(spec, WorkspaceField)]
            self._fields |= dict.fromkeys(cls.__cleancut_kinds__, fields)
            for field in fields:
                check_pattern(field.pattern)
                Rules.of(field.ignore)
        self._managers: dict[str, WorkspaceManager] = {}
        self._alerts: dict[str, Alert] = {}
        """Alerts by agent, kept here so that they remain after the agent falls asleep."""
        self._recent: list[str] | None = None
        """The agents that have stored files lately, the newest last."""
        self._pool = Shelves(ChunkReader(self.store), ())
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

    def horizon(self) -> int:
        return min(self._retention.horizon, self._retention.base)

    def last_restore(self) -> int:
        ancestry = self._core.machine.ancestry
        return 0 if ancestry is None else ancestry.last_restore

    def is_closing(self) -> bool:
        return self.stopped or self._core.lifetime.closed

    def cluster(self) -> str:
        return self._core.cluster_identity()

    def want_epoch(self, reason: str) -> None:
        self._core.feed(EpochWanted(reason=reason))

    # --- agents -------------------------------------------------------------------------------------------------------

    def added(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            if host.files is not None and host.id in self._managers:
                self._managers[host.id].serve(host.files)
            elif host.files is not None:
                manager = self._managers[host.id] = WorkspaceManager(self, host.files)
                self._fields.setdefault(host.id.partition("/")[0], [*map(manager.folders.field, host.files.cells)])

    def removed(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            self._release_when_idle(host.id)

    def _release_when_idle(self, agent: str) -> None:
        manager = self._managers.get(agent)
        if manager is not None and self._core.roster.get(agent) is None:
            if manager.busy:
                self._core.clock.call_at(self._core.clock.now() + 100_000_000, partial(self._release_when_idle, agent))
            else:
                self._update_alert(manager)
                self._managers.pop(agent).release()

    def fields_of(self, agent: str) -> list[WorkspaceField]:
        """The workspaces that an agent's kind declares."""
        return self._fields.get(agent.partition("/")[0], [])

    def is_here(self, agent: str) -> bool:
        """Whether this participant hosts the agent, awake or asleep."""
        return self._core.roster.get(agent) is not None or agent in self._sleepers.asleep

    def alerts(self) -> Iterator[Alert]:
        for manager in self._managers.values():
            self._update_alert(manager)
        self._alerts = {agent: alert for agent, alert in self._alerts.items() if self.is_here(agent)}
        yield from self._alerts.values()

    def _update_alert(self, manager: WorkspaceManager) -> None:
        agent = manager.folders.agent
        folders = [tracker.copy.folder for tracker in manager.folders.trackers.values()]
        skipped = [item for folder in folders for item in folder.skipped.items() if isinstance(item[1], OverLimit)]
        if skipped:
            detail = f"{skipped[0][1]}: {', '.join(path for path, _ in skipped)}"
            self._alerts[agent] = Alert(kind=UNSAVED_FILES, agent=agent, detail=detail)
        elif folders:
            self._alerts.pop(agent, None)

    async def save_outside_edits(self, agents: Container[str] | None = None) -> dict[str, str]:
        """Save what others have changed in the folders of these agents, or of all. Returns the failures by agent."""
        if self._is_recovery_worker or self.is_trial:
            return {}
        failures: dict[str, str] = {}
        edited = edited_agents(self, dict(self._fields), list(self._managers))
        for agent in await in_thread(lambda: list(edited)):
            if agents is not None and agent not in agents:
                continue
            try:
                await self._save_outside_edits(agent)
            except (SnapshotError, OSError) as error:
                failures[agent] = f"outside edits in the workspace of {agent} are not saved: {describe(error)}"
                log.warning("%s", failures[agent])
        return failures

    async def _save_outside_edits(self, agent: str) -> None:
        roster = self._core.roster
        if agent in self._sleepers.asleep:
            self._sleepers.wake(agent)
        async with asyncio.timeout(_WAKE_SECONDS):
            while (host := roster.get(agent)) and host.stored_snapshot is not None:  # noqa: ASYNC110 - waking has no event
                await asyncio.sleep(_WAKE_POLL_SECONDS)
        if host is None or host.files is None:
            return
        if self._core.machine.topology is None or host.migrating or host.lacks_code:
            raise Refused("not-ready", "the agent is being restored or migrated, or waits for compatible code")
        await self._managers[agent].save_outside_edits()

    def forgotten(self, agent: str) -> None:
        """Clean up after a deleted agent. Its folders stay on disk, without an owner."""
        fields = self.fields_of(agent)
        if (manager := self._managers.pop(agent, None)) is not None:
            manager.release()
        if fields or manager is not None:
            # Not in a thread: the next agent of this name may begin at once.
            with suppress(SnapshotError, OSError):
                self.unused.update(pages := self.pages.of(agent))
                self._forgotten.append((self.epoch(), pages))
                for path in (self.folder(agent, field) for field in fields if not field.shared):
                    if (note := read_note(path)) is not None and note.agent == agent:
                        mark_forgotten(path, note)
                        log.warning("agent %s is forgotten. Its folder %s stays until you delete it", agent, path)

    def entered(self, effect: EnterTopology) -> None:
        if self._incarnation != self._core.machine.incarnation and not self._is_recovery_worker:
            self._incarnation = self._core.machine.incarnation
            self._core.tasks.spawn(self._wake_undone(self._incarnation, self._retention.base), name="put files back")

    async def _wake_undone(self, incarnation: int, base: int) -> None:
        """Wake the agents whose folders contain rolled-back changes, so that they revert them."""

        def undone() -> list[str]:
            last = {page.owner: page for page in self.pages.all() if page.epoch >= base}
            return [self.pages.head(page).agent for page in last.values() if page.incarnation < incarnation]

        with suppress(SnapshotError):  # their next turns put the files back, or say why they cannot
            for agent in (agents := await in_thread(undone)):
                if incarnation == self._incarnation and agent in self._sleepers.asleep:
                    self._sleepers.wake(agent)
            ancestry = self._core.machine.ancestry
            if ancestry is not None and any(skipped.epoch >= base for skipped in ancestry.left_out):
                for agent in sorted(agents, key=lambda agent_id: agent_id in self._managers):
                    await self._revert_uncreated(agent, incarnation)

    async def _revert_uncreated(self, agent: str, incarnation: int) -> None:
        """Revert the folders of an agent created after the restored epoch.

        If the restore skipped the input that created it, the agent never runs a turn that would do this.
        """

        def is_uncreated() -> bool:
            here = incarnation == self._incarnation and agent in self._core.machine.router.shards
            return here and self._core.roster.get(agent) is None and agent not in self._sleepers.asleep

        while is_uncreated() and agent in self._managers:  # noqa: ASYNC110 - `_release_when_idle` waits so for its undone steps, too
            await asyncio.sleep(0.1)
        if is_uncreated() and (files := self._make(agent, new=True).files) is not None:
            manager = self._managers[agent] = WorkspaceManager(self, files)
            await manager.follow_rollback()
            self._release_when_idle(agent)

    def halt(self) -> None:
        self.unused.difference_update(*(pages for _, pages in self._forgotten))
        self._forgotten = []
        self._cuts = {}
        self._incarnation = 0

    def stop(self) -> None:
        self.stopped = True

    async def close(self) -> None:
        if self._has_left() and not self.stopped:
            if self._steps is not None:
                self._steps.stop()  # it is closed later, and its steps could write until then
            try:
                async with asyncio.timeout(_CLOSE_SECONDS):
                    await asyncio.gather(*(manager.save_at_shutdown() for manager in self._managers.values()))
            except TimeoutError:
                log.warning(
                    "%s had no time to save all workspaces; the next start treats them as after a crash", self._core.id
                )
        self.stop()
        if tasks := [task for manager in self._managers.values() for task in manager.folders.tasks]:
            await asyncio.wait(tasks, timeout=_CLOSE_SECONDS)
        while self._managers:
            self._managers.popitem()[1].release()
        if "temporary" in vars(self):
            await in_thread(partial(shutil.rmtree, self.temporary, ignore_errors=True))

    # --- epochs -------------------------------------------------------------------------------------------------------

    def cut(self, epoch: int) -> None:
        self._cut = epoch
        damaged = self._writer.capturer.damaged_packs
        self.unused |= damaged
        for manager in self._managers.values():
            uses_damaged_pack = damaged and any(
                ref.pack in damaged for shelf in manager.files.stored.shelves for ref in shelf.refs
            )
            if manager.folders.tasks or manager.undo.copy_requests or uses_damaged_pack:
                manager.files.committed = None
                manager.files.host.touch()

    async def write(self, epoch: int, cuts: list[FilesAtCut], put: Callable[[Pack], None]) -> None:
        """Write these workspaces into the epoch. `put` makes a pack durable, and is called in a thread."""
        self._cuts[epoch] = cuts
        if new := [cut for cut in cuts if cut.record.behind]:
            pool = await self._shelf_pool([cut.owner.host.id for cut in new])
            writer = ChunkWriter(self._writer.capturer.limits, epoch)
            await in_thread(EpochFiles(epoch, writer, put, pool).write, new)

    async def _shelf_pool(self, writing: list[str]) -> ShelfPool:
        """The shelves that recently active agents have in the last committed epoch, whose packs are safe to name."""
        recent = await in_thread(self._agents_with_newest_pages) if self._recent is None else self._recent
        self._recent = [*(agent for agent in recent if agent not in writing), *writing][-SHARING_AGENTS_MAX:]
        shelves: dict[Shelf, None] = {}
        for agent in filter(self.is_here, recent):
            host = self._core.roster.get(agent)
            stored = self._sleepers.record(agent).files if host is None else host.files and host.files.stored
            shelves.update(dict.fromkeys(stored.shelves if stored else ()))
        intact = [shelf for shelf in shelves if not any(ref.pack in self.unused for ref in shelf.refs)]
        self._pool = Shelves(ChunkReader(self.store), intact, self._pool)
        return ShelfPool(self._pool)

    def _agents_with_newest_pages(self) -> list[str]:
        newest = {page.owner: page for page in self.pages.all()}
        agents = []
        for page in sorted(newest.values(), key=lambda page: page.number)[-SHARING_AGENTS_MAX:]:
            with suppress(*LOST):
                agents.append(self.pages.head(page).agent)
        return agents

    def dropped(self, epoch: int) -> None:
        self._cuts.pop(epoch, None)

    def committed(self, epoch: int) -> None:
        cuts = self._cuts.pop(epoch, [])
        self._committed = max(epoch, self._committed)
        if epoch == self._committed:
            for cut in cuts:
                files = cut.owner
                manager = cast("WorkspaceManager", cut.owner.manager)
                files.committed = cut
                files.stored = manager.folders.store.stored = cut.record
                for request in [request for request in manager.undo.copy_requests if request.epoch < epoch]:
                    manager.undo.copy_requests.remove(request)
                    if not request.stored.done():
                        request.stored.set_result(cut.record)
        horizon = self.horizon()
        gone = [entry for entry in self._forgotten if entry[0] < epoch]
        if (gone or horizon > self._swept) and (self._sweeping is None or self._sweeping.done()):
            self._forgotten = self._forgotten[len(gone) :]
            sweep = self._sweep(horizon, {page for _, pages in gone for page in pages})
            self._sweeping = self._core.tasks.spawn(sweep, name="delete pages of workspaces")

    async def _sweep(self, horizon: int, forgotten: set[Page]) -> None:
        """Delete the pages of deleted agents, and those before the horizon, which no restore can need."""
        stores = [manager.folders.store for manager in self._managers.values()]

        def sweep() -> None:
            for store in stores:
                if old := [page for page in self.pages.of(store.agent) if page.epoch < horizon]:
                    store.drop(old)
            self.pages.remove(page for page in self.pages.all() if page.epoch < horizon or page in forgotten)

        try:
            await in_thread(sweep)
        except SnapshotError as error:
            log.info("cannot delete old workspace pages; retrying after the next epoch: %s", error)
            self._forgotten.insert(0, (0, [*forgotten]))
        else:
            self._swept = horizon
            self.unused -= forgotten
