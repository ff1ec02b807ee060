"""The store probe of ``cleancut doctor``, which runs from this machine."""

from __future__ import annotations

import os
from pathlib import Path

from protocol.errors import ConfigError, SnapshotError
from protocol.ids import cluster_name
from protocol.storage import connect
from protocol.storage.credentials import find_credentials
from protocol.storage.probe import probe, probe_folder
from protocol.storage.urls import BUCKET_EXTRAS, folder_of, scheme_of, shown
from protocol.system.mounts import mount_of


def probed(url: str, cluster: str | None) -> tuple[bool, str, str]:
    """Probe the store, and return whether it is usable, a description and a hint."""
    try:
        folder = folder_of(url)
        if folder is not None:
            own = Path(folder, cluster or "")
            return _folder(str(own) if own.is_dir() else folder)
        if scheme_of(url) in BUCKET_EXTRAS:
            try:
                find_credentials(scheme_of(url), os.environ)
            except ConfigError as error:
                return True, f"not checked from this machine: {error.problem}", ""
        probe(connect(url, cluster_name(cluster or "doctor"), writable=True))
    except SnapshotError as error:
        return False, str(error), "docs/reference/storage.md says what a store needs"
    return True, f"{shown(url)} has conditional writes", ""


def _folder(path: str) -> tuple[bool, str, str]:
    lacks = probe_folder(path)
    mount = mount_of(path)
    if lacks:
        shared = mount is not None and mount.is_network
        return not shared, f"{path} {lacks}: it is safe for one host only", "for several hosts, use a bucket or NFS"
    fresh = {"lookupcache=pos", "lookupcache=positive", "lookupcache=none", "noac"}
    if mount is not None and mount.kind.startswith("nfs") and fresh.isdisjoint(mount.options):
        return (
            False,
            "this NFS mount may not see another host's new file for a minute",
            "mount it with hard,lookupcache=positive",
        )
    return True, "create-only, links, rename and fsync work", ""
