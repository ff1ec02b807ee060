"""The file operations that logs need, and the ownership of a participant's folder.

The operations are an interface, so that simulations can use a disk that loses power. They promise what Linux promises.
Every reader sees appended bytes at once, even after ``kill -9``. They survive a power loss only after `sync`. A file's
name survives only after its folder is synced.

Ownership: a participant that was declared dead may only be frozen, and the next process may run on the same disk. The
newer process is the one with the higher (incarnation, session). It takes the folder over *before* it reads the logs. A
process that writes checks *after* each sync that the folder is still its own, and only then tells others. So the next
process sees a record, or it was never acknowledged (I22, I24).
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import secrets
import threading
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from participant.logs.segment import CorruptLog
from protocol.errors import FencedError, StoreError
from protocol.system.disk_space import DiskSpace
from protocol.system.fsync import sync_data, sync_file
from protocol.system.temp_files import remove_old

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

OWNER_NAME: Final = "owner.json"
ASIDE_MAX: Final = 3
"""So many of the newest logs of each kind stay that were set aside."""
_NO_LINKS: Final = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK})


class Life(NamedTuple):
    """One process of a participant, by incarnation and session. Newer ones compare greater."""

    incarnation: int
    session: int


class LogFiles(Protocol):
    """The files in one log's folder. Every method raises the system's `OSError`."""

    where: str
    """The folder's path, for messages."""
    space: DiskSpace
    """Lets a write wait until the disk works."""

    def names(self) -> list[str]:
        """Names of all files."""
        ...

    def read_head(self, name: str, size: int) -> bytes:
        """The first bytes of a file."""
        ...

    def read(self, name: str) -> bytes:
        """A whole file."""
        ...

    def create(self, name: str, data: bytes) -> None:
        """Create a file with this content durably, as a whole or not at all. Raises `FileExistsError` if it exists."""
        ...

    def append(self, name: str, data: bytes) -> None:
        """Write all of `data` at the end of a file. It is not durable before `sync`."""
        ...

    def sync(self, name: str) -> None:
        """Make a file's content and length durable. After an error the content is unknown (I18)."""
        ...

    def remove(self, names: Iterable[str]) -> None:
        """Delete files in this order, durably. Missing files are no error."""
        ...

    def close(self) -> None:
        """Close open files."""
        ...


class Owner(Protocol):
    """Knows who owns the local folder."""

    def check(self) -> None:
        """Raise `FencedError` if somebody else has taken the folder over."""
        ...


class FolderFiles:
    """`LogFiles` in a real folder.

    Args:
        folder: If it is missing, it is made durably, with its parents.
        space: Lets writes wait on a full disk; None: they fail.
    """

    def __init__(self, folder: Path, space: DiskSpace | None = None) -> None:
        self._folder = folder
        self.space = space or DiskSpace()
        self._open: dict[str, int] = {}
        self.where = str(folder)
        _make_folder(folder, self.space)

    def names(self) -> list[str]:
        """See `LogFiles.names`."""
        return sorted(os.listdir(self._folder))

    def read_head(self, name: str, size: int) -> bytes:
        """See `LogFiles.read_head`."""
        with (self._folder / name).open("rb") as file:
            return file.read(size)

    def read(self, name: str) -> bytes:
        """See `LogFiles.read`."""
        return (self._folder / name).read_bytes()

    def create(self, name: str, data: bytes) -> None:
        """See `LogFiles.create`."""
        _create(self._folder, name, data, self.space, replace=False)

    def append(self, name: str, data: bytes) -> None:
        """See `LogFiles.append`."""
        self.space.write(self._folder, self._handle(name), data)

    def sync(self, name: str) -> None:
        """See `LogFiles.sync`."""
        handle = self._open.get(name)
        if handle is not None:
            sync_data(handle)
            return
        # A log that is only read has no open file, and needs none afterwards.
        handle = os.open(self._folder / name, os.O_RDONLY | os.O_CLOEXEC)
        try:
            sync_data(handle)
        finally:
            os.close(handle)

    def remove(self, names: Iterable[str]) -> None:
        """See `LogFiles.remove`."""
        self.space.anew(self._folder, partial(self._remove, list(names)))

    def _remove(self, names: list[str]) -> None:
        for name in names:
            self._forget(name)
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._folder / name)
        _sync_folder(self._folder)

    def close(self) -> None:
        """See `LogFiles.close`."""
        for name in list(self._open):
            self._forget(name)

    def _handle(self, name: str) -> int:
        handle = self._open.get(name)
        if handle is None:
            for other in list(self._open):
                self._forget(other)
            # Do not create the file: if somebody has deleted the segment, that is an error, and a new file would have
            # no header.
            handle = self._open[name] = os.open(self._folder / name, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
        return handle

    def _forget(self, name: str) -> None:
        handle = self._open.pop(name, None)
        if handle is not None:
            with contextlib.suppress(OSError):
                os.close(handle)


class LocalFolder:
    """``<local>/<participant>/``: the logs of one participant, and the file that says who owns them.

    Args:
        root: The configured folder for local files. The participants of a computer may share it.
        participant: A checked id. Each legal id is a legal file name.

    Raises:
        StoreError: The folder cannot be made.
    """

    def __init__(self, root: Path, participant: str) -> None:
        self.path = root / participant
        self.space = DiskSpace()
        self._owner: int | None = None
        self._life: Life | None = None
        self._taking = threading.Lock()
        """Needed because several logs take the folder over, each in a thread of its own."""
        try:
            _make_folder(self.path, self.space)
            remove_old([*self.path.glob(".tmp-*"), *self.path.glob("*/.tmp-*")])
        except OSError as error:
            raise store_error("open", str(self.path), error) from error

    def files(self, log: str, *, wait: bool = True) -> FolderFiles:
        """A log's own folder. Without `wait`, writes to a full disk fail.

        Raises:
            StoreError: The folder cannot be made.
        """
        try:
            return FolderFiles(self.path / log, self.space if wait else None)
        except OSError as error:
            raise store_error("open", str(self.path / log), error) from error

    def get(self, name: str) -> bytes | None:
        """Read a file beside the logs; None: there is no such file.

        Raises:
            StoreError: The system's error.
        """
        try:
            return (self.path / name).read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise store_error("get", str(self.path / name), error) from error

    def has(self, name: str) -> bool:
        """Whether there is such a file beside the logs."""
        return (self.path / name).exists()

    def replace(self, name: str, data: bytes) -> None:
        """Write a file beside the logs, durably. It replaces one of this name.

        Raises:
            StoreError: The system's error.
        """
        try:
            _create(self.path, name, data, self.space, replace=True)
        except OSError as error:
            raise store_error("put", str(self.path / name), error) from error

    def set_aside(self, log: str, *, without: str) -> None:
        """Delete a file beside a log, then rename the log's folder, so that people can still look at it. Both are durable.

        Raises:
            StoreError: The system's error.
        """
        import shutil

        folder, prefix = self.path / log, f"{log}.damaged-"
        endings = (each.name.removeprefix(prefix) for each in self.path.glob(f"{prefix}*"))
        numbers = sorted(int(each) for each in endings if each.isdecimal())
        aside = self.path / f"{prefix}{max(numbers, default=0) + 1}"
        for number in numbers[: 1 - ASIDE_MAX]:
            shutil.rmtree(self.path / f"{prefix}{number}", ignore_errors=True)  # the next time tries again
        try:
            (self.path / without).unlink(missing_ok=True)
            # Do this before the log is renamed. Otherwise the file could come back after a power cut, beside another log.
            _sync_folder(self.path)
            with contextlib.suppress(FileNotFoundError):
                self.space.call(self.path, partial(os.rename, folder, aside))
            _sync_folder(self.path)
        except OSError as error:
            raise store_error("put", str(aside), error) from error

    def highest(self) -> Life | None:
        """The newest process that has owned the folder; None: there was none.

        Raises:
            CorruptLog: The owner's file cannot be read.
            StoreError: The system's error.
        """
        path = self.path / OWNER_NAME
        try:
            found = json.loads(path.read_bytes())
            return Life(int(found["incarnation"]), int(found["session"]))
        except FileNotFoundError:
            return None
        except OSError as error:
            raise store_error("get", str(path), error) from error
        except (ValueError, KeyError, TypeError) as error:
            raise CorruptLog(str(path), 0, f"not what it must be: {error}") from None

    def take_over(self, life: Life) -> None:
        """Become the owner of the folder, durably. The same process may call this again.

        Raises:
            FencedError: A newer process owns the folder.
            StoreError: The system's error.
        """
        with self._taking:
            # Each attempt looks for a newer owner first.
            self.space.anew(self.path, partial(self._take_over, life))

    def _take_over(self, life: Life) -> None:
        if self._life == life:
            self._check()
            return
        highest = self.highest()
        if highest is not None and life < highest:
            raise self._fenced(life, highest)
        data = json.dumps({"incarnation": life.incarnation, "session": life.session}).encode()
        try:
            _create(self.path, OWNER_NAME, data, DiskSpace(), replace=True)
            self._close_owner()
            # Keep this file open. As long as it is, no other file gets its inode number.
            self._owner = os.open(self.path / OWNER_NAME, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise store_error("put", str(self.path / OWNER_NAME), error) from error
        self._life = life

    def check(self) -> None:
        """See `Owner.check`. It takes a microsecond, or waits while this process itself takes the folder over."""
        # While this process takes the folder over, it would look like somebody else's.
        with self._taking:
            self._check()

    def _check(self) -> None:
        assert self._owner is not None, "taken over before"
        assert self._life is not None, "taken over before"
        try:
            mine = os.fstat(self._owner).st_ino
            now = os.stat(self.path / OWNER_NAME).st_ino
        except OSError as error:
            raise store_error("get", str(self.path / OWNER_NAME), error) from error
        if now != mine:
            raise self._fenced(self._life, self.highest())

    def close(self) -> None:
        """Close the owner's file. The folder stays ours until somebody else takes it over."""
        with self._taking:  # a log's thread may be taking the folder over still
            self._close_owner()
            self._life = None

    def _close_owner(self) -> None:
        owner, self._owner = self._owner, None
        if owner is not None:
            os.close(owner)

    def _fenced(self, life: Life, highest: Life | None) -> FencedError:
        other = (
            "somebody else" if highest is None else f"session {highest.session} of incarnation {highest.incarnation}"
        )
        return FencedError(
            f"{self.path} belongs to {other} now; session {life.session} of incarnation {life.incarnation} must stop"
        )


def store_error(operation: str, path: str, error: OSError, *, definite: bool = True) -> StoreError:
    """Make a `StoreError` of the system's error, with errno and path."""
    name = None if error.errno is None else errno.errorcode.get(error.errno)
    return StoreError(operation, path, error.strerror or str(error), errno_name=name, definite=definite)


def _make_folder(folder: Path, space: DiskSpace) -> None:
    missing = []
    while not folder.is_dir():
        missing.append(folder)
        folder = folder.parent
    for path in reversed(missing):
        space.anew(path.parent, partial(_make_one, path))


def _make_one(folder: Path) -> None:
    folder.mkdir(mode=0o700, exist_ok=True)
    try:
        _sync_folder(folder.parent)
    except OSError:
        with contextlib.suppress(OSError):
            folder.rmdir()  # the next attempt must write the name again
        raise


def _create(folder: Path, name: str, data: bytes, space: DiskSpace, *, replace: bool) -> None:
    """Create a file durably, as a whole or not at all."""
    ours = False

    def attempt() -> None:
        nonlocal ours
        # If the folder's fsync has failed, the name is written again, for a new file.
        _place(folder, name, data, space, replace=replace or ours)
        ours = True
        _sync_folder(folder)

    space.anew(folder, attempt)


def _place(folder: Path, name: str, data: bytes, space: DiskSpace, *, replace: bool) -> None:
    """Give durable content a name, which is not durable yet."""
    temporary = f".tmp-{os.getpid()}-{secrets.token_hex(8)}"
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    handle = space.call(folder, partial(os.open, folder / temporary, flags, 0o600))
    try:
        try:
            space.write(folder, handle, data)
            sync_file(handle)
        finally:
            os.close(handle)
        if replace:
            space.call(folder, partial(os.rename, folder / temporary, folder / name))
        else:
            try:
                space.call(folder, partial(os.link, folder / temporary, folder / name))
            except OSError as error:
                if error.errno not in _NO_LINKS:
                    raise
                # This file system has no hard links. Only a fenced process could create the same name meanwhile.
                if (folder / name).exists():
                    raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), name) from None
                space.call(folder, partial(os.rename, folder / temporary, folder / name))
            else:
                with contextlib.suppress(OSError):  # the file has its name; a later start removes the other one
                    os.unlink(folder / temporary)
    except OSError:
        # Clean up only after errors: after a crash in a test, the disk must look as after a real crash.
        with contextlib.suppress(OSError):
            os.unlink(folder / temporary)
        raise


def _sync_folder(folder: Path) -> None:
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync_file(handle)
    finally:
        os.close(handle)
