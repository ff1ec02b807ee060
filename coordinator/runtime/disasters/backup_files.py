"""Backs up and restores the files outside the store: settings, keys, and participant logs that are being written.

::

    DEST/backup.json    the index of the last completed backup
    DEST/files-N/       its files; unchanged ones are hard links to the previous backup's
    DEST/store/         the epochs of all backups

A log's files are only appended to, replaced as a whole, or deleted. So if a folder has the same files before and after
it was read, the copy is what a crash could have left. A SQLite database is read in one transaction.

A file that is copied later may be newer, so the order must yield a state that a crash could also leave: epochs before
all files, a participant's base checkpoint before its log, the log before its step archive, and a `FileSink`'s index
before its file, and that before its mark.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
import stat
from collections.abc import Collection
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import msgspec

from protocol.errors import ConfigError, StoreError
from protocol.system.files import write_durably
from protocol.system.folder import LOCAL_NAME, WORKSPACES_NAME
from protocol.system.fsync import sync

INDEX_NAME: Final = "backup.json"
BACKUP_FORMAT: Final = 2
"""Format 1 has the same files. Its promise that steps continue once its logs are restored is still honoured."""
_ATTEMPTS: Final = 100
_SQLITE_HEAD: Final = b"SQLite format 3\0"
_BESIDE_SQLITE: Final = ("-wal", "-shm", "-journal")
_SINK_INDEX: Final = ".cleancut"


class Index(msgspec.Struct, frozen=True, kw_only=True):
    """``backup.json``."""

    format: int = BACKUP_FORMAT
    cluster: str
    number: int
    """The N of its folder ``files-N``."""
    epoch: int
    """The newest epoch in the backup; 0 if there was none."""
    taken_at: int
    """Wall clock, ms."""
    files: dict[str, list[int]]
    """Path -> fingerprint of the original (inode, size, modification time), to detect changes."""


def read_index(setting: str, backup: Path) -> Index | None:
    """Read a backup's index; None if no backup was completed there. Raises `ConfigError`."""
    try:
        index = msgspec.json.decode((backup / INDEX_NAME).read_bytes(), type=Index)
    except FileNotFoundError, NotADirectoryError:
        return None
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ConfigError(setting, f"{backup / INDEX_NAME} is damaged: {error}") from None
    if not 1 <= index.format <= BACKUP_FORMAT:
        raise ConfigError(setting, f"{backup} has format {index.format}; this build reads up to {BACKUP_FORMAT}")
    return index


def files_of(backup: Path, number: int) -> Path:
    """Where a backup has its files."""
    return backup / f"files-{number}"


class FileBackup:
    """One incremental backup of a folder's files. The previous backup stays intact until `finish`.

    Args:
        folder: The folder of the program or cluster.
        backup: The destination.
        last: The index of the previous backup.
        without: Paths to exclude.
    """

    def __init__(self, folder: Path, backup: Path, last: Index | None, without: Collection[Path]) -> None:
        self._folder = folder
        self._backup = backup
        self._last = last
        self._without = {path.resolve() for path in without}
        self._number = 1 if last is None else last.number + 1
        self._into = files_of(backup, self._number)
        self._files: dict[str, list[int]] = {}
        self.copied = self.bytes = 0
        self.left_out: list[Path] = []
        """Symbolic links to folders, which were skipped."""

    def copy(self) -> None:
        """Copy the files. Raises `OSError` and `StoreError`."""
        shutil.rmtree(self._into, ignore_errors=True)
        self._copy_folder(Path())

    def finish(self, *, cluster: str, epoch: int, taken_at: int) -> None:
        """Commit the backup by writing its index, and only then delete the previous files."""
        sync(self._backup)
        index = Index(cluster=cluster, number=self._number, epoch=epoch, taken_at=taken_at, files=self._files)
        write_durably(self._backup / INDEX_NAME, msgspec.json.encode(index))
        for old in self._backup.glob("files-*"):
            if old != self._into:
                shutil.rmtree(old)

    def _copy_folder(self, relative: Path) -> None:
        source = self._folder / relative
        target = self._into / relative
        target.mkdir(mode=0o700)
        is_logs = relative.parts[:1] == (LOCAL_NAME,)
        for _ in range(_ATTEMPTS):
            files = self._list(source)
            for gone in {path.name for path in target.iterdir()} - files.keys():
                (target / gone).unlink()
                self._files.pop(str(relative / gone), None)
            copied = [self._copy_file(relative / name) for name in sorted(files, key=lambda name: _rank(source / name))]
            # The log was copied before the pages of workspaces, and names none that are added now.
            if not is_logs or (all(copied) and (source.name == WORKSPACES_NAME or self._list(source) == files)):
                break
        else:
            raise StoreError("backup", str(source), "its files change faster than they can be copied")
        with suppress(FileNotFoundError):  # a folder of old logs may go meanwhile
            inner = [path for path in source.iterdir() if path.is_dir() and path.resolve() not in self._without]
            for child in sorted(inner):
                if child.is_symlink() and not (is_logs or child.name == LOCAL_NAME):
                    self.left_out.append(child)
                else:
                    self._copy_folder(relative / child.name)
        sync(target)

    def _list(self, source: Path) -> dict[str, int]:
        """Return name -> inode for the files to copy."""
        inodes = {}
        with suppress(FileNotFoundError):
            for path in source.iterdir():
                with suppress(FileNotFoundError):
                    status = path.stat()
                    if stat.S_ISREG(status.st_mode) and path.resolve() not in self._without:
                        inodes[path.name] = status.st_ino
        beside = {name + ending for name in inodes for ending in _BESIDE_SQLITE}
        return {name: inode for name, inode in inodes.items() if name not in beside and not name.startswith(".tmp-")}

    def _copy_file(self, relative: Path) -> bool:
        """Copy or hard-link one file. Returns False if it has disappeared."""
        source = self._folder / relative
        target = self._into / relative
        name = str(relative)
        try:
            status = source.stat()
            version = [status.st_ino, status.st_size, status.st_mtime_ns]
            with suppress(FileNotFoundError):
                ahead = source.with_name(source.name + "-wal").stat()
                version += [ahead.st_size, ahead.st_mtime_ns] if ahead.st_size else []
            if self._files.get(name) == version:
                return True
            target.unlink(missing_ok=True)
            if not self._link(name, version):
                (_copy_database if _is_database(source) else shutil.copyfile)(source, target)
                target.chmod(stat.S_IMODE(status.st_mode))
                os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
                sync(target)
                self.copied += 1
                self.bytes += target.stat().st_size
        except FileNotFoundError:
            return False
        self._files[name] = version
        return True

    def _link(self, name: str, version: list[int]) -> bool:
        if self._last is None or self._last.files.get(name) != version:
            return False
        try:
            os.link(files_of(self._backup, self._last.number) / name, self._into / name)
        except OSError:
            return False  # it is missing there, or this file system has no hard links
        return True


def _is_database(path: Path) -> bool:
    with suppress(FileNotFoundError), path.open("rb") as file:
        return file.read(len(_SQLITE_HEAD)) == _SQLITE_HEAD
    return False


def _rank(path: Path) -> tuple[bool, bool, str]:
    return path.suffix != _SINK_INDEX, _is_database(path), path.name


def _copy_database(source: Path, target: Path) -> None:
    try:
        with (
            closing(sqlite3.connect(f"{source.absolute().as_uri()}?mode=ro", uri=True)) as database,
            closing(sqlite3.connect(target)) as copy,
        ):
            database.backup(copy)
    except sqlite3.Error as error:
        raise StoreError("backup", str(source), str(error)) from None


def restore_files(backup: Path, index: Index, folder: Path) -> list[str]:
    """Restore the files that the folder lacks, and return their names. Existing files are newer, and are kept.

    A participant's folder is restored entirely or not at all, because logs from different times are inconsistent.

    Raises:
        StoreError: The backup lacks a file.
    """
    files = files_of(backup, index.number)
    restored = []
    if missing := next((name for name in index.files if not (files / name).is_file()), None):
        raise StoreError("recover", str(files / missing), "this file is missing from the backup")
    for name in sorted(
        {Path(*file.parts[: 2 if file.parts[0] == LOCAL_NAME else None]) for file in map(Path, index.files)}
    ):
        target = folder / name
        if target.exists() and not (target.is_dir() and not any(target.iterdir())):
            continue
        target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        new = target.with_name(f".tmp-{target.name}")
        shutil.rmtree(new, ignore_errors=True)
        (shutil.copytree if (files / name).is_dir() else shutil.copy2)(files / name, new)
        for path in (*new.rglob("*"), new):
            sync(path)
        new.rename(target)
        sync(target.parent)
        restored.append(str(name))
    return restored
