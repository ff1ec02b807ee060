"""Migrates the three logs of earlier versions (``input/``, ``turns/`` and ``effects/``) into the combined log.

Their segments have the current format, except that a batch holds the records of a single part. Records keep their
numbers, because epochs and the turn log's base refer to them.

The new log is built in a temporary folder and renamed when complete. Then the old logs are deleted, and finally the
marker file that permits their deletion. So the migration can be killed at any point, and the next process resumes it.
"""

from __future__ import annotations

import fcntl
import logging
import os
import shutil
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from participant.logs.parts import PartName, RecordRun, WriterId
from participant.logs.recovery import LogIdentity, newest_first
from participant.logs.segment import Batch, CorruptLog, array_header, ordinal_of, read_batches
from participant.runtime.persistence.disk.folder import OWNER_NAME, LocalFolder, store_error
from participant.runtime.persistence.disk.log_files import LogFiles, input_segment_bytes
from protocol.errors import StoreError
from protocol.system.files import Files, FolderFiles
from protocol.system.folder import COPIED_NAME, LOG_NAME, OLD_LOG_NAMES
from protocol.system.fsync import sync

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


log = logging.getLogger("cleancut.participant.log")

_DRAFT: Final = f"{LOG_NAME}.new"
_NO_WAY_BACK: Final = (
    b"Input, turns and steps are in log/ now. This file keeps earlier versions from starting without them.\n"
)


def old_batches(files: Files, part: PartName, identity: LogIdentity | None) -> Iterator[Batch]:
    """All batches of one old log. Raises `CorruptLog`, `StoreError` and `OSError`."""
    segments = []
    for segment in newest_first(files.names(), files.read_head, identity, files.where):
        segments.append(segment)
        if segment.header.base:
            break
    if part is PartName.EFFECTS and segments and not segments[-1].header.base:
        raise CorruptLog(f"{files.where}/{segments[-1].name}", 0, "the segments before it are missing")
    while segments:
        name, header, start = segments.pop()
        path = f"{files.where}/{name}"
        following = segments[-1].header if segments else None
        if header.kind != str(part):
            raise CorruptLog(path, 0, f"it belongs to a log of {header.kind}, not of {part}")
        batches, end = read_batches(files.read(name), start, path, size=None if following is None else following.size)
        if following is not None and (end.chain, end.next) != (following.chain, following.first):
            raise CorruptLog(path, end.size, "the next segment does not continue from this segment's records")
        yield from batches


def take_over_old_logs(folder: LocalFolder, identity: LogIdentity, *, input_bytes_max: int, turn_base: str) -> None:
    """Make one log of the old ones, if a participant's folder has any. Blocks.

    Args:
        folder: The participant's folder.
        identity: The expected cluster and participant.
        input_bytes_max: The setting ``input_log_bytes_max``.
        turn_base: Name of the turn log's base file. Deleting it invalidates the logged turns.

    Raises:
        CorruptLog: The old input or steps are damaged. They stay as they are.
        StoreError: The disk does not work, or the logs belong to somebody else.
    """
    new = folder.path / LOG_NAME
    try:
        handle = os.open(folder.path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            with suppress(OSError):  # NFS cannot lock a folder
                fcntl.flock(handle, fcntl.LOCK_EX)  # a supervisor may have started two processes
            old = [path for name in OLD_LOG_NAMES if (path := folder.path / name).is_dir()]
            if old and not new.exists():
                _copy(folder, identity, input_bytes_max, turn_base)
                log.info("%s: migrated the input, turn and step logs into one log", folder.path)
            if (new / COPIED_NAME).exists():
                sync(folder.path)
                for path in old:
                    shutil.rmtree(path)
                folder.replace(OLD_LOG_NAMES[PartName.INPUTS], _NO_WAY_BACK)
                FolderFiles(new).remove([COPIED_NAME])
            else:
                for path in filter(os.path.isdir, old):
                    _remove_leftover(path, new)
        finally:
            os.close(handle)
    except OSError as error:
        raise store_error("put", str(new), error) from error


def _remove_leftover(path: Path, new: Path) -> None:
    """Remove an old-style folder that holds only a ledger name, left by an earlier version that refused to start."""
    if any(entry.name != "name.json" and not entry.name.startswith(".tmp-") for entry in path.iterdir()):
        why = f"it is the log of an earlier version, and {new} has a later one. Move the obsolete one away"
        raise StoreError("open", str(path), why)
    shutil.rmtree(path)


def _copy(folder: LocalFolder, identity: LogIdentity, input_bytes_max: int, turn_base: str) -> None:
    paths = [folder.path / name for name in OLD_LOG_NAMES]
    if (owner := folder.get(OWNER_NAME)) is not None:
        for path in filter(os.path.isdir, (paths[PartName.INPUTS], paths[PartName.EFFECTS])):
            files = FolderFiles(path)
            # Raises if the folder belongs to another cluster or participant.
            next(newest_first(files.names(), files.read_head, identity, files.where), None)
        folder.replace(OWNER_NAME, owner)  # a process of the earlier version that still runs acknowledges nothing more
    draft = folder.path / _DRAFT
    try:
        for with_turns in (True, False):
            shutil.rmtree(draft, ignore_errors=True)
            if _fill(draft, paths, identity, input_segment_bytes(input_bytes_max), with_turns=with_turns):
                break
            folder.set_aside(str(PartName.TURNS), without=turn_base, of=paths[PartName.TURNS].name)
        # The effect ledger's name and its archive belong to its records.
        for path in paths[PartName.EFFECTS].glob("[!.]*"):
            if ordinal_of(path.name) is None and path.is_file() and not path.name.endswith("-shm"):
                _link(path, draft / path.name)
        FolderFiles(draft).create(COPIED_NAME, b"")
        os.rename(draft, folder.path / LOG_NAME)
    except OSError, StoreError:
        shutil.rmtree(draft, ignore_errors=True)  # on a full disk, others need the room
        raise


def _fill(draft: Path, paths: list[Path], identity: LogIdentity, input_bytes: int, *, with_turns: bool) -> bool:
    """Copy all records. False: the turns are damaged."""
    home = LogFiles(FolderFiles.made(draft), identity, input_bytes=input_bytes)
    try:
        home.begin(WriterId(0, 0))
        for part, path in zip(PartName, paths, strict=True):
            if not path.is_dir() or (part is PartName.TURNS and not with_turns):
                continue
            try:
                for run in joined(old_batches(FolderFiles(path), part, identity), input_bytes // 4):
                    home.write({part: run}, sync=True)
            except CorruptLog as error:
                if part is not PartName.TURNS:
                    raise
                log.error("the turn log is unusable, so the cluster will roll back to an epoch: %s", error)  # noqa: TRY400 - no traceback needed
                return False
    finally:
        home.close()
    return True


def joined(batches: Iterator[Batch], size: int) -> Iterator[RecordRun]:
    """Regroup records into runs of about `size` bytes. The first run resets the part."""
    data = bytearray()
    count = 0
    end = 0
    is_first = True
    for batch in batches:
        data += batch.body[len(array_header(batch.records_count)) :]
        count = count + batch.records_count
        end = batch.first + batch.records_count
        if len(data) >= size:
            yield RecordRun(end - count, count, bytes(data), is_first)
            data = bytearray()
            count = 0
            is_first = False
    if count:
        yield RecordRun(end - count, count, bytes(data), is_first)


def _link(path: Path, to: Path) -> None:
    try:
        os.link(path, to)
    except OSError:
        shutil.copy2(path, to)  # this file system has no hard links
    sync(to)
