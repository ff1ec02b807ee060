"""The ``cleancut store`` command group, for the object store that holds epochs. Each subcommand has its own module."""

from __future__ import annotations

import click

from coordinator.cli.commands.storage.store_check import check
from coordinator.cli.commands.storage.store_conformance import conformance
from coordinator.cli.commands.storage.store_copy import copy
from coordinator.cli.commands.storage.store_gc import gc
from coordinator.cli.commands.storage.store_move import move
from coordinator.cli.commands.storage.store_usage import usage


@click.group(commands=[check, conformance, copy, gc, move, usage])
def store() -> None:
    """Check, measure, clean up or copy the epoch store."""
