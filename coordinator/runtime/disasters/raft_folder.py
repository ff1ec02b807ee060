"""Reads and writes the ledger in a coordinator's Raft files while Raft is not running."""

from __future__ import annotations

import shutil
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final, cast

from coordinator.ledger import Ledger
from coordinator.runtime.disasters.recorded_group import group_in
from coordinator.runtime.raft.commands import NO_OP, REGULAR, restricted_loads
from coordinator.runtime.raft.journal import JOURNAL_NAME, DurableJournal, FilesToRead
from coordinator.runtime.raft.replica import identity_of
from coordinator.runtime.raft.seats import Members, newest_in
from coordinator.runtime.raft.snapshot_file import SNAPSHOT_NAME, Snapshot, encode_snapshot, read_snapshot
from protocol.errors import StoreError
from protocol.system.files import FolderFiles
from protocol.system.fsync import sync

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from coordinator.config import CoordinatorConfig
    from protocol.epochs.ledger_copy import LedgerCopy

RAFT_NAME: Final = "raft"


def seed(
    folder: Path, identity: dict[str, object], dump: str, *, term: int, index: int = 1, group: Members | None = None
) -> None:
    """Write Raft's files as if the group had agreed on this ledger. Its next term is then above the ledger's."""
    snapshot = Snapshot(state=dump, previous=(NO_OP, index, term), last=(NO_OP, index + 1, term), members=group)
    folder.mkdir(mode=0o700)
    with closing(FolderFiles(folder)) as files:
        files.replace(SNAPSHOT_NAME, encode_snapshot(snapshot, identity))
        journal = DurableJournal(files, identity)
        journal.start_with([snapshot.previous, snapshot.last])
        journal.setCurrentTerm(term, None)
        journal.sync()


def is_empty(config: CoordinatorConfig) -> bool:
    """Whether this coordinator has no journal."""
    return not (config.data_dir / RAFT_NAME / JOURNAL_NAME).exists()


def install_recovered(config: CoordinatorConfig, recovered: LedgerCopy) -> bool:
    """Install the ledger that `cleancut recover` wrote to the store. Returns False if it is already installed.

    All coordinators write the same snapshot. Its index is the time in milliseconds, and so above any of the old log. A
    coordinator that comes back late with its old files is therefore only behind, and gets the leader's snapshot.
    """
    folder = config.data_dir / RAFT_NAME
    term = recovered.numbers.term
    try:
        if not is_empty(config) and _journal(config).getCurrentTerm() >= term:
            return False
    except StoreError:
        pass  # the journal is damaged, which may be why the ledger was rebuilt
    new = folder.with_suffix(".new")
    shutil.rmtree(new, ignore_errors=True)
    seed(
        new,
        _identity(config),
        recovered.ledger,
        term=term,
        index=recovered.recovered_at // 1_000_000,
        group=group_in(recovered),
    )
    if folder.exists():
        folder.rename(folder.with_suffix(f".before-{term}"))
    new.rename(folder)
    sync(config.data_dir)
    return True


def read_ledger(config: CoordinatorConfig) -> Ledger:
    """The ledger with all entries of this coordinator's journal. Changes no file.

    Raises:
        SnapshotError: The files are damaged.
    """
    ledger = Ledger(config.cluster)
    journal = _journal(config)
    snapshot = read_snapshot(FolderFiles(config.data_dir / RAFT_NAME), _identity(config))
    after = 0 if snapshot is None else snapshot.last[1]
    if len(journal) and journal[0][1] > after + 1:
        raise StoreError("open", str(config.data_dir), "entries before its journal are missing")
    if snapshot is not None:
        ledger.load(snapshot.state)
    for command, index, _ in journal[:]:
        if index > after and command[0] == REGULAR:
            ledger.apply(cast("tuple[int, tuple[str]]", restricted_loads(command[1:]))[1][0])
    return ledger


def agreed_ledger(configs: Iterable[CoordinatorConfig]) -> Ledger | None:
    """The ledger of the coordinator that these would elect.

    None: too few have a journal, so a committed entry may be missing.
    """
    candidates = []
    for config in configs:
        with suppress(StoreError, OSError):
            if not is_empty(config) and len(journal := _journal(config)) and not journal.rejoining:
                snapshot = read_snapshot(FolderFiles(config.data_dir / RAFT_NAME), _identity(config))
                changed = newest_in(entries := journal[:])
                group = changed[1] if changed else snapshot and snapshot.members
                _, index, term = entries[-1]
                candidates.append(((term, index), config, group.having("voter") if group else config.members))
    if not candidates:
        return None
    _, best, voters = max(candidates, key=lambda candidate: candidate[0])
    return read_ledger(best) if 2 * len({config.id for _, config, _ in candidates} & {*voters}) > len(voters) else None


def _identity(config: CoordinatorConfig) -> dict[str, object]:
    return identity_of(config.id, config.cluster, config.members)


def _journal(config: CoordinatorConfig) -> DurableJournal:
    return DurableJournal(FilesToRead(config.data_dir / RAFT_NAME), _identity(config))
