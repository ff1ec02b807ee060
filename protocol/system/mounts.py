"""Finds the file system of a path in Linux's mount table."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final, NamedTuple

TABLE: Final = Path("/proc/self/mounts")
_NETWORK: Final = ("nfs", "cifs", "smb", "9p", "ceph", "lustre", "afs", "gpfs", "beegfs", "fuse.")


class Mount(NamedTuple):
    """A file system's type, such as ``nfs4``, and its options."""

    kind: str
    options: tuple[str, ...]

    @property
    def is_network(self) -> bool:
        """Whether other hosts may write to it, too."""
        return self.kind.startswith(_NETWORK) and self.kind != "fuse.fuse-overlayfs"


def mount_of(path: str | os.PathLike[str]) -> Mount | None:
    """The file system of a path, which need not exist; None where the system does not tell."""
    try:
        lines = os.fsdecode(TABLE.read_bytes()).rstrip("\n").split("\n")
    except OSError:
        return None
    real = Path(os.path.realpath(path))
    mount = None
    longest = 0
    for line in lines:
        _, mount_point, kind, options, *_ = line.split(" ")
        mount_point = re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), mount_point)
        if len(mount_point) >= longest and real.is_relative_to(mount_point):
            mount = Mount(kind, tuple(options.split(",")))
            longest = len(mount_point)
    return mount
