"""Converts real folders and stored trees to plain dicts, so that workspace tests can compare them with ``==``.

A key is a relative path. A value is the bytes of a regular file, ``("executable", bytes)``, ``("link", target)``, or
`FOLDER` for an empty folder.
"""

import os
import subprocess
from pathlib import Path

from protocol.trees.nodes import content, walk

FOLDER = ("folder", b"")
GIT_ENVIRONMENT = {
    "GIT_AUTHOR_NAME": "a",
    "GIT_COMMITTER_NAME": "a",
    "EMAIL": "a@example.com",
    "GIT_CONFIG_GLOBAL": os.devnull,
}


class Blobs(dict):
    """An in-memory stand-in for the blob store. Unlike a dict's, its `get` raises for a missing key."""

    get = dict.__getitem__
    put = dict.__setitem__


def write(root: Path, files: dict) -> None:
    """Create the entries of `files` under `root`."""
    for name, what in files.items():
        kind, data = what if isinstance(what, tuple) else ("file", what)
        path = root / name
        (path if kind == "folder" else path.parent).mkdir(parents=True, exist_ok=True)
        if kind == "link":
            path.symlink_to(os.fsdecode(data))
        elif kind != "folder":
            path.write_bytes(data)
            path.chmod(0o755 if kind == "executable" else 0o644)


def read(root: Path) -> dict:
    """Return a folder's content as a dict. A subfolder has its own entry only if it is empty."""
    found = {}
    for path in root.iterdir():
        if path.is_symlink():
            found[path.name] = "link", os.readlink(bytes(path))
        elif path.is_dir():
            found |= {f"{path.name}/{name}": what for name, what in read(path).items()} or {path.name: FOLDER}
        elif path.is_file():
            found[path.name] = ("executable", path.read_bytes()) if path.stat().st_mode & 0o100 else path.read_bytes()
    return found


def shell(command: str, folder: Path) -> str:
    """Run a command in which git has a fixed identity, and none of the user's settings."""
    environment = os.environ | GIT_ENVIRONMENT
    done = subprocess.run(["sh", "-c", command], cwd=folder, env=environment, stdout=subprocess.PIPE, check=False)
    return done.stdout.decode(errors="replace")


def check_out(folder, tree, saved=lambda present: None, begun_from=()):
    """Save a `Folder`, call `saved` with the result, and write a tree. Returns the paths that were left alone."""
    saved(folder.save())
    return folder.checkout(tree, begun_from)


def stored(get, tree) -> dict:
    """Return a stored tree in the format of `read`. `get` fetches a blob."""
    found = {}
    for path, entry in walk(get, tree):
        found.pop(os.fsdecode(os.path.dirname(path)), None)
        data = b"" if entry.kind == "folder" else b"".join(content(get, entry))
        found[os.fsdecode(path)] = data if entry.kind == "file" else (entry.kind, data)
    return found
