"""Opens the workspaces of one agent, and runs work on them in threads.

A workspace is a folder whose content is part of the agent's state; each saved version is a content-addressed *tree*.
Work runs in submission order and always to completion, even if its caller is cancelled.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Final, cast

from msgspec.structs import replace

from participant.runtime.base.threads import in_thread
from participant.runtime.workspaces.children import this_process
from participant.runtime.workspaces.claims import claim
from participant.runtime.workspaces.folder import Folder
from participant.runtime.workspaces.note import FolderNote
from participant.runtime.workspaces.tracker import ChangeTracker
from participant.runtime.workspaces.tree_store import TreeStore
from participant.runtime.workspaces.working_copy import WorkingCopy
from protocol.errors import describe
from protocol.history.records import FILES

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from pathlib import Path

    from participant.agents.persistence.files import AgentFiles
    from participant.runtime.workspaces.site import WorkspaceEnvironment
    from participant.state.workspace import WorkspaceField
    from protocol.envelope import Envelope

log = logging.getLogger("cleancut.participant.files")


_NO_LINKED_WORKTREE: Final = ("/.git", "!/.git/")
"""A ``.git`` file would lead the git commands of a fork or a trial to the real repository."""


class AgentFolders:
    """The workspace folders of one agent. Survives a rollback, because running steps do too."""

    def __init__(self, site: WorkspaceEnvironment, files: AgentFiles) -> None:
        self.site = site
        self.files = files
        self.agent = files.host.id
        self.store = TreeStore(self.agent, site, site.pages, self._count_write)
        self.trackers: dict[str, ChangeTracker] = {}
        self.in_use: dict[str, int] = {}
        """Trees that the folders have held, each with the newest epoch at that time."""
        self.tasks: dict[asyncio.Task[Any], None] = {}
        self.paths: dict[str, Path] = {}
        self.message: Envelope | None = None
        """The message of the newest turn, under whose task the history lists what happens to the files."""
        self._lock = asyncio.Lock()
        self._loaded: object = None
        self._released = False

    @property
    def generation(self) -> object:
        """A value that changes each time the agent's state is loaded."""
        return self.files, self.files.loads

    def field(self, name: str) -> WorkspaceField:
        """The declaration of a workspace."""
        return cast("WorkspaceField", self.files.cells[name].spec)

    def path(self, name: str) -> Path:
        """The folder of a workspace."""
        if name not in self.paths:
            self.paths[name] = self.site.folder(self.agent, self.field(name))
        return self.paths[name]

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task that is not part of the turn."""

        def ended(task: asyncio.Task[T]) -> None:
            del self.tasks[task]
            if not task.cancelled() and (error := task.exception()) is not None:
                log.info("agent %s: a workspace operation failed: %s", self.agent, describe(error))
            self.files.host.touch()

        task = contextvars.Context().run(asyncio.get_running_loop().create_task, work)
        self.tasks[task] = None
        task.add_done_callback(ended)
        return task

    def _submit[T](self, work: Callable[[], T]) -> asyncio.Task[T]:
        async def run() -> T:
            async with self._lock:
                if self.site.stopped:
                    raise asyncio.CancelledError
                try:
                    return await in_thread(self.with_store, work)
                finally:
                    self._publish_notices()

        return self.spawn(run())

    def run[T](self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Call a function in a thread, with the store open."""
        return asyncio.shield(self._submit(work))

    def submit_to_all[T](self, work: Callable[[ChangeTracker], T]) -> asyncio.Task[dict[str, T]]:
        """Call a function for each workspace, in the background."""

        def locked(tracker: ChangeTracker) -> T:
            with tracker.copy.claim.mutex:
                return work(tracker)

        return self._submit(lambda: {name: locked(tracker) for name, tracker in self.open().items()})

    def for_all[T](self, work: Callable[[ChangeTracker], T]) -> asyncio.Future[dict[str, T]]:
        """Call a function for each workspace, and return the results by field."""
        return asyncio.shield(self.submit_to_all(work))

    def with_store[T](self, work: Callable[[], T]) -> T:
        """Call a function with the store open. Blocks."""
        with self.store.opened():
            generation = self.generation
            self.store.stored = self.files.stored
            if self._loaded != generation:
                self._loaded = generation
                self.in_use = {}
                self.forget_what_is_saved()
            try:
                return work()
            finally:
                self.in_use.update((tracker.copy.tree, self.site.epoch()) for tracker in self.trackers.values())

    def forget_what_is_saved(self) -> None:
        """Have the next save rely on nothing but the last epoch."""
        self.store.reload()
        for tracker in self.trackers.values():
            tracker.copy.folder.forget()

    def _count_write(self) -> None:
        self.files.writes += 1

    def _publish_notices(self) -> None:
        host = self.files.host
        for tracker in self.trackers.values():
            while tracker.copy.notices:
                notice = tracker.copy.notices.pop(0)
                log.warning("agent %s: %s", self.agent, notice)
                if host.history is not None and self.message is not None and not self.site.stopped:
                    host.history.decided(host, replace(self.message, body=b"\xc0"), FILES, "", notice)

    def open(self) -> dict[str, ChangeTracker]:
        """Lock all folders, or none if one is refused. Blocks."""
        if self._released:
            return {}  # a step of a forgotten agent may end late
        if not self.trackers:
            with ExitStack() as on_error:
                self.trackers = {name: self._open(name, on_error) for name in self.files.cells}
                on_error.pop_all()
        return self.trackers

    def _open(self, name: str, on_error: ExitStack) -> ChangeTracker:
        field = self.field(name)
        holder = f"{self.agent} ({name})" if len(self.files.cells) > 1 else self.agent
        held = claim(self.path(name), holder, self.site.own, shared=field.shared)
        on_error.callback(held.release)
        ignore = field.ignore if self.site.root() is None else (*_NO_LINKED_WORKTREE, *field.ignore)
        folder = Folder(self.path(name), self.store, ignore, field.bytes_max)
        owner = FolderNote(self.site.cluster(), self.files.host.lineage, "", "", process=this_process())
        copy = WorkingCopy(name, folder, self.store, held, owner, self.site.heartbeat)
        copy.may_have_files = field.may_have_files
        copy.read_note()
        return ChangeTracker(copy, self.site.last_restore)

    def release(self) -> None:
        """Release the locks on the folders."""
        self._released = True
        for tracker in self.trackers.values():
            tracker.copy.release()
