"""Converts a standalone program's folder into a cluster: ``cleancut keys init NEW --from OLD``.

The secret, the store and the participant's logs are copied, and each coordinator starts with the ledger as its
snapshot. The cluster keeps its identity, so the participant resumes as after any restart.

The old folder is disabled before the new one appears. If both could run, pending steps would run twice.
"""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from coordinator.ledger import ConfigureCommand, encode_command
from coordinator.ledger.moving import carried_over
from coordinator.policy import PolicySettings
from coordinator.runtime.disasters.raft_folder import RAFT_NAME, seed
from coordinator.runtime.embedded.journal import LedgerJournal
from coordinator.runtime.embedded.service import POLICY
from coordinator.runtime.raft.replica import identity_of
from protocol.errors import ConfigError, Refused
from protocol.ids import CoordinatorId, cluster_name
from protocol.storage import FilesystemStore, connect
from protocol.storage.listing import list_sizes
from protocol.storage.probe import probe
from protocol.storage.urls import folder_of
from protocol.system.files import write_durably
from protocol.system.folder import (
    COORDINATOR_NAME,
    DESCRIPTION_NAME,
    KEYRING_NAME,
    LOCAL_NAME,
    LOCK_NAME,
    ORIGINAL_NAME,
    SECRET_NAME,
    STORE_NAME,
    FolderLock,
    read_description,
)
from protocol.system.fsync import sync


class ClusterConversion:
    """One conversion. A context manager that holds the old folder's lock.

    Attributes:
        cluster: The cluster's name.
        description: What the new folder's description must say, so that the program needs no other setting.

    Raises:
        ConfigError: `source` is not the folder of a standalone program.
        Refused: Its program is running, or it was already converted.
    """

    def __init__(self, source: Path, target: Path) -> None:
        self._source = source
        self._target = target.resolve()
        self._lock = FolderLock(source)

    def __enter__(self) -> Self:
        source = self._source
        if not read_description("--from", source).get("embedded"):
            raise ConfigError("--from", f"{source} is a cluster already; specify a folder-mode program")
        if self._target.is_relative_to(source.resolve()):
            raise ConfigError("--from", f"the cluster needs a new folder outside of {source}")
        if not self._lock.acquire():
            raise Refused("in-use", f"{source} is in use by {self._lock.holder}: stop the program first")
        try:
            self._read()
        except BaseException:
            self._lock.release()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._lock.release()

    def _read(self) -> None:
        described = read_description("--from", self._source)
        # The same target is allowed again, because the command may have been killed between its last two steps.
        if described.get("grown_into", str(self._target)) != str(self._target):
            raise Refused("grown", f"{self._source} was converted to the cluster in {described['grown_into']} already")
        self.cluster: str = described["cluster"]
        self._ledger = LedgerJournal(self._source, self.cluster, writable=False).ledger
        if not self._ledger.state.session:
            raise ConfigError("--from", f"no program has run in {self._source} yet; omit --from")
        self.description = {"participant": described["participant"], "durability": self._ledger.policy.durability}

    @property
    def other_files(self) -> list[str]:
        """What the program itself keeps in the old folder. It is not copied."""
        ours = {COORDINATOR_NAME, DESCRIPTION_NAME, KEYRING_NAME, LOCAL_NAME, LOCK_NAME, SECRET_NAME, STORE_NAME}
        return sorted(path.name for path in self._source.iterdir() if path.name not in ours)

    def finish(self, building: Path, store: str, data_dirs: Mapping[CoordinatorId, Path]) -> None:
        """Populate the new folder and rename it into place. An error leaves the old folder unchanged.

        Args:
            building: The new folder, under a temporary name.
            store: Its setting `store`.
            data_dirs: Each coordinator's own folder.
        """
        description = self._source / DESCRIPTION_NAME
        before = description.read_bytes()
        with ExitStack() as undo:
            self._copy_store(building, store, undo)
            shutil.copytree(self._source / LOCAL_NAME, building / LOCAL_NAME)
            for mark in [file for file in (building / LOCAL_NAME).rglob(ORIGINAL_NAME) if file.is_file()]:
                mark.unlink()  # the old folder never runs again, so the copy lacks nothing
            shutil.copy2(self._source / SECRET_NAME, building / SECRET_NAME)
            if (self._source / KEYRING_NAME).exists():
                shutil.copy2(self._source / KEYRING_NAME, building / KEYRING_NAME)
            self._take_policy_of_clusters()
            for name, folder in data_dirs.items():
                folder.mkdir(mode=0o700)
                identity = identity_of(name, self.cluster, tuple(sorted(data_dirs)))
                seed(folder / RAFT_NAME, identity, self._ledger.dump(), term=self._ledger.state.term)
            for path in {building, *building.rglob("*")}:
                sync(path)
            undo.callback(write_durably, description, before)
            marked = {**json.loads(before), "grown_into": os.fspath(self._target)}
            write_durably(description, json.dumps(marked, indent=2).encode())
            building.rename(self._target)
            undo.pop_all()
        sync(self._target.parent)

    def _copy_store(self, building: Path, url: str, undo: ExitStack) -> None:
        """Copy all objects byte for byte, including those of an open epoch."""
        taken = ConfigError("--store", f"{url} holds a cluster {self.cluster} already; specify another store")
        if (folder := folder_of(url)) is not None:
            root = building / folder
            if (root / self.cluster).exists():
                raise taken
            root.mkdir(mode=0o700, parents=True, exist_ok=True)
            undo.callback(shutil.rmtree, root / self.cluster, ignore_errors=True)
            url = f"file:{root.absolute()}"
        name = cluster_name(self.cluster)
        source = FilesystemStore(self._source / STORE_NAME, name)
        target = connect(url, name, writable=True)
        if any(target.list("")):
            raise taken
        probe(target)
        written: list[str] = []

        @undo.callback
        def remove() -> None:
            for key in written:
                target.delete(key)

        for key, size in list_sizes(source, ""):
            target.put(key, source.get(key, size_max=size))
            written.append(key)

    def _take_policy_of_clusters(self) -> None:
        """Switch to the default policy of clusters, keeping the settings that the user has changed."""
        ledger = self._ledger
        policy = carried_over(ledger.policy, POLICY, PolicySettings())
        command = ConfigureCommand(id=("growth", 1), term=ledger.state.term, policy=policy)
        ledger.apply(encode_command(command, at=time.time_ns()))
