"""Metadata attached to a workspace folder: its owner, its last save, and what was running in it. All functions block.

This *note* is an extended attribute, so it is deleted with the folder, and any process that takes the agent over finds
it. Without extended attribute support, it is a hidden file beside the folder.

A *tree* is the digest of a saved folder. The *journal* is the agent's numbered list of changes between trees. An
*outside edit* is a change by anyone but the agent. A *place* is a hash of the position of a step or wait in its turn.
"""

from __future__ import annotations

import errno
import os
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from protocol.system.files import write_durably
from protocol.system.fsync import sync

if TYPE_CHECKING:
    from pathlib import Path

# All extended attributes of a folder share 4 kB.
STEPS_MAX: Final = 50
UNSAVED_MAX: Final = 200
PARKED: Final = b"parked"
"""The place of the wait for a decision about a step, or for the next process."""
FORGOTTEN: Final = "forgotten:"
"""Precedes `FolderNote.cluster` once the agent is deleted. Older releases ignore the note, as another cluster's."""
_ATTRIBUTE: Final = "user.cleancut"
_HEARTBEAT_ATTRIBUTE: Final = "user.cleancut.alive"
_HEARTBEAT_SECONDS: Final = 0.25
_HEARTBEAT_SLACK_NS: Final = 1_000_000_000


class JournalGap(NamedTuple):
    """An exclusive range of journal numbers that a shared folder lacks, because those saves were on another disk."""

    base: str
    """The newest tree from before the gap; empty if the folder was adopted."""
    after: int
    before: int


def newest_gap(*gaps: JournalGap | None) -> JournalGap | None:
    """Return the gap that starts last, if any."""
    return max(filter(None, gaps), key=lambda gap: gap.after, default=None)


class FolderNote(msgspec.Struct, frozen=True, omit_defaults=True):
    """A workspace folder's metadata. A shared folder has that of the agent that used it last."""

    cluster: str
    agent: str
    first: str
    """The folder's tree when Cleancut first used it."""
    tree: str
    """The tree at the last save."""
    idle: bool = msgspec.field(default=False, name="rests")
    """None of the agent's code runs, so whatever differs from `tree` is an outside edit."""
    message: bytes = b""
    turn: bytes = b""
    wait: bytes = b""
    """The place of the question, call, sleep or model request for which that turn waits."""
    steps: tuple[tuple[bytes, int, bool], ...] = ()
    """The running steps: place, start in system ticks, and whether the step is repeatable."""
    process: str = ""
    begun_from: tuple[str, ...] = ()
    """What the folder held when a checkout began that has not finished."""
    number: int = 0
    """The newest journal entry that the folder has."""
    last_edit: int = 0
    """The journal number of the newest outside edit that the folder has."""
    since: tuple[int, ...] = ()
    """For each of `steps`, the journal number after which its changes start."""
    saved_at: int = 0
    """When the last save started, in nanoseconds since 1970. 0 in data format 4."""
    unsaved: tuple[int, ...] = ()
    """Checksums of the first `UNSAVED_MAX` paths that the last save ignored or skipped."""
    fetched: JournalGap | None = None
    """Only if shared: from the newest tree that came from another worker to the first number given here."""
    resumed: JournalGap | None = None
    """Only if shared: from the last save of the previous process to the first save of `process`."""
    rewound: bool = False
    """The turn is being replayed up to a step that may be in doubt, so its handler only repeats earlier writes."""
    origin: int = 0
    """See `FileChange.origin`."""

    def gap_at(self, number: int) -> JournalGap | None:
        """The gap with this number, unless a newer save has been fetched already."""
        if self.fetched and number <= self.fetched.after:
            return None
        return newest_gap(*(gap for gap in (self.fetched, self.resumed) if gap and gap.after < number < gap.before))


def read_note(folder: Path) -> FolderNote | None:
    """The note of a folder, if it has one that can be read, and its agent is not forgotten."""
    note = read_any_note(folder)
    return None if note is None or note.cluster.startswith(FORGOTTEN) else note


def read_any_note(folder: Path) -> FolderNote | None:
    """The note of a folder, including one that `mark_forgotten` has left."""
    with suppress(AttributeError, OSError, ValueError, msgspec.MsgspecError):
        return msgspec.msgpack.decode(os.getxattr(folder, _ATTRIBUTE), type=FolderNote)
    with suppress(OSError, ValueError, msgspec.MsgspecError):
        inode, note = msgspec.msgpack.decode(_sidecar_path(folder).read_bytes(), type=tuple[int, FolderNote])
        # A folder that was deleted and recreated may reuse its inode number.
        if inode == folder.stat().st_ino and any(folder.iterdir()):
            return note
    return None


def write_note(folder: Path, note: FolderNote, *, durably: bool) -> None:
    """Replace the note. Raises `OSError`."""
    try:
        os.setxattr(folder, _ATTRIBUTE, msgspec.msgpack.encode(note))
    except (AttributeError, OSError) as error:
        if isinstance(error, OSError) and error.errno not in {errno.ENOTSUP, errno.EPERM}:
            raise
        write_durably(_sidecar_path(folder), msgspec.msgpack.encode((folder.stat().st_ino, note)))
    else:
        if durably:
            sync(folder)


def mark_forgotten(folder: Path, note: FolderNote) -> None:
    """Free a folder for other agents, and keep only what an erasure needs to recognize it. Raises `OSError`."""
    remove_note(folder)
    write_note(folder, FolderNote(FORGOTTEN + note.cluster, note.agent, note.first, ""), durably=False)


def remove_note(folder: Path) -> None:
    """Remove all workspace metadata from a folder."""
    for attribute in (_ATTRIBUTE, _HEARTBEAT_ATTRIBUTE):
        with suppress(AttributeError, OSError):
            os.removexattr(folder, attribute)
    _sidecar_path(folder).unlink(missing_ok=True)


def _sidecar_path(folder: Path) -> Path:
    return folder.with_name(f".{folder.name}.cleancut")


class Heartbeat:
    """Stamps the time on folders in which a handler runs.

    After a crash, this separates the handler's last writes from edits that were made while the program was down. It
    uses a thread, because a handler may block the event loop.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._folders: set[Path] = set()
        self._running = False

    def start(self, folder: Path) -> None:
        """Stamp a folder now, and until `stop`."""
        with self._lock:
            if folder not in self._folders:
                _stamp(folder)
                self._folders.add(folder)
            if not self._running:
                threading.Thread(target=self._run, name="cleancut workspace heartbeat", daemon=True).start()
                self._running = True

    def stop(self, folder: Path) -> None:
        """Stop stamping a folder. The thread exits when no folder is left."""
        with self._lock:
            self._folders.discard(folder)

    def _run(self) -> None:
        while True:
            time.sleep(_HEARTBEAT_SECONDS)
            with self._lock:
                folders = list(self._folders)
                if not folders:
                    self._running = False
                    return
            for folder in folders:
                _stamp(folder)


def _stamp(folder: Path) -> None:
    try:
        os.setxattr(folder, _HEARTBEAT_ATTRIBUTE, time.time_ns().to_bytes(8))
    except AttributeError, OSError:
        with suppress(OSError):
            os.utime(_sidecar_path(folder))


def down_since(folder: Path) -> int:
    """An instant by which the last handler in a folder had stopped; 0 if that is not known."""
    with suppress(AttributeError, OSError):
        return int.from_bytes(os.getxattr(folder, _HEARTBEAT_ATTRIBUTE)) + _HEARTBEAT_SLACK_NS
    with suppress(OSError):
        return _sidecar_path(folder).stat().st_mtime_ns + _HEARTBEAT_SLACK_NS
    return 0
