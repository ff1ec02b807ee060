"""The environment shared by a participant's workspace managers: folder locations, storage and the current epoch."""

from __future__ import annotations

import shutil
import tempfile
import weakref
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from participant.runtime.workspaces.claims import folder_of
from participant.runtime.workspaces.note import Heartbeat
from participant.runtime.workspaces.pages import Pages
from protocol.system.files import Files, FolderFiles
from protocol.system.folder import WORKSPACES_NAME

if TYPE_CHECKING:
    from participant.state.workspace import WorkspaceField
    from protocol.ports import ObjectStore


class WorkspaceEnvironment:
    """The base environment, for trial runs: it uses a temporary folder and never opens the real workspaces.

    `WorkspaceService` overrides it for a running participant.
    """

    is_trial = True
    repeats = False
    """Whether a repeatable step may be called again for its files."""
    stopped = False
    own: tuple[Path, ...] = ()
    """Cleancut's own folders."""

    def __init__(self, store: ObjectStore) -> None:
        self.store = store
        self._directory = Path.cwd()
        self.pages = Pages(self.page_files, store, self.now)
        self.unused: set[object] = set()
        """Packs that are damaged, and pages of forgotten agents."""
        self.heartbeat = Heartbeat()

    @cached_property
    def temporary(self) -> Path:
        """A temporary folder that is deleted with this object."""
        path = Path(tempfile.mkdtemp(prefix="cleancut-"))
        weakref.finalize(self, shutil.rmtree, path, ignore_errors=True)
        return path

    def root(self) -> Path | None:
        """The folder that has all workspaces; None: they are where their patterns say."""
        return self.temporary / "folders"

    def folder(self, agent: str, field: WorkspaceField) -> Path:
        """Where a workspace is. Raises `ConfigError`."""
        if (root := self.root()) is not None:
            return folder_of(self._directory / root / "{kind}" / field.name / "{name}", agent)
        return folder_of(self.pattern(field), agent)

    def pattern(self, field: WorkspaceField) -> Path:
        """Resolve a field's path pattern against the initial working directory, which a tool may have changed since."""
        return self._directory / Path(field.pattern).expanduser()

    def page_files(self) -> Files:
        """Open the folder for *pages*, the files that hold workspace saves between epochs."""
        return FolderFiles.made(self.temporary / WORKSPACES_NAME)

    def original_pages(self) -> Pages | None:
        """In a fork, return the original participant's pages for reading, or None if they are unavailable."""
        return None

    def now(self) -> tuple[int, int, int]:
        """Return the current epoch, incarnation and session."""
        return 0, 0, 0

    def epoch(self) -> int:
        """Return the newest epoch that has started."""
        return 0

    def horizon(self) -> int:
        """The oldest epoch that can still be restored."""
        return 0

    def last_restore(self) -> int:
        """See `Ancestry.last_restore`."""
        return 0

    def is_closing(self) -> bool:
        """Whether the participant has ended, so that no turn continues."""
        return self.stopped

    def cluster(self) -> str:
        """Return the cluster's identity."""
        return ""

    def want_epoch(self, reason: str) -> None:
        """Ask for an epoch."""
