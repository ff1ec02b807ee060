"""Finds the files that git tracks in an agent's workspace. No ``.gitignore`` applies to them."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from typing import Final, NamedTuple

from protocol.limits import GIT_INDEX_BYTES_MAX
from protocol.trees.git import read_index

_POINTER: Final = b"gitdir: "


class Tracked(NamedTuple):
    """The tracked paths of one repository, relative to its root. Their folders are included, with a final slash."""

    paths: frozenset[str] = frozenset()
    index_version: tuple[int, ...] = ()


def read_tracked(folder: int, known: Tracked) -> Tracked:
    """Read the git index of the open `folder`, or return `known` if the index is unchanged."""
    # In a submodule or a linked worktree, `.git` is a file that names the repository.
    pointer = _read(folder, b".git")
    repository = pointer.removeprefix(_POINTER).strip() if pointer.startswith(_POINTER) else b".git"
    try:
        status = os.stat(repository + b"/index", dir_fd=folder)
        version = (status.st_ino, status.st_size, status.st_ctime_ns)
        if version == known.index_version:
            return known
        names = _index_files(folder, repository)
    except OSError, ValueError:
        return Tracked()
    paths = set()
    for name in names:
        for entry in read_index(_read(folder, repository + b"/" + name)) or ():
            path = os.fsdecode(entry.path)
            paths.add(path)
            while (path := path.rpartition("/")[0]) and path + "/" not in paths:
                paths.add(path + "/")
    # Every folder compares its rules at each save, which is quick only for the identical set.
    return Tracked(known.paths if paths == known.paths else frozenset(paths), version)


def _index_files(folder: int, repository: bytes) -> list[bytes]:
    """With ``core.splitIndex``, most entries are in a second file."""
    opened = os.open(repository, os.O_RDONLY | os.O_DIRECTORY, dir_fd=folder)
    try:
        return [b"index", *(os.fsencode(name) for name in os.listdir(opened) if name.startswith("sharedindex."))]
    finally:
        os.close(opened)


def _read(folder: int, path: bytes) -> bytes:
    with suppress(OSError):
        status = os.stat(path, dir_fd=folder)
        if stat.S_ISREG(status.st_mode) and status.st_size <= GIT_INDEX_BYTES_MAX:
            with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK, dir_fd=folder), "rb") as file:
                return file.read()
    return b""
