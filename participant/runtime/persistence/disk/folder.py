"""A participant's local folder, and the fencing of processes that share it.

A participant that was declared dead may only be frozen while its successor runs on the same disk. The newer process has
the higher `WriterId`, an (incarnation, session) pair. It takes ownership *before* reading the logs, by replacing the
owner file. A writer checks ownership *after* each fsync, and only then acknowledges the write. So every acknowledged
record is visible to the successor.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import threading
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from participant.logs.encryption import KeySource, decrypted, encrypted
from participant.logs.parts import WriterId
from participant.logs.segment import CorruptLog
from participant.runtime.persistence.disk.cluster_ownership import FOLDER_REMEDY, ClusterOwnership
from protocol.data_format import DATA_FORMAT, too_new
from protocol.errors import ConfigError, FencedError, ObjectCorrupt, StoreError
from protocol.system.disk_space import DiskSpace
from protocol.system.files import FolderFiles, make_folder, write_durably
from protocol.system.folder import LOG_NAME
from protocol.system.fsync import sync
from protocol.system.reading import read_large, read_small
from protocol.system.temp_files import remove_old

if TYPE_CHECKING:
    from pathlib import Path


__all__ = [
    "ENCRYPTED_FILES",
    "OWNER_NAME",
    "LocalFolder",
    "LogRedirect",
    "Owner",
    "WriterId",
    "read_redirect",
    "refuse_newer_format",
    "store_error",
]

OWNER_NAME: Final = "owner.json"
ENCRYPTED_FILES: Final = ("input.summary", "beginning")
"""The files beside a log that hold idempotency keys or state. The others have only names, numbers and digests."""
ASIDE_MAX: Final = 3
"""Number of log copies that `LocalFolder.set_aside` keeps for each log part."""


class Owner(Protocol):
    """Knows who owns the local folder."""

    def take_over(self, writer_id: WriterId) -> None:
        """Become the owner, or raise `FencedError`."""
        ...

    def check(self) -> None:
        """Raise `FencedError` if somebody else has taken the folder over."""
        ...


class OwnerRecord(msgspec.Struct, frozen=True):
    """The content of the owner file."""

    life: WriterId
    """The owner. The field's name is a key in the stored JSON."""
    format: int = DATA_FORMAT
    cluster: str = ""
    """The identity of the cluster that owns the folder, or "" if not recorded."""

    def encode(self) -> bytes:
        """Serialize to JSON. Format 1 holds only the incarnation and session."""
        if self.format == 1:
            return json.dumps(self.life._asdict()).encode()
        # Earlier versions expect a number there, and refuse the folder with this text.
        refusal = {"incarnation": "a later version of Cleancut has written this folder: use that version"}
        return json.dumps(refusal | msgspec.structs.asdict(self)).encode()


class LogRedirect(msgspec.Struct, frozen=True):
    """Replaces the owner file's content when the log is in a database. Writing it fences the previous owner."""

    sentence: str = msgspec.field(name="incarnation")
    """Earlier versions expect a number here, and refuse the folder with this text."""
    log: str
    move: str
    """Id of the ``cleancut log move`` that copied the log, or "" if the log was never in this folder."""
    life: WriterId
    """The last owner. The field's name is a key in the stored JSON."""
    whole: bool
    """Whether the move is complete."""

    @classmethod
    def of(cls, log: str, *, move: str = "", writer_id: WriterId = WriterId(0, 0), whole: bool = True) -> LogRedirect:  # noqa: B008 - a tuple
        """Create a redirect to the log at this location."""
        remedy = (
            "start the participant with log=, and give commands no --local" if whole else "finish `cleancut log move`"
        )
        return cls(f"its log {'is in' if whole else 'is on its way to'} {log}: {remedy}", log, move, writer_id, whole)


def read_redirect(path: Path) -> LogRedirect | None:
    """Read a folder's redirect to a log in a database, or return None if it has none."""
    try:
        return msgspec.json.decode(read_small(path / OWNER_NAME), type=LogRedirect)
    except OSError, ValueError, RecursionError, msgspec.MsgspecError:
        return None


def refuse_newer_format(path: Path) -> None:
    """Raise `ConfigError` if a later version of Cleancut has written a participant's folder."""
    try:
        data_format = int(json.loads(read_small(path / OWNER_NAME))["format"])
    except OSError, ValueError, KeyError, TypeError, OverflowError, RecursionError:
        return
    if data_format > DATA_FORMAT:
        raise ConfigError("local", too_new(path, data_format))


class LocalFolder:
    """``<local>/<participant>/``: the log of one participant, and the file that says who owns it.

    Args:
        root: The configured folder for local files. The participants of a computer may share it.
        participant: A checked id. Each legal id is a legal file name.

    Raises:
        StoreError: The folder cannot be made.
    """

    in_database = False
    """The log and the files beside it are in PostgreSQL, and the next process may not find `path`."""
    belonging: ClusterOwnership | None = None
    """This process's cluster. If None, the folder's cluster is neither checked nor recorded."""
    key: KeySource | None = None
    """Encrypts the `ENCRYPTED_FILES` and the archive of steps."""

    def __init__(self, root: Path, participant: str) -> None:
        self.path = root / participant
        self._owner_path = self.path / OWNER_NAME
        self._owner_text = str(self._owner_path)
        """Precomputed for the ownership check after each sync, which is on the latency path."""
        self.space = DiskSpace()
        self._owner: int | None = None
        self._inode = 0
        """Inode number of the open owner file. A different inode at its path means that we are fenced."""
        self._writer_id: WriterId | None = None
        self._taking = threading.Lock()
        """Needed because several parts take the folder over, each in a thread of its own."""
        try:
            make_folder(self.path, self.space)
            remove_old([*self.path.glob(".tmp-*"), *self.path.glob("*/.tmp-*")])
        except OSError as error:
            raise store_error("open", str(self.path), error) from error

    def files(self, log: str, *, wait: bool = True) -> FolderFiles:
        """A log's own folder. Without `wait`, writes to a full disk fail.

        Raises:
            StoreError: The folder cannot be made.
        """
        try:
            return FolderFiles.made(self.path / log, self.space if wait else None)
        except OSError as error:
            raise store_error("open", str(self.path / log), error) from error

    def get(self, name: str) -> bytes | None:
        """Read a file beside the logs; None: there is no such file.

        Raises:
            StoreError: An I/O operation failed.
        """
        try:
            return self._plain(name, read_large(self.path / name))
        except FileNotFoundError:
            return None
        except OSError as error:
            raise store_error("get", str(self.path / name), error) from error

    def _plain(self, name: str, stored: bytes) -> bytes:
        if name not in ENCRYPTED_FILES:
            return stored
        try:
            return decrypted(stored, str(self.path / name))
        except ObjectCorrupt:
            return stored  # Its reader cannot decode this, and deals with it as with any damage.

    def _stored(self, name: str, data: bytes) -> bytes:
        return encrypted(data, self.key) if name in ENCRYPTED_FILES else data

    def has(self, name: str) -> bool:
        """Whether there is such a file beside the logs."""
        return (self.path / name).exists()

    def replace(self, name: str, data: bytes) -> None:
        """Write a file beside the logs, durably. It replaces one of this name.

        Raises:
            StoreError: An I/O operation failed.
        """
        try:
            write_durably(self.path / name, self._stored(name, data), self.space, shared=True)
        except OSError as error:
            raise store_error("put", str(self.path / name), error) from error

    def set_aside(self, part: str, *, without: str, of: str = LOG_NAME) -> None:
        """Keep a copy of the log for inspection before `part` is discarded, then durably delete the file `without`.

        The copy uses hard links. It is skipped if the file system does not support them or is full.

        Raises:
            StoreError: An I/O operation failed.
        """
        import shutil

        prefix = f"{part}.damaged-"
        endings = (path.name.removeprefix(prefix) for path in self.path.glob(f"{prefix}*"))
        numbers = sorted(int(suffix) for suffix in endings if suffix.isdecimal())
        aside = self.path / f"{prefix}{max(numbers, default=0) + 1}"
        for number in numbers[: 1 - ASIDE_MAX]:
            shutil.rmtree(self.path / f"{prefix}{number}", ignore_errors=True)  # the next time tries again
        with contextlib.suppress(OSError):
            shutil.copytree(self.path / of, aside, copy_function=os.link)
        try:
            (self.path / without).unlink(missing_ok=True)
            sync(self.path)
        except OSError as error:
            raise store_error("delete", str(self.path / without), error) from error

    def highest(self) -> WriterId | None:
        """The newest process that has owned the folder; None: there was none. Raises as `owned`."""
        owned = self.owned()
        return None if owned is None else owned.life

    def owned(self) -> OwnerRecord | None:
        """The owner's file; None: there is none.

        Raises:
            ConfigError: A later version has written it.
            CorruptLog: It cannot be read.
            StoreError: The system's error, or the log is in a database.
        """
        refuse_newer_format(self.path)
        path = self._owner_path
        try:
            document = json.loads(read_small(path))
            if "format" not in document:
                return OwnerRecord(WriterId(int(document["incarnation"]), int(document["session"])), format=1)
            return msgspec.convert(document, OwnerRecord)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise store_error("get", str(path), error) from error
        except (ValueError, KeyError, TypeError, OverflowError, RecursionError, msgspec.MsgspecError) as error:
            if (note := read_redirect(self.path)) is not None:
                raise StoreError("open", str(self.path), note.sentence) from None
            raise CorruptLog(str(path), 0, f"invalid content: {error}") from None

    def take_over(self, writer_id: WriterId) -> None:
        """Become the owner of the folder, durably. The same process may call this again.

        Raises:
            ConfigError: It is another cluster's.
            FencedError: A newer process owns the folder.
            StoreError: An I/O operation failed.
        """
        with self._taking:
            # Each attempt looks for a newer owner first.
            self.space.retry_write(self.path, partial(self._take_over, writer_id))

    def _take_over(self, writer_id: WriterId) -> None:
        # After two rollbacks in a row, a slow log may still be at the first when another has come to the second.
        if self._writer_id is not None and writer_id <= self._writer_id:
            self._check()
            return
        current = self.owned() or OwnerRecord(writer_id)
        new = OwnerRecord(writer_id, current.format, current.cluster)
        if self.belonging is not None and (ours := self.belonging.owner):
            self.belonging.require_ours({current.cluster} - {""}, "local", self.path, FOLDER_REMEDY, reported=ours)
            new = OwnerRecord(writer_id, DATA_FORMAT, ours)
        if writer_id < current.life:
            raise self._fenced(writer_id, current.life)
        data = new.encode()
        try:
            write_durably(self._owner_path, data, shared=True)
            self._close_owner()
            # Keep this file open. As long as it is, no other file gets its inode number.
            self._owner = os.open(self._owner_path, os.O_RDONLY | os.O_CLOEXEC)
            self._inode = os.fstat(self._owner).st_ino
        except OSError as error:
            raise store_error("put", str(self._owner_path), error) from error
        self._writer_id = writer_id

    def check(self) -> None:
        """See `Owner.check`. It takes a microsecond, or waits while this process itself takes the folder over."""
        # While this process takes the folder over, it would look like somebody else's.
        with self._taking:
            self._check()

    def _check(self) -> None:
        assert self._owner is not None, "taken over before"
        assert self._writer_id is not None, "taken over before"
        try:
            inode = os.stat(self._owner_text).st_ino
        except OSError as error:
            raise store_error("get", self._owner_text, error) from error
        if inode != self._inode:
            raise self._fenced(self._writer_id, self.highest())

    def close(self) -> None:
        """Close the owner's file. The folder stays ours until somebody else takes it over."""
        with self._taking:  # a log's thread may be taking the folder over still
            self._close_owner()
            self._writer_id = None

    def _close_owner(self) -> None:
        owner = self._owner
        self._owner = None
        if owner is not None:
            os.close(owner)

    def _fenced(self, writer_id: WriterId, highest: WriterId | None) -> FencedError:
        other = (
            "somebody else" if highest is None else f"session {highest.session} of incarnation {highest.incarnation}"
        )
        return FencedError(
            f"{self.path} belongs to {other} now; "
            f"session {writer_id.session} of incarnation {writer_id.incarnation} must stop"
        )


def store_error(operation: str, path: str, error: OSError, *, definite: bool = True) -> StoreError:
    """Convert an `OSError` to a `StoreError` with its errno and path."""
    name = None if error.errno is None else errno.errorcode.get(error.errno)
    return StoreError(operation, path, error.strerror or str(error), errno_name=name, definite=definite)
