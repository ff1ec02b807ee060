"""Records which turns are running, so that after a crash the next process can find a poison message.

Each running turn has a `CrashMark` (`participant.agents.failures.deaths`) in a file that is memory-mapped and never
synced. An update needs no system call, and survives a kill. After a power failure the file may be stale, empty or
corrupt, which only delays the detection.

A copy-on-write file system, such as btrfs, needs free space for each change. When it is full, a write to a mapped
page ends the process with SIGBUS. There each mark is written with a system call, which can fail without harm.
"""

from __future__ import annotations

import logging
import mmap
import os
import struct
import threading
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from participant.agents.failures.deaths import CrashMark
from protocol.system.reading import read_large

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

log = logging.getLogger("cleancut.participant.turns")

FILE: Final = "open-turns"
_LAYOUT: Final = struct.Struct("<16sBBHH10x")
"""The fields of a `CrashMark`. Zeros are no mark."""
_STATE_AT: Final = 16
_EMPTY: Final = bytes(_LAYOUT.size)
_STEPS: Final = struct.Struct("<H")
_STEPS_AT: Final = 20


class Slot:
    """The place of one mark in a mapped file."""

    __slots__ = ("_view",)

    def __init__(self, view: memoryview) -> None:
        self._view = view

    def write(self, mark: CrashMark) -> None:
        """Replace the mark."""
        _LAYOUT.pack_into(self._view, 0, *mark)

    def opened(self, message: bytes) -> None:
        """Mark a turn as running for a message that is not a crash suspect. Hot path: avoids creating a `CrashMark`."""
        _LAYOUT.pack_into(self._view, 0, message, 1, 0, 0xFFFF, 0xFFFF)

    def set_state(self, state: int) -> None:
        """Change `CrashMark.state`."""
        self._view[_STATE_AT] = state

    def set_steps(self, steps: int) -> None:
        """Change `CrashMark.steps`. Call `set_state` after it."""
        _STEPS.pack_into(self._view, _STEPS_AT, steps)

    def clear(self) -> None:
        """Leave no mark."""
        self._view[:] = _EMPTY

    def detach(self) -> None:
        """Leave the file as it is from now on. It is unmapped when no slot is in it any more."""
        self._view = memoryview(bytearray(_EMPTY))


class _WrittenSlot(Slot):
    """The place of one mark in a file that is not mapped. `write_out` gets its bytes after each change."""

    __slots__ = ("_write_out", "_written")

    def __init__(self, write_out: Callable[[memoryview], None]) -> None:
        super().__init__(memoryview(bytearray(_EMPTY)))
        self._write_out = write_out
        self._written = _EMPTY

    def write(self, mark: CrashMark) -> None:
        super().write(mark)
        self._flush()

    def opened(self, message: bytes) -> None:
        super().opened(message)
        self._flush()

    def set_state(self, state: int) -> None:
        super().set_state(state)
        self._flush()

    def clear(self) -> None:
        super().clear()
        self._flush()

    def _flush(self) -> None:
        if (data := bytes(self._view)) != self._written:
            self._written = data
            self._write_out(self._view)


class Marks:
    """The file of this process. It takes the place of the last one's, which a frozen process may still write to."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / FILE
        self._slots: list[Slot] = []
        self._free: list[Slot] = []
        self._size = 0
        self._handle: int | None = None
        self._mapped = True
        self._writing = threading.RLock()
        """Serializes writes with closing the descriptor, whose number could be reused for another file."""
        self.left: list[CrashMark] = []
        """The marks left by the previous process."""
        try:
            with suppress(FileNotFoundError):
                data = read_large(self._path)
                whole = data[: len(data) - len(data) % _LAYOUT.size]
                self.left = [CrashMark(*fields) for fields in _LAYOUT.iter_unpack(whole) if any(fields[0])]
                self._path.unlink()
            self._handle = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            self._mapped = not _copies_on_write(self._handle)
        except OSError as error:
            self._give_up(error)

    def take(self) -> Slot:
        """An empty slot."""
        if not self._free:
            self._free = self._more(max(self._size, mmap.ALLOCATIONGRANULARITY))
            self._slots += self._free
        return self._free.pop()

    def give_back(self, slot: Slot) -> None:
        """Empty a slot, for somebody else."""
        slot.clear()
        self._free.append(slot)

    def close(self) -> None:
        """Close the file. Threads may still write to their slots, to no effect."""
        for slot in self._slots:
            slot.detach()
        self._close_handle()

    def _close_handle(self) -> None:
        with self._writing:
            handle = self._handle
            self._handle = None
        if handle is not None:
            os.close(handle)

    def _more(self, size: int) -> list[Slot]:
        offset = self._size
        self._size = self._size + size
        positions = range(0, size, _LAYOUT.size)
        if not self._mapped:
            return [_WrittenSlot(partial(self._write_out, offset + at)) for at in reversed(positions)]
        view = memoryview(self._map(offset, size))
        return [Slot(view[at : at + _LAYOUT.size]) for at in positions]

    def _write_out(self, offset: int, data: memoryview) -> None:
        with self._writing:
            try:
                if self._handle is not None:
                    os.pwrite(self._handle, data, offset)
            except OSError as error:
                self._give_up(error)
                # Its marks stay as they are from now on, so they would blame turns that have long ended.
                with suppress(OSError):
                    self._path.unlink()

    def _map(self, offset: int, size: int) -> mmap.mmap:
        if self._handle is not None:
            try:
                # Avoid a sparse file: on a full disk, the first write to a mapped hole would kill the process.
                written = 0
                while written < size:
                    written += os.pwrite(self._handle, bytes(size - written), offset + written)
                return mmap.mmap(self._handle, size, offset=offset)
            except OSError as error:
                self._give_up(error)
        return mmap.mmap(-1, size)

    def _give_up(self, error: OSError) -> None:
        self._close_handle()
        log.warning(
            "%s cannot be written, so a message that kills this process may go unnoticed: %s", self._path, error
        )


def _copies_on_write(handle: int) -> bool:
    """Detect btrfs by its inode count of zero. Unlike the file system's name, that shows through an overlay mount."""
    return os.fstatvfs(handle).f_files == 0
