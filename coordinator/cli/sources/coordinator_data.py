"""Reads coordinators' settings and ledgers (their replicated metadata) from disk, for offline commands."""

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
    """Load the settings of the cluster's coordinators, skipping other files."""
    from coordinator.config import load_config

    configs = []
    for path in sorted(folder.glob("*.toml")):
        with suppress(SnapshotError):
            configs.append(load_config(path, env={}))
    return [config for config in configs if config.cluster == cluster]


def own_ledgers(cluster: str, alone: Path | None, configs: Iterable[CoordinatorConfig]) -> list[Ledger]:
    """Return the readable local ledgers: the one in the program folder `alone`, or else those of `configs`."""
    from coordinator.runtime.disasters.raft_folder import read_ledger
    from coordinator.runtime.embedded.journal import LedgerJournal

    def read(config: CoordinatorConfig | None) -> Ledger:
        if config is not None:
            return read_ledger(config)
        assert alone is not None
        with closing(LedgerJournal(alone, cluster, writable=False)) as journal:
            return journal.ledger

    ledgers = []
    for config in configs if alone is None else (None,):
        try:
            ledgers.append(read(config))
        except UnsupportedVersion:
            raise
        except SnapshotError, OSError:
            continue  # callers fall back to the store's copy
    return ledgers


def stopped_ledger(name: str, folder: Path | None, store: ObjectStore, keys: ClusterKeys | None) -> Ledger:
    """Return the newest ledger from the folder or the store, extended with the epochs committed since."""
    from coordinator.ledger import Ledger
    from coordinator.runtime.disasters.recovery import newest_ledger, read_record
    from protocol.epochs.ledger_copy import read_copy
    from protocol.offline.verify import committed_epochs

    own = own_ledgers(name, None, () if folder is None else coordinators_in(folder, name))
    ledger = newest_ledger(name, own, read_copy(store, keys)) or Ledger(name)
    state = ledger.state
    stored = committed_epochs(store)
    for number in state.epochs.keys() - stored:
        # The store's copy is not written again when retention removes an epoch.
        is_pinned = bool(ledger.savepoints.names_of(number))
        if state.epochs[number].kept and not is_pinned and number < max(stored, default=0):
            state.epochs[number].retired = True
    for number in stored:
        if number > state.committed:
            with suppress(ObjectCorrupt):  # a corrupt epoch cannot be restored
                state.epochs[number] = read_record(store, keys, number)
                state.committed_count += 1
                state.committed = number
                state.epoch = max(number, state.epoch)
    return ledger


def first_listening(addresses: Iterable[tuple[str, int]]) -> str:
    """The first of the coordinators' addresses that takes a connection; "": none does."""
    for host, port in addresses:
        with suppress(OSError), socket.create_connection((host, port), _CONNECT_SECONDS):
            return f"{host}:{port}"
    return ""
