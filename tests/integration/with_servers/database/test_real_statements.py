"""The simulator's rows in memory against a real PostgreSQL: the same answer to each statement, and the same rows."""

from contextlib import closing

import psycopg
import pytest

from participant.runtime.persistence.postgres import database, erasure, folder, log_rows
from protocol.postgres.connection import Connection
from simulations.world.storage.step_tables import Failed, Step
from simulations.world.storage.tables import Head, Record
from tests.conformance.test_statements import test_sql_statements_behave_as_the_product_expects

__all__ = ["test_sql_statements_behave_as_the_product_expects"]  # It runs again, with the `beside` below.


class Real:
    def __init__(self, connection):
        self._connection = connection

    def execute(self, rows, statement, values):
        try:
            real = self._connection.execute(statement, values)
        except psycopg.errors.RaiseException:
            with pytest.raises(Failed) as raised:
                rows.execute(statement, values)
            raise raised.value from None
        found = rows.execute(statement, values)
        if statement is log_rows._EXTENTS:  # it leaves the order of parts with the same end open
            assert [row[2] for row in found] == [row[2] for row in real]
        ordered = sorted if statement in {erasure._LOGS, folder._NAMES, log_rows._EXTENTS} else list
        end = -1 if statement is database._HEAD or statement.startswith(database._COMMIT) else None  # the row's place
        assert ordered(row[:end] for row in found) == ordered(row[:end] for row in real), statement
        return real

    def compare(self, rows):
        logs = rows.logs.items()
        steps = rows.steps
        tables = {
            ("logs", "log", *Head._fields): [(name, *log.head) for name, log in logs if log.head],
            ("records", "log", "part", *Record._fields): [
                (name, part, *row) for name, log in logs for part, records in log.records.items() for row in records
            ],
            ("files", "*"): [(name, *file) for name, log in logs for file in log.files.items()],
            ("ledgers", "*"): [
                (name, ledger.names, ledger.fences, ledger.gap) for name, ledger in steps.ledgers.items()
            ],
            ("steps", "ledger", *Step._fields): [
                (name, *row) for name, entry in steps.rows.items() for row in entry.values()
            ],
        }
        for (table, *columns), wanted in tables.items():
            real = self._connection.execute(f"SELECT {', '.join(columns)} FROM cleancut_{table}", {})
            assert sorted(real) == sorted(wanted), table


@pytest.fixture
def beside(log_url):
    with closing(Connection(log_url)) as connection:
        connection.open()
        yield Real(connection)
