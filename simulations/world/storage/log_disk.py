"""A simulated folder of logs or journals, with power loss, crashes between any two operations, and failing syncs.

For each file, `SimulatedFiles` tracks which bytes are synced and which are only in the page cache. A power loss keeps a
random prefix of the unsynced bytes, and zeroes random sectors of that prefix.
"""

from __future__ import annotations

import errno
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from protocol.errors import FencedError
from protocol.system.disk_space import DiskSpace

if TYPE_CHECKING:
    from collections.abc import Iterable

    from simulations.world.prng import Prng

SECTOR: Final = 512


class ProcessDied(BaseException):
    """The simulated process dies here. This is not an `Exception`, because the Raft library would catch that."""


@dataclass(slots=True)
class Unsynced:
    """Tracks the fate of the bytes written to a file since its last sync."""

    lost: bool = False
    """Whether a power loss or a failed sync came first, so that any of these bytes may be gone."""


@dataclass(slots=True)
class _File:
    content: bytearray = field(default_factory=bytearray)
    synced: int = 0
    """Bytes from the start that survive a power loss."""
    last: int = 0
    """Where the last write began."""
    unsynced: Unsynced = field(default_factory=Unsynced)

    def settle(self, *, lost: bool) -> None:
        """Record whether the unsynced bytes became durable, and start tracking the next ones."""
        self.unsynced.lost, self.unsynced = lost, Unsynced()


class SimulatedFiles:
    """One folder, as `protocol.system.files.Files`. It outlives processes."""

    def __init__(self, prng: Prng, where: str = "/simulated/log") -> None:
        self._prng = prng
        self._files: dict[str, _File] = {}
        self._renamed: list[tuple[str, str, _File | None]] = []
        """Renames that are not durable: from, to, and the file that had this name."""
        self.where = where
        self.space = DiskSpace()
        self.operations = 0
        """Number of operations so far. A test can let the process die at each of them in turn."""
        self.die_at: int | None = None
        """The operation at which the process dies, before it takes effect or in the middle of it."""
        self.fail_next_sync = 0
        """If set, the next sync fails with this errno and drops the unsynced data, as on Linux. A retry succeeds."""
        self.fail_next_append = 0
        """If set, the next write stops halfway and fails with this errno."""

    # Operations called by processes.

    def names(self) -> list[str]:
        return sorted(self._files)

    def read_head(self, name: str, size: int) -> bytes:
        return bytes(self._file(name).content[:size])

    def read(self, name: str) -> bytes:
        return bytes(self._file(name).content)

    def _file(self, name: str) -> _File:
        if name not in self._files:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", name)
        return self._files[name]

    def create(self, name: str, data: bytes) -> None:
        """See `Files.create`. If the process dies here, the file may or may not exist."""
        dies = self._dies_here()
        if self.fail_next_sync:
            number = self.fail_next_sync
            self.fail_next_sync = 0
            raise OSError(number, "simulated")
        if name in self._files:
            raise FileExistsError(errno.EEXIST, "File exists", name)
        if not dies or self._prng.chance(1, 2):
            self._files[name] = _File(bytearray(data), len(data))
        if dies:
            raise ProcessDied

    def replace(self, name: str, data: bytes) -> None:
        """See `Files.replace`. The process can die before the rename, before it is durable, or afterwards."""
        self._step()
        old = self._files.get(name)
        self.put(name, data)
        if self._dies_here():
            # The new name is only in the cache. A kill leaves the new file; a power loss may bring the old one back.
            if self._prng.chance(1, 2):
                if old is None:
                    del self._files[name]
                else:
                    self._files[name] = old
            raise ProcessDied
        self._step()

    def rename(self, name: str, to: str) -> None:
        self._step()
        file = self._file(name)
        self._renamed.append((name, to, self._files.get(to)))
        self._files[to] = file
        del self._files[name]

    def append(self, name: str, data: bytes, at: int | None = None) -> None:
        """See `Files.append`. Dying here leaves a part of the data written."""
        del at
        file = self._files[name]
        file.last = len(file.content)
        if self._dies_here():
            file.content += data[: self._prng.below(len(data) + 1)]
            raise ProcessDied
        if self.fail_next_append:
            number = self.fail_next_append
            self.fail_next_append = 0
            file.content += data[: len(data) // 2]
            raise OSError(number, "simulated")
        file.content += data

    def sync(self, name: str) -> None:
        self._step()
        file = self._files[name]
        if self.fail_next_sync:
            number = self.fail_next_sync
            self.fail_next_sync = 0
            # The pages are marked clean although they never reached the disk.
            file.content[file.synced :] = bytes(len(file.content) - file.synced)
            file.settle(lost=True)
            raise OSError(number, "simulated")
        file.synced = len(file.content)
        file.settle(lost=False)

    def truncate(self, name: str, size: int) -> None:
        self._step()
        file = self._files[name]
        del file.content[size:]
        file.synced = len(file.content)

    def remove(self, names: Iterable[str]) -> None:
        """See `Files.remove`. A process that dies here leaves the later files."""
        for name in names:
            self._step()
            self._files.pop(name, None)
        self._renamed.clear()

    def close(self) -> None:
        pass

    # Faults.

    def lose_power(self) -> None:
        """Lose power: keep a random prefix of each file's unsynced bytes, with random sectors zeroed."""
        self.die_at = None
        while self._renamed:
            name, to, old = self._renamed.pop()
            if old is not None and to in self._files and self._prng.chance(1, 2):
                self._files[name] = self._files[to]
                self._files[to] = old
        for file in self._files.values():
            kept = self._prng.between(file.synced, len(file.content))
            del file.content[kept:]
            start = file.synced
            while start < kept:
                stop = min(kept, start - start % SECTOR + SECTOR)
                if self._prng.chance(1, 2):
                    file.content[start:stop] = bytes(stop - start)
                start = stop
            file.synced = kept
            file.settle(lost=True)

    def die_soon(self, operations: int) -> None:
        """Let the process die in the n-th operation from now on, from 1."""
        self.die_at = self.operations + operations

    def unsynced(self) -> list[Unsynced]:
        """Return a tracker for each file that currently has unsynced bytes."""
        return [file.unsynced for file in self._files.values() if file.synced < len(file.content)]

    def older_bytes(self, name: str) -> int:
        """How many bytes of a file are durable and lie before its last write."""
        file = self._files[name]
        return min(file.last, file.synced)

    def flip_bit(self, name: str, byte: int, bit: int) -> None:
        """Flip a bit."""
        self._files[name].content[byte] ^= 1 << bit

    def put(self, name: str, data: bytes) -> None:
        """Create or overwrite a file durably, without faults."""
        self._files[name] = _File(bytearray(data), len(data))

    def delete(self, name: str) -> None:
        """Delete a file, as an operator might by mistake."""
        del self._files[name]

    def wipe(self) -> None:
        """Replace the disk with an empty one."""
        self._files.clear()

    def copy(self) -> SimulatedFiles:
        """Return an independent copy of the folder."""
        clone = SimulatedFiles(self._prng, self.where)
        clone._files = {name: _File(bytearray(f.content), f.synced) for name, f in self._files.items()}
        return clone

    def _step(self) -> None:
        if self._dies_here():
            raise ProcessDied

    def _dies_here(self) -> bool:
        self.operations += 1
        return self.die_at is not None and self.operations >= self.die_at


class SimulatedOwner:
    """A `participant.runtime.persistence.disk.folder.Owner` whose folder a test can take away."""

    def __init__(self) -> None:
        self.taken = False

    def take_over(self, writer_id: object) -> None:
        self.check()

    def check(self) -> None:
        if self.taken:
            raise FencedError("somebody else has the folder")
