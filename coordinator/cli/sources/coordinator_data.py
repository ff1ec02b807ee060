"""What the folder of a program or cluster has of its coordinators, for ``backup`` and ``recover``."""

from __future__ import annotations

import socket
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

from protocol.errors import ObjectCorrupt, SnapshotError, UnsupportedVersion

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from coordinator.config import CoordinatorConfig
    from coordinator.ledger import Ledger
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore

_CONNECT_SECONDS: Final = 2.0


def coordinators_in(folder: Path, cluster: str) -> list[CoordinatorConfig]:
    """The settings of the cluster's coordinators. Other files are passed over."""
    from coordinator.config import load_config

    found = []
    for path in sorted(folder.glob("*.toml")):
        with suppress(SnapshotError):
            found.append(load_config(path, env={}))
    return [config for config in found if config.cluster == cluster]


def own_ledgers(cluster: str, alone: Path | None, configs: Iterable[CoordinatorConfig]) -> list[Ledger]:
    """The ledgers on this machine that can still be read: that of a program that runs alone, or those of coordinators."""
    from coordinator.runtime.disasters.raft_folder import read_ledger
    from coordinator.runtime.embedded.journal import LedgerJournal

    def read(config: CoordinatorConfig | None) -> Ledger:
        if config is not None:
            return read_ledger(config)
        assert alone is not None
        with closing(LedgerJournal(alone, cluster, writable=False)) as journal:
            return journal.ledger

    found = []
    for config in configs if alone is None else (None,):
        try:
            found.append(read(config))
        except UnsupportedVersion:
            raise
        except (SnapshotError, OSError):
            continue  # then the store's copy counts
    return found


def stopped_ledger(name: str, folder: Path | None, store: ObjectStore, keys: ClusterKeys | None) -> Ledger:
    """That of a coordinator in a cluster's folder, or else the store's copy, with the epochs that the store has got since."""
    from coordinator.ledger import Ledger
    from coordinator.runtime.disasters.recovery import newest_ledger, read_record
    from protocol.epochs.ledger_copy import read_copy
    from protocol.offline.verify import committed_epochs

    own = own_ledgers(name, None, () if folder is None else coordinators_in(folder, name))
    ledger = newest_ledger(name, own, read_copy(store, keys)) or Ledger(name)
    state = ledger.state
    for number in committed_epochs(store):
        if number > state.committed:
            with suppress(ObjectCorrupt):  # nobody could go on from it
                state.epochs[number] = read_record(store, keys, number)
                state.committed_count += 1
                state.committed, state.epoch = number, max(number, state.epoch)
    return ledger


def first_listening(addresses: Iterable[tuple[str, int]]) -> str:
    """The first of the coordinators' addresses that takes a connection; "": none does."""
    for host, port in addresses:
        with suppress(OSError), socket.create_connection((host, port), _CONNECT_SECONDS):
            return f"{host}:{port}"
    return ""
