"""The system calls of the filesystem store, as an object that tests replace to stop or fail at any one of them."""

from __future__ import annotations

import errno
import fcntl
import os
import secrets
import stat
from typing import Final

from protocol.system.descriptors import keep_from_children
from protocol.system.fsync import sync_file

NO_LINKS: Final = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.ENOTSUP, errno.ENOSYS, errno.EMLINK})
"""Errors of link() on file systems without hard links (FAT, some FUSE and network ones)."""


class SystemCalls:
    """The kernel, one method per call. Every method raises `OSError` as `os` does.

    Paths are relative to a folder's descriptor, except the root's, so that nobody can swap a folder for a symbolic link
    between the check and the use (T22).
    """

    def open_root(self, path: str) -> int:
        """The store's root. Symbolic links on the way to it are followed: the operator has chosen the path."""
        return os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    def open_folder(self, name: str, folder: int) -> int:
        """A folder inside a folder; a symbolic link is refused (ELOOP or ENOTDIR)."""
        return os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=folder)

    def open_file(self, name: str, folder: int) -> int:
        """A file to read. O_NONBLOCK: a FIFO under an object's name must not hang the reader."""
        return os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=folder)

    def create_file(self, name: str, folder: int) -> int:
        """A new file to write, for this user, and for the group of a shared folder."""
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
        group = _group_rights(folder) & 0o060
        file = os.open(name, flags, 0o600 | group, dir_fd=folder)
        try:
            if group and os.fstat(file).st_mode & group != group:  # the umask took them
                os.fchmod(file, 0o600 | group)
        except OSError:
            os.close(file)
            os.unlink(name, dir_fd=folder)
            raise
        return file

    def make_folder(self, name: str, folder: int) -> None:
        """A new folder, for this user, and for the group of a shared folder."""
        group = _group_rights(folder)
        os.mkdir(name, 0o700 | group, dir_fd=folder)
        if group:
            created = self.open_folder(name, folder)
            try:
                if os.fstat(created).st_mode & group != group:
                    os.fchmod(created, 0o700 | group)
            finally:
                os.close(created)

    def write(self, descriptor: int, data: memoryview) -> int:
        """Bytes written, maybe fewer than given."""
        return os.write(descriptor, data)

    def read(self, descriptor: int, length: int, offset: int) -> bytes:
        """Bytes at an offset, maybe fewer than asked; none at the end."""
        return os.pread(descriptor, length, offset)

    def expect(self, descriptor: int, offset: int, length: int) -> None:
        """Tell the kernel that these bytes will be read soon, so that it reads them from the disk meanwhile."""
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(descriptor, offset, length, os.POSIX_FADV_WILLNEED)

    def sync(self, descriptor: int) -> None:
        """Make a file or a folder durable. A failure is final for this descriptor."""
        sync_file(descriptor)

    def link(self, source: str, target: str, folder: int) -> None:
        """Create a hard link. Fails with EEXIST if the target exists."""
        os.link(source, target, src_dir_fd=folder, dst_dir_fd=folder, follow_symlinks=False)

    def rename(self, source: str, target: str, folder: int) -> None:
        """Rename a file, replacing the target."""
        os.rename(source, target, src_dir_fd=folder, dst_dir_fd=folder)

    def lock(self, descriptor: int) -> None:
        """Wait for the folder's lock; closing the descriptor gives it back."""
        keep_from_children(descriptor)
        fcntl.flock(descriptor, fcntl.LOCK_EX)

    def unlink(self, name: str, folder: int) -> None:
        """Remove a directory entry."""
        os.unlink(name, dir_fd=folder)

    def status(self, descriptor: int) -> os.stat_result:
        """Return the descriptor's ``fstat``."""
        return os.fstat(descriptor)

    def names(self, descriptor: int) -> list[tuple[str, bool]]:
        """Names in a folder, and whether each is a folder. Links and devices are left out."""
        names: list[tuple[str, bool]] = []
        with os.scandir(descriptor) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    names.append((entry.name, True))
                elif entry.is_file(follow_symlinks=False):
                    names.append((entry.name, False))
        return names

    def close(self, descriptor: int) -> None:
        """Close a descriptor."""
        os.close(descriptor)

    def temporary_name(self) -> str:
        """A name that nobody can foresee and that no key can have."""
        return f".tmp-{os.getpid()}-{secrets.token_hex(8)}"


def _group_rights(folder: int) -> int:
    """Return the group permissions for new entries. A setgid folder counts as shared, so no setting is needed."""
    mode = os.fstat(folder).st_mode
    return mode & (stat.S_ISGID | stat.S_IRWXG) if mode & stat.S_ISGID and mode & stat.S_IRWXG else 0
