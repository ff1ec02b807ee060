"""A workspace's folder with its note (`participant.agents.which_tree.Note`). It blocks.

The note is an extended attribute of the folder. So it is gone when the folder is, and each process that gets the agent finds it.
Where the system has no such attributes, it is a hidden file beside the folder.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec

from participant.agents.which_tree import Note
from participant.runtime.workspaces.folder import Folder
from protocol.ids import Digest
from protocol.system.files import write_durably
from protocol.system.fsync import sync, sync_file
from protocol.trees.nodes import below, listing

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from protocol.trees.nodes import Get

_ATTRIBUTE: Final = "user.cleancut"
_SYNCED_MAX: Final = 256
"""More files are synced sooner with the whole disk than one by one."""


def read_note(folder: Path) -> Note | None:
    """The note of a folder; None: it has none that can be read."""
    with suppress(AttributeError, OSError, ValueError, msgspec.MsgspecError):
        return msgspec.msgpack.decode(os.getxattr(folder, _ATTRIBUTE), type=Note)
    with suppress(OSError, ValueError, msgspec.MsgspecError):
        inode, note = msgspec.msgpack.decode(_beside(folder).read_bytes(), type=tuple[int, Note])
        # A folder that was deleted and made again may have its old number.
        if inode == folder.stat().st_ino and any(folder.iterdir()):
            return note
    return None


def remove_note(folder: Path) -> None:
    """Make it a folder like any other."""
    with suppress(AttributeError, OSError):
        os.removexattr(folder, _ATTRIBUTE)
    _beside(folder).unlink(missing_ok=True)


def _beside(folder: Path) -> Path:
    return folder.with_name(f".{folder.name}.cleancut")


class NotedFolder(Folder):
    def read_note(self) -> Note | None:
        return read_note(self.path)

    def write_note(self, note: Note, *, durably: bool) -> None:
        """Replace the note. Raises `OSError`."""
        try:
            os.setxattr(self.path, _ATTRIBUTE, msgspec.msgpack.encode(note))
        except (AttributeError, OSError) as error:
            if isinstance(error, OSError) and error.errno not in {errno.ENOTSUP, errno.EPERM}:
                raise
            write_durably(_beside(self.path), msgspec.msgpack.encode((self.path.stat().st_ino, note)))
        else:
            if durably:
                sync(self.path)

    def sync_changes(self, before: str, after: str) -> None:
        """Make durable what programs have written. What a power cut makes of it would otherwise count as a person's change."""
        paths = list(islice(_changed(self._blobs.get, Digest(before), Digest(after), self.path), _SYNCED_MAX))
        if len(paths) == _SYNCED_MAX:
            os.sync()
            return
        for path in paths:
            with suppress(OSError):  # somebody has changed it since
                descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
                try:
                    sync_file(descriptor)
                finally:
                    os.close(descriptor)


def _changed(get: Get, before: Digest, after: Digest, folder: Path) -> Iterator[Path]:
    if before != after:
        old = listing(get, before)
        for name, entry in listing(get, after).items():
            if entry.kind == "folder":
                yield from _changed(get, below(old.get(name)), entry.digest, folder / os.fsdecode(name))
            elif entry != old.get(name):
                yield folder / os.fsdecode(name)
        yield folder
