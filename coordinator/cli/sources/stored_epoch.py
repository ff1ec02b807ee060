"""Helpers for commands that read an epoch from the store. Coordinators only resolve savepoint names."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import click

from coordinator.cli.arguments.parameter_types import is_savepoint_name
from coordinator.cli.commands.epochs.savepoints import number_of
from coordinator.cli.display.output import note
from protocol.errors import SnapshotError

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordinator.cli.arguments.settings import Session
    from protocol.offline.reader import EpochReader
    from protocol.ports import ObjectStore

UNDONE: Final = "epoch {} was undone by a rollback: the current state does not descend from it"


def reads_a_store(function: Callable[..., None]) -> Callable[..., None]:
    """The options ``--store`` and ``--cluster``."""
    function = click.option("--cluster", help="Cluster name, if the store has several.")(function)
    return click.option("--store", help="Store folder or URL, if --dir does not name it [CLEANCUT_STORE].")(function)


def number_in(session: Session, source: ObjectStore, number: int | str) -> int:
    """The number of an epoch that `source` has. Raises `Failure`."""
    from coordinator.cli.sources import offline

    if is_savepoint_name(number):
        number = number_of(session, number, cluster=str(getattr(source, "cluster", "")), only_reads=True)
    epoch = offline.present(source, number)
    warn_if_undone(session, source, epoch)
    return epoch


def warn_if_undone(session: Session, source: ObjectStore, epoch: int) -> None:
    """Warn if the ledger in the program's folder or the store shows that a rollback undid this epoch."""
    from coordinator.cli.sources.coordinator_data import own_ledgers
    from coordinator.runtime.disasters.recovery import newest_ledger
    from protocol.epochs.ledger_copy import read_copy
    from protocol.epochs.stored import read_outline

    cluster = str(getattr(source, "cluster", ""))
    alone = session.one_folder
    with suppress(SnapshotError, ValueError):  # the epoch can be read without a ledger
        own = [] if alone is None else own_ledgers(cluster, alone.path, ())
        ledger = newest_ledger(cluster, own, read_copy(source, None))
        if ledger is not None and ledger.lineage.ancestry.undone(read_outline(source, epoch).incarnation, epoch - 1):
            note(UNDONE.format(epoch))


def open_epoch(session: Session, source: ObjectStore, number: int | str, store: str | None) -> EpochReader:
    """The reader of an epoch in `source`. `store` is the option's value. Raises `Failure`."""
    from coordinator.cli.sources import offline

    return offline.reader(source, number_in(session, source, number), session.keys_of_store(store))
