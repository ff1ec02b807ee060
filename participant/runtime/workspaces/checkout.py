"""Checks out a saved tree (a content-addressed folder snapshot) into a workspace folder that was just saved.

Rules:
    * Only saved content is replaced or deleted. Ignored files stay, as do files written since the save.
    * Paths ignored by the target tree's own ``.gitignore`` files are not deleted, since the tree does not cover them.
    * A folder that must stay for its ignored files keeps its ``.gitignore``, or the next save would include them.
    * A file is written under a temporary name and then renamed. So a kill leaves either version intact, and no write
      escapes the folder through a hard link.
    * Git's lock files are not written. Their process is gone, and they would block every later command.
    * Every name is opened relative to its folder's descriptor, and never through a symlink.
"""

from __future__ import annotations

import ctypes
import errno
import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from participant.runtime.workspaces.ignore import IGNORE_FILE, Rules, is_in_git
from participant.runtime.workspaces.scan import AS_FOLDER, HALF_WRITTEN, REPLACED, SeenFile, SeenFolder, mark_of
from protocol.ids import Digest
from protocol.limits import IGNORE_FILE_BYTES_MAX
from protocol.system.fsync import sync_file
from protocol.trees.nodes import Get, TreeEntry, below, content, listing, usual_mode

_SINGLE_SYNCS_MAX: Final = 100
"""With more files and folders, one sync of the whole file system is quicker."""


class _ChangedMeanwhile(Exception):
    """Somebody has written to this path since it was saved."""


class _View(NamedTuple):
    """One folder as a tree has it, with the rules that held there."""

    prefix: str
    entries: dict[str, TreeEntry]
    rules: Rules

    def ignores(self, name: str, *, folder: bool) -> bool:
        entry = self.entries.get(name)
        kept = entry is not None and (entry.kind == "folder") == folder
        return not kept and self.rules.ignores(self.prefix, name, folder=folder)


class Checkout:
    """One pass over a folder."""

    def __init__(self, get: Get, rules: Rules) -> None:
        self._get = get
        self._rules = rules
        self._syncs = 0
        self.blocked_paths: list[str] = []
        """Paths that could not be checked out because of unsaved or concurrently changed content."""

    def run(self, folder: int, seen: SeenFolder, tree: Digest, earlier: Sequence[Digest]) -> None:
        """Durably check out `tree`. `earlier` are the sources of interrupted checkouts; what they ignore stays too."""
        self._fill(folder, seen, [self._view(digest, self._rules, "") for digest in (tree, *earlier)])
        if earlier or self._syncs > _SINGLE_SYNCS_MAX:
            sync_file_system(folder)

    def _view(self, tree: Digest, rules: Rules, prefix: str) -> _View:
        entries = {os.fsdecode(name): entry for name, entry in listing(self._get, tree, prefix.count("/")).items()}
        file = entries.get(IGNORE_FILE)
        if file and file.kind in {"file", "executable"} and file.size <= IGNORE_FILE_BYTES_MAX:
            rules = rules.with_file(prefix, b"".join(content(self._get, file)))
        return _View(prefix, entries, rules)

    def _fill(self, folder: int, seen: SeenFolder, views: list[_View], *, goes: bool = False) -> None:
        """Make one folder match the first of `views`. `goes` means that the folder is to be deleted."""
        prefix, wanted, _ = views[0]
        files = {
            name: file
            for name, file in seen.files.items()
            if not any(view.ignores(name, folder=False) for view in views)
        }
        folders = {
            name: subfolder
            for name, subfolder in seen.folders.items()
            if not any(view.ignores(name, folder=True) for view in views)
        }
        with _writable(folder):
            # Deleting comes first: on some file systems `readme` is in the way of `README`.
            for name, inner in folders.items():
                if name not in wanted or wanted[name].kind != "folder":
                    with self._unless_changed():
                        self._enter(folder, name, inner, views, None)
                        _remove_if_empty(folder, name)
            for name in sorted(files, key=lambda name: name == IGNORE_FILE):
                needed = goes and name == IGNORE_FILE and len(os.listdir(folder)) > 1
                if not needed and (name not in wanted or wanted[name].kind == "folder"):
                    with self._unless_changed():
                        _check(folder, prefix, name, files.pop(name))
                        os.unlink(name, dir_fd=folder)
            for name, entry in wanted.items():
                known = files.get(name) or folders.get(name)
                is_folder = entry.kind == "folder"
                if (known and known.entry == entry) or self._rules.ignores(prefix, name, folder=is_folder):
                    continue
                if name.endswith(".lock") and is_in_git(prefix):
                    continue
                existing = _status(folder, name)
                with self._unless_changed():
                    if is_folder and (existing is None or stat.S_ISDIR(existing.st_mode)) and name not in seen.skipped:
                        if existing is None:
                            os.mkdir(name, (entry.mode or usual_mode("folder")) | stat.S_IRWXU, dir_fd=folder)
                        self._enter(folder, name, folders.get(name) or SeenFolder(), views, entry)
                    elif not is_folder and (existing is None or name in files):
                        self._replace(folder, prefix, entry, files.get(name), existing)
                    else:
                        self.blocked_paths.append(prefix + name)
        self._sync(folder)

    @contextmanager
    def _unless_changed(self) -> Iterator[None]:
        try:
            yield
        except _ChangedMeanwhile as error:
            self.blocked_paths.append(str(error))

    def _enter(self, folder: int, name: str, seen: SeenFolder, views: list[_View], entry: TreeEntry | None) -> None:
        """Make a subfolder equal to `entry`, or empty it."""
        path = views[0].prefix + name
        inner = [self._view(below(view.entries.get(name)), view.rules, path + "/") for view in views]
        try:
            opened = os.open(name, AS_FOLDER, dir_fd=folder)
        except OSError as error:
            if error.errno in REPLACED:
                raise _ChangedMeanwhile(path) from None
            raise
        try:
            self._fill(opened, seen, inner, goes=entry is None)
            if entry is not None and entry.mode != seen.mode:
                special_bits = os.fstat(opened).st_mode & 0o7000
                os.fchmod(opened, special_bits | (entry.mode or usual_mode("folder")))
        finally:
            os.close(opened)

    def _replace(
        self, folder: int, prefix: str, entry: TreeEntry, saved: SeenFile | None, old: os.stat_result | None
    ) -> None:
        name = os.fsdecode(entry.name)
        with suppress(FileNotFoundError):
            os.unlink(HALF_WRITTEN, dir_fd=folder)
        try:
            if entry.kind == "link":
                os.symlink(b"".join(content(self._get, entry)), HALF_WRITTEN, dir_fd=folder)
            else:
                self._write(folder, entry, old)
            _check(folder, prefix, name, saved)
            os.rename(HALF_WRITTEN, name, src_dir_fd=folder, dst_dir_fd=folder)
        except BaseException as error:
            with suppress(OSError):
                os.unlink(HALF_WRITTEN, dir_fd=folder)
            if isinstance(error, OSError) and error.errno and error.filename in {None, HALF_WRITTEN}:
                raise OSError(error.errno, error.strerror, prefix + name) from None
            raise

    def _write(self, folder: int, entry: TreeEntry, old: os.stat_result | None) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        # The umask applies to the usual mode, which also stands for the unknown ones of data format 4.
        with open(os.open(HALF_WRITTEN, flags, entry.mode or usual_mode(entry.kind), dir_fd=folder), "wb") as file:
            if old is not None and stat.S_ISREG(old.st_mode):
                with suppress(OSError):
                    os.fchown(file.fileno(), old.st_uid, old.st_gid)
            if entry.mode or old is not None:
                os.fchmod(file.fileno(), entry.mode or usual_mode(entry.kind))
            file.writelines(content(self._get, entry))
            file.flush()
            self._sync(file.fileno())

    def _sync(self, descriptor: int) -> None:
        self._syncs += 1
        if self._syncs <= _SINGLE_SYNCS_MAX:
            sync_file(descriptor)


def _status(folder: int, name: str) -> os.stat_result | None:
    try:
        return os.lstat(name, dir_fd=folder)
    except FileNotFoundError:
        return None


def _check(folder: int, prefix: str, name: str, saved: SeenFile | None) -> None:
    """Raises `_ChangedMeanwhile` unless the name is as it was saved."""
    status = _status(folder, name)
    marks = mark_of(status) if status else None, saved.mark if saved else None
    # Ignore ctime, which changes when this checkout deletes another hard link to the file.
    current, expected = (mark and (*mark[:3], mark[4]) for mark in marks)
    if current != expected:
        raise _ChangedMeanwhile(prefix + name)


def _remove_if_empty(folder: int, name: str) -> None:
    try:
        os.rmdir(name, dir_fd=folder)
    except OSError as error:
        if error.errno not in {errno.ENOTEMPTY, errno.EEXIST, errno.EBUSY}:
            raise


@contextmanager
def _writable(folder: int) -> Iterator[None]:
    """Temporarily make a folder writable, since some tools create read-only folders."""
    status = os.fstat(folder)
    read_only = status.st_uid == os.geteuid() and not status.st_mode & stat.S_IWUSR
    if read_only:
        os.fchmod(folder, stat.S_IMODE(status.st_mode) | stat.S_IWUSR)
    try:
        yield
    finally:
        if read_only:
            os.fchmod(folder, stat.S_IMODE(status.st_mode))


def sync_file_system(folder: int) -> None:
    """Make everything durable on the file system of an open folder."""
    syncfs = getattr(ctypes.CDLL(None, use_errno=True), "syncfs", None)
    if syncfs is None:
        os.sync()
    elif syncfs(folder):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
