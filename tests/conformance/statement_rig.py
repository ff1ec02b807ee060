"""Drives the product's log and effect ledger through each of their SQL statements."""

import inspect
from contextlib import ExitStack, closing
from random import Random

import pytest

from participant.runtime.persistence.disk.cluster_ownership import ClusterOwnership
from participant.runtime.persistence.ledgers import postgres_ledger
from participant.runtime.persistence.postgres import database, log_rows, step_rows
from participant.runtime.persistence.postgres.folder import DatabaseFolder
from simulations.cluster import database as connections
from simulations.world.storage import step_tables, tables

NOW = 77


class Rig:
    """Is the connection of all processes. `beside` gets each statement too, and compares."""

    error = step_tables.Failed
    where = "postgresql://both"
    explain = connections.Connection.explain

    def __init__(self, seed, beside, stack):
        self.random = Random(seed)
        self._breaks = Random(-seed - 1)
        self.tables = tables.Tables()
        self.beside = beside
        self.stack = stack
        self.is_open = self._has_broken = False
        self.statements = set()
        self.lines = set()

    def open(self):
        self.is_open = True

    def close(self):
        self.is_open = False

    def note_callers(self):
        frame = inspect.currentframe()
        while (frame := frame.f_back) is not None:
            self.lines.add((frame.f_code.co_filename, frame.f_lineno))

    def execute(self, statement, values):
        self.note_callers()
        self.statements.add(statement)
        # A new connection that breaks would be an outage, for which a process that starts does not wait.
        may_break = not self._has_broken and bool(values)
        breaks = self._breaks.choice(["before", "after", *[""] * 14]) if may_break else ""
        self._has_broken = bool(breaks) or (self._has_broken and not values)
        if breaks != "before":
            rows = self.beside.execute(self.tables, statement, values)
        if breaks:
            raise connections.Broken("cut")
        return rows

    def folder(self, name):
        made = DatabaseFolder(
            "",
            None,
            cluster="shop",
            participant=name,
            belonging=ClusterOwnership("shop", "one", reported=lambda: "one"),
        )
        made.space.may_wait = True
        return self.stack.enter_context(closing(made))


@pytest.fixture(params=range(2))
def rig(request, beside, monkeypatch):
    with ExitStack() as stack:
        made = Rig(request.param, beside, stack)
        search = step_rows.StepRows._search
        monkeypatch.setattr(database, "connection_to", lambda _: made.open() or made)
        monkeypatch.setattr(database, "_RETRY_SECONDS", 0)
        monkeypatch.setattr(step_rows.StepRows, "_search", lambda *how, **by: made.note_callers() or search(*how, **by))
        monkeypatch.setattr(step_rows, "PAGE_ROWS", 2)
        monkeypatch.setattr(log_rows, "PAGE_ROWS", 3)
        monkeypatch.setattr(log_rows, "_PAGE_BYTES", 5)
        monkeypatch.setattr("participant.effects.backend.time_ns", lambda: NOW)
        monkeypatch.setattr(postgres_ledger, "SHORT_STEP_SECONDS", 1e9)
        yield made
