"""For commands that always read an epoch from its store. They ask the coordinators only for the number of a savepoint."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from coordinator.cli.commands.savepoints import number_of
from coordinator.cli.kinds import named

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordinator.cli.settings import Session
    from protocol.offline.reader import EpochReader
    from protocol.ports import ObjectStore


def reads_a_store(function: Callable[..., None]) -> Callable[..., None]:
    """The options ``--store`` and ``--cluster``."""
    function = click.option("--cluster", help="Cluster in the store; not needed where it holds only one.")(function)
    return click.option("--store", help="Store folder or URL, if --dir does not name it [CLEANCUT_STORE].")(function)


def number_in(session: Session, source: ObjectStore, number: int | str) -> int:
    """The number of an epoch that `source` has. Raises `Failure`."""
    from coordinator.cli import offline

    if named(number):
        number = number_of(session, number, cluster=str(getattr(source, "cluster", "")))
    return offline.present(source, number)


def open_epoch(session: Session, source: ObjectStore, number: int | str, store: str | None) -> EpochReader:
    """The reader of an epoch in `source`. `store` is the option's value. Raises `Failure`."""
    from coordinator.cli import offline

    return offline.reader(source, number_in(session, source, number), session.keys_of_store(store))
