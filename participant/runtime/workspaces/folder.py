"""A folder that can be saved as a *tree* of content-addressed blobs, and checked out from one."""

from __future__ import annotations

import os
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from participant.runtime.workspaces import scan
from participant.runtime.workspaces.checkout import Checkout, sync_file_system
from participant.runtime.workspaces.claims import refuse_links
from participant.runtime.workspaces.ignore import Rules
from protocol.ids import Digest
from protocol.limits import WORKSPACE_BYTES_MAX, WORKSPACE_FILES_MAX
from protocol.system.fsync import sync_file
from protocol.trees.diff import as_text
from protocol.trees.nodes import below, listing

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from protocol.trees.merge import Blobs

_SYNCED_MAX: Final = 256
"""With this many changed paths, syncing the whole file system is faster than syncing each."""


class Save(NamedTuple):
    """The result of one save. `tree` is the digest of the folder's content."""

    tree: str
    at: int = 0
    """When it began, in nanoseconds since 1970."""
    unsaved: tuple[int, ...] = ()
    """See `Folder.unsaved`."""


class Folder:
    """Remembers what it has read, so that a save reads only what has changed. It blocks, and is not thread-safe."""

    def __init__(
        self, path: Path, blobs: Blobs, ignore: Sequence[str] = (), bytes_max: int = WORKSPACE_BYTES_MAX
    ) -> None:
        self.path = Path(os.path.realpath(path.parent), path.name)
        self._blobs = blobs
        self._rules = Rules.of(ignore)
        self._bytes_max = bytes_max
        self._seen = scan.SeenFolder()
        self.skipped: dict[str, str] = {}
        """The paths that the last save has left out although they are not ignored, each with the reason."""

    def forget(self) -> None:
        """Have the next save read every file, and put all of its blobs."""
        self._seen = scan.SeenFolder()

    def save(self) -> Digest:
        """Put the blobs that are new since the last save, and return the tree. A missing folder is created.

        Raises:
            ConfigError: A link has taken the folder's place.
            OSError: The disk has failed.
        """
        seen = self._seen
        with self._opened() as folder:
            scan.stat_folder(folder, seen, self._rules)
            scan.skip_largest(seen, self._bytes_max, "bytes")
            scan.skip_largest(seen, WORKSPACE_FILES_MAX, "files")
            entry = seen.entry if seen.settled and seen.entry else scan.store_changes(folder, seen, self._blobs.put)
        self.skipped = {as_text(os.fsencode(path)): why for path, why in scan.skipped(seen)}
        return entry.digest

    def unsaved(self) -> tuple[int, ...]:
        """Checksums of the paths that the last save has ignored or skipped, those near the top first."""
        paths = sorted(scan.unsaved(self._seen), key=lambda path: (path.count("/"), path))
        return tuple(crc32(os.fsencode(path)) for path in paths)

    def unsaved_paths(self) -> list[bytes]:
        """The paths that the last save has ignored or skipped, without those below them."""
        return [os.fsencode(path) for path in scan.unsaved(self._seen)]

    def checkout(self, tree: str, begun_from: Sequence[str] = ()) -> list[bytes]:
        """Change the folder from its last save to `tree`, durably.

        Args:
            tree: What the folder is to hold.
            begun_from: The trees from which interrupted checkouts began. These may have replaced a ``.gitignore``,
                and what it ignored must still stay.

        Returns:
            The paths that were left alone, because what is there was not saved or has changed since.
        """
        work = Checkout(self._blobs.get, self._rules)
        with self._opened() as folder:
            work.run(folder, self._seen, Digest(tree), [Digest(earlier) for earlier in begun_from])
        return [os.fsencode(path) for path in work.blocked_paths]

    def sync_changes(self, before: str, after: str) -> None:
        """Make durable what programs have written. The damage of a power cut would otherwise be an outside edit."""
        paths = list(islice(self._changed(Digest(before), Digest(after), self.path), _SYNCED_MAX))
        if len(paths) == _SYNCED_MAX:
            with self._opened() as folder:
                sync_file_system(folder)
            return
        for path in paths:
            with suppress(OSError):  # somebody has changed it since
                descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
                try:
                    sync_file(descriptor)
                finally:
                    os.close(descriptor)

    def _changed(self, before: Digest, after: Digest, folder: Path) -> Iterator[Path]:
        if before != after:
            old = listing(self._blobs.get, before)
            for name, entry in listing(self._blobs.get, after).items():
                if entry.kind == "folder":
                    yield from self._changed(below(old.get(name)), entry.digest, folder / os.fsdecode(name))
                elif entry != old.get(name):
                    yield folder / os.fsdecode(name)
            yield folder

    @contextmanager
    def _opened(self) -> Iterator[int]:
        refuse_links(self.path)
        self.path.mkdir(parents=True, exist_ok=True)
        folder = os.open(self.path, scan.AS_FOLDER)
        try:
            yield folder
        finally:
            os.close(folder)


def last_change(path: Path, ignore: Sequence[str]) -> int:
    """When something in a folder was last written, renamed or deleted, in nanoseconds. It reads no file's content."""
    seen = scan.SeenFolder()
    folder = os.open(path, scan.AS_FOLDER)
    try:
        scan.stat_folder(folder, seen, Rules.of(ignore))
        return max(os.fstat(folder).st_mtime_ns, scan.last_change(seen))
    finally:
        os.close(folder)
