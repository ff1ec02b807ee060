"""A simulated disk for the production filesystem store. It keeps only what fsync guarantees.

Writes go to the page cache. Syncing a file makes its bytes durable, and syncing a folder makes its entries durable. A
power cut keeps durable data, and randomly keeps, drops, truncates or garbles the rest. After a failed sync the pages
are lost but marked clean, so the next sync reports success (Rebello et al. 2020).

It replaces `protocol.storage.system.SystemCalls`, and touches no real file. It does not simulate multiple disks, quotas
or file times (all timestamps are zero).
"""

from __future__ import annotations

import errno
import os
import stat
from typing import TYPE_CHECKING, Final

from protocol.storage.system import SystemCalls

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from simulations.world.prng import Prng

_GARBAGE: Final = b"\xde\xad\xbe\xef"


class _File:
    __slots__ = ("data", "durable")

    def __init__(self, data: bytes = b"", durable: bytes | None = None) -> None:
        self.data = data
        self.durable = durable
        """The bytes that a power cut is certain to leave; None: not even the length is certain."""


class _Folder:
    __slots__ = ("changed", "durable", "entries", "lost")

    def __init__(self) -> None:
        self.entries: dict[str, _File | _Folder] = {}
        self.durable: dict[str, _File | _Folder] = {}
        self.changed: dict[str, None] = {}
        """Names that may not be durable yet. A sync looks at these only."""
        self.lost: dict[str, _File | _Folder | None] = {}
        """Changes lost by a failed sync. They count as clean until the folder changes again, because a file system
        rewrites the entire directory block."""

    def note(self, *names: str) -> None:
        """Mark these names as changed."""
        self.changed.update(dict.fromkeys(names))
        self.lost.clear()


class SimulatedDisk(SystemCalls):
    """One disk.

    Attributes:
        trouble: Called with the name of each system call before it runs. Returns an errno to fail the call, or 0. It
            may also raise, to simulate the death of the process.
        calls: Number of system calls so far.
    """

    def __init__(self) -> None:
        self.root = _Folder()
        self.trouble: Callable[[str], int] = lambda _: 0
        self.calls = 0
        self._open: dict[int, _File | _Folder] = {}
        self._descriptor = 10
        self._temporary = 0

    def is_folder(self, descriptor: int) -> bool:
        """Whether a descriptor refers to a folder."""
        return isinstance(self._open[descriptor], _Folder)

    # --- power cuts ---------------------------------------------------------------------------------------------------

    def image(self, random: Prng | None = None) -> SimulatedDisk:
        """A copy of the disk after a power cut at this moment.

        Args:
            random: Decides what happens to unsynced data. With None, all of it is lost.
        """
        disk = SimulatedDisk()
        disk.root = _folder_after_cut(self.root, random, {})
        return disk

    def spoil(self, path: str, data: bytes | None) -> None:
        """Change a file without a system call, in the cache and on the platter; None: remove it."""
        *folders, name = path.strip("/").split("/")
        folder = self.root
        for part in folders:
            node = folder.entries[part]
            assert isinstance(node, _Folder), f"{part} of {path} is no folder"
            folder = node
        if data is None:
            folder.entries.pop(name)
            folder.durable.pop(name, None)
            return
        file = folder.entries[name]
        assert isinstance(file, _File), f"{path} is no file"
        file.data = data
        if file.durable is not None:
            file.durable = data

    def everything(self) -> SimulatedDisk:
        """Return a fault-free view of the same files, with its own descriptors and call counter."""
        disk = SimulatedDisk()
        disk.root = self.root
        return disk

    # --- for oracles --------------------------------------------------------------------------------------------------

    def find(self, path: str) -> bytes | None:
        """The visible bytes of a file; None: there is no such file."""
        node: _File | _Folder | None = self.root
        for name in path.split("/"):
            if not isinstance(node, _Folder):
                return None
            node = node.entries.get(name)
        return node.data if isinstance(node, _File) else None

    def find_durable(self, path: str) -> bytes | None:
        """The bytes of a file after the worst power cut at this moment, as in `image`."""
        node: _File | _Folder | None = self.root
        for name in path.split("/"):
            if not isinstance(node, _Folder):
                return None
            node = node.durable.get(name)
        return (node.durable or b"") if isinstance(node, _File) else None

    def paths(self, *, durable: bool) -> Iterator[str]:
        """All files by path. With `durable` only those that the worst power cut leaves."""
        return _paths_under(self.root, "", durable=durable)

    # --- the calls ----------------------------------------------------------------------------------------------------

    def _begin(self, call: str) -> None:
        self.calls += 1
        number = self.trouble(call)
        if number:
            raise OSError(number, os.strerror(number))

    def _opened(self, node: _File | _Folder) -> int:
        self._descriptor += 1
        self._open[self._descriptor] = node
        return self._descriptor

    def _folder(self, descriptor: int) -> _Folder:
        node = self._open[descriptor]
        if not isinstance(node, _Folder):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
        return node

    def _file(self, descriptor: int) -> _File:
        node = self._open[descriptor]
        if not isinstance(node, _File):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR))
        return node

    def open_root(self, path: str) -> int:
        """Open the root: any path is this disk's root."""
        self._begin("open_root")
        return self._opened(self.root)

    def open_folder(self, name: str, folder: int) -> int:
        """Open a folder in a folder."""
        self._begin("open_folder")
        parent = self._folder(folder)
        node = parent if name == "." else parent.entries.get(name)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        if not isinstance(node, _Folder):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
        return self._opened(node)

    def open_file(self, name: str, folder: int) -> int:
        """Open a file for reading."""
        self._begin("open_file")
        node = self._folder(folder).entries.get(name)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        return self._opened(node)

    def create_file(self, name: str, folder: int) -> int:
        """Create a file."""
        self._begin("create_file")
        parent = self._folder(folder)
        if name in parent.entries:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))
        created = parent.entries[name] = _File()
        parent.note(name)
        return self._opened(created)

    def make_folder(self, name: str, folder: int) -> None:
        """Create a folder."""
        self._begin("make_folder")
        parent = self._folder(folder)
        if name in parent.entries:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))
        parent.entries[name] = _Folder()
        parent.note(name)

    def write(self, descriptor: int, data: memoryview) -> int:
        """Write into the cache."""
        self._begin("write")
        file = self._file(descriptor)
        file.data += bytes(data)
        return len(data)

    def read(self, descriptor: int, length: int, offset: int) -> bytes:
        """Read from the cache."""
        self._begin("read")
        return self._file(descriptor).data[offset : offset + length]

    def expect(self, descriptor: int, offset: int, length: int) -> None:
        """Does nothing: everything is in memory."""

    def sync(self, descriptor: int) -> None:
        """Make the cached bytes or names durable. If that fails, they are lost and count as clean."""
        node = self._open[descriptor]
        try:
            self._begin("sync_folder" if isinstance(node, _Folder) else "sync_file")
        except OSError:
            if isinstance(node, _File) and node.durable is None:
                node.durable = b""
            elif isinstance(node, _Folder):
                for name in node.changed:
                    if node.entries.get(name) is not node.durable.get(name):
                        node.lost[name] = node.entries.get(name)
            raise
        if isinstance(node, _Folder):
            for name in list(node.changed):
                entry = node.entries.get(name)
                if name in node.lost and node.lost[name] is entry:
                    continue
                del node.changed[name]
                if entry is None:
                    node.durable.pop(name, None)
                else:
                    node.durable[name] = entry
        elif node.durable is None:
            node.durable = node.data

    def link(self, source: str, target: str, folder: int) -> None:
        """Give a file a second name."""
        self._begin("link")
        entries = self._folder(folder).entries
        if target in entries:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))
        entries[target] = entries[source]
        self._folder(folder).note(target)

    def rename(self, source: str, target: str, folder: int) -> None:
        """Rename a file."""
        self._begin("rename")
        entries = self._folder(folder).entries
        entries[target] = entries.pop(source)
        self._folder(folder).note(source, target)

    def lock(self, descriptor: int) -> None:
        """Does nothing: simulated processes never interrupt each other within a call."""

    def unlink(self, name: str, folder: int) -> None:
        """Remove a name."""
        self._begin("unlink")
        if self._folder(folder).entries.pop(name, None) is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        self._folder(folder).note(name)

    def status(self, descriptor: int) -> os.stat_result:
        """Kind and size of a file."""
        node = self._open[descriptor]
        mode = stat.S_IFDIR | 0o700 if isinstance(node, _Folder) else stat.S_IFREG | 0o600
        size = 0 if isinstance(node, _Folder) else len(node.data)
        return os.stat_result((mode, 0, 0, 1, 0, 0, size, 0, 0, 0))

    def names(self, descriptor: int) -> list[tuple[str, bool]]:
        """Names in a folder."""
        self._begin("names")
        return [(name, isinstance(node, _Folder)) for name, node in self._folder(descriptor).entries.items()]

    def close(self, descriptor: int) -> None:
        """Close a descriptor."""
        del self._open[descriptor]

    def temporary_name(self) -> str:
        """A new temporary name for each call."""
        self._temporary += 1
        return f".tmp-0-{self._temporary:016x}"


def _paths_under(folder: _Folder, path: str, *, durable: bool) -> Iterator[str]:
    for name, node in sorted((folder.durable if durable else folder.entries).items()):
        if isinstance(node, _Folder):
            yield from _paths_under(node, f"{path}{name}/", durable=durable)
        else:
            yield path + name


def _folder_after_cut(folder: _Folder, random: Prng | None, done: dict[int, _File | _Folder]) -> _Folder:
    """A folder after a power cut. `done` has the files that were copied under another name already."""
    after = _Folder()
    for name in sorted({*folder.entries, *folder.durable}):
        durable = folder.durable.get(name)
        cached = folder.entries.get(name)
        kept = durable if random is None or durable is cached or random.chance(1, 2) else cached
        if kept is None:
            continue
        if id(kept) not in done:
            done[id(kept)] = (
                _folder_after_cut(kept, random, done) if isinstance(kept, _Folder) else _file_after_cut(kept, random)
            )
        after.entries[name] = done[id(kept)]
    after.durable = dict(after.entries)
    return after


def _file_after_cut(file: _File, random: Prng | None) -> _File:
    data = file.durable
    if data is None:
        data = b"" if random is None else _torn(file.data, random)
    return _File(data, data)


def _torn(data: bytes, random: Prng) -> bytes:
    outcome = random.below(4)
    if outcome == 0:
        return data
    if outcome == 1:
        return b""
    cut = random.below(len(data) + 1)
    return data[:cut] if outcome == 2 else data[:cut] + (_GARBAGE * (len(data) // 4 + 1))[: len(data) - cut]
