"""Reads folders in which a running program writes and deletes."""

from contextlib import suppress
from pathlib import Path


def contents(folder):
    """Path -> bytes of each file. One that is deleted while we look is left out."""
    found = {}
    for path in Path(folder).rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):
            if path.is_file():
                found[path] = path.read_bytes()
    return found


def holding(text, folder):
    return [str(path) for path, data in contents(folder).items() if text.encode() in data]
