"""What the managers of one participant share: where their folders, pages and shelves are."""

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
from protocol.system.files import FolderFiles
from protocol.system.folder import WORKSPACES_NAME

if TYPE_CHECKING:
    from participant.state.workspace import WorkspaceField
    from protocol.ports import ObjectStore
    from protocol.system.files import Files


class Site:
    """This one is for a trial of code: all is in a temporary folder, and the real folders are never opened."""

    is_trial = True
    repeats = False
    """Whether a repeatable step may be called again for its files."""
    stopped = False
    own: tuple[Path, ...] = ()
    """Cleancut's own folders."""

    def __init__(self, store: ObjectStore) -> None:
        self.store, self._directory = store, Path.cwd()
        self.pages = Pages(self.page_files, store, self.now)
        self.unused: set[object] = set()
        """Packs that are damaged, and pages of forgotten agents."""
        self.heartbeat = Heartbeat()

    @cached_property
    def temporary(self) -> Path:
        """A folder that ends with this."""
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
        """A field's, from the directory that the process had at the start. A tool may change that."""
        return self._directory / Path(field.pattern).expanduser()

    def page_files(self) -> Files:
        """See `Pages`."""
        return FolderFiles.made(self.temporary / WORKSPACES_NAME)

    def original_pages(self) -> Pages | None:
        """In a fork: those of the original's participant, to be read; None: they are not at hand."""
        return None

    def now(self) -> tuple[int, int, int]:
        return 0, 0, 0

    def epoch(self) -> int:
        """The newest that has begun."""
        return 0

    def horizon(self) -> int:
        """The oldest epoch that can still be restored."""
        return 0

    def last_restore(self) -> int:
        """See `Ancestry.last_restore`."""
        return 0

    def cluster(self) -> str:
        """Its identity."""
        return ""

    def want_epoch(self, reason: str) -> None:
        """Ask for an epoch."""
