"""Tests the store guarantee that epochs depend on: of two writers of one key, only one succeeds.

In a folder, hard links provide this across hosts. Without them (SMB, Azure Files, FAT) there is only a lock, which
works within one kernel. The first host therefore marks such a folder as its own, and other hosts are rejected.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import os
import secrets
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Final
from urllib.parse import quote

from protocol.errors import ConfigError, ObjectConflict, StoreError
from protocol.ports import ObjectStore
from protocol.storage.filesystem import FilesystemStore
from protocol.storage.memory import MemoryStore
from protocol.storage.system import NO_LINKS, SystemCalls
from protocol.system.temp_files import remove_old

log = logging.getLogger(__name__)

PROBES_PREFIX: Final = "probes/"
MARK_SECONDS: Final = 1.0
"""How often a participant without a session renews its `mark_key`, which the collector treats as garbage."""
_MARK: Final = ".host-"


def mark_key(boot_id: str) -> str:
    """The object by which a joining process shows that it shares the leader's store."""
    return f"{PROBES_PREFIX}join-{hashlib.sha256(boot_id.encode()).hexdigest()[:32]}"


def probe(store: ObjectStore) -> str:
    """Probe a store before it is written. Returns why only this host may use it; "" if several may.

    Raises:
        ConfigError: This host must not use it.
        StoreError: The store failed.
    """
    if isinstance(store, FilesystemStore):
        path = store.path("").rstrip("/")
        remove_old(Path(path).glob(".tmp-*"))
        limitation = probe_folder(path)
        admit_host(path, limitation)
        return limitation
    if not isinstance(store, MemoryStore):
        _write_twice(store)
    return ""


def _write_twice(store: ObjectStore) -> None:
    """Write one key twice, to detect servers that silently ignore conditional writes.

    Raises:
        ConfigError: The second write succeeds.
        StoreError: The store failed.
    """
    # Twice, because a collector may remove the probe between the two writes.
    for _ in range(2):
        key = PROBES_PREFIX + secrets.token_hex(8)
        store.put(key, b"first")
        refused = _raises(ObjectConflict, store.put, key, b"second")
        discard(store, key)
        if refused:
            return
    raise ConfigError(
        "store",
        f"{store.url} overwrites objects that exist, so two leaders could both write one epoch; "
        "use a server with conditional writes (If-None-Match)",
    )


def discard(store: ObjectStore, key: str) -> None:
    """Delete a probe object. A failure is only logged, since it must not prevent startup."""
    try:
        store.delete(key)
    except StoreError as error:
        log.warning("a probe may be left in the store: %s", error)


def probe_folder(path: str, system: SystemCalls | None = None) -> str:
    """Try create-only between two handles, fsync, links and rename. The files are empty, so a full disk passes.

    Returns:
        Why only one host may use the folder; "" if several may.

    Raises:
        ConfigError: Not even one host can use it.
    """
    system = system or SystemCalls()
    first, second, third = (system.temporary_name() for _ in range(3))
    step = "create a file"
    limitation = ""
    try:
        with ExitStack() as stack:

            def held(descriptor: int) -> int:
                stack.callback(system.close, descriptor)
                return descriptor

            one, other = held(system.open_root(path)), held(system.open_root(path))
            for name in (first, second, third):
                stack.callback(_raises, FileNotFoundError, system.unlink, name, one)
            system.close(system.create_file(second, other))
            file = system.create_file(first, one)
            try:
                if not _raises(FileExistsError, lambda: system.close(system.create_file(first, other))):
                    limitation = "creates one file twice"
                step = "fsync a file"
                system.sync(file)
            finally:
                system.close(file)
            step = "link a file"
            try:
                system.link(first, third, one)
            except OSError as error:
                if error.errno not in NO_LINKS:
                    raise
                limitation = "has no hard links"
                step = "lock a folder"
                system.lock(other)
            else:
                if not _raises(FileExistsError, system.link, second, third, other):
                    raise ConfigError("store", f"{path}: a link replaces a file here; use another file system")
            step = "rename a file"
            system.rename(second, first, other)
            step = "fsync a folder"
            system.sync(one)
    except OSError as error:
        cause = f"{errno.errorcode.get(error.errno or 0)}: {error.strerror}"
        raise ConfigError("store", f"{path}: cannot {step}: {cause}; repair the disk, or use another store") from None
    return limitation


def admit_host(path: str, lacks: str) -> None:
    """Restrict a folder that failed the probe to a single host.

    Each host writes its marker before checking for others, so of two concurrent hosts at least one sees the other.

    Args:
        path: The cluster's folder.
        lacks: The result of `probe_folder`.

    Raises:
        ConfigError: Another host uses the folder.
    """
    name, boot = _this_host()
    mark = Path(path, f"{_MARK}{name}@{boot}")
    try:
        new = bool(lacks) and not mark.exists()
        if new:
            mark.touch()
        others = {
            file: file.name.removeprefix(_MARK).partition("@") for file in Path(path).glob(f"{_MARK}*") if file != mark
        }
        # A restarted machine has its old name. Containers on one kernel have one boot id.
        boots = {boot, *(its_boot for its_name, _, its_boot in others.values() if its_name == name)} - {""}
        for other, (its_name, _, its_boot) in others.items():
            if its_name != name and its_boot not in boots:
                if new:
                    mark.unlink(missing_ok=True)
                raise ConfigError(
                    "store",
                    f"{path} {lacks or 'failed the probe elsewhere'}, so it is safe for one host only, "
                    f"and {its_name!a} uses it; "
                    f"use a bucket or NFS, or remove {other} if that host has stopped permanently",
                )
            if lacks and its_boot != boot:
                other.unlink(missing_ok=True)
    except OSError as error:
        raise ConfigError("store", f"{mark} cannot be written: {error.strerror}") from None


def _this_host() -> tuple[str, str]:
    boot = Path("/proc/sys/kernel/random/boot_id")
    return quote(os.uname().nodename, safe=""), boot.read_text().strip() if boot.exists() else ""


def _raises(kind: type[Exception], call: Callable[..., object], *arguments: object) -> bool:
    try:
        call(*arguments)
    except kind:
        return True
    return False
