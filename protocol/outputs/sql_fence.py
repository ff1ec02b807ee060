"""A fence in a database table, through DB-API 2.0. Sinks compare their writers with it, and a coordinator raises it.

For each sink and cluster, one row holds the incarnation, and one row per participant holds its session. Every
transaction first updates the sink's row. That locks the row (the file, in SQLite), which makes the fence check and the
following write atomic.

Everything here blocks. The caller brings the connection, so no database driver is imported.
"""

from __future__ import annotations

import re
from typing import Any, Final, TypeAlias

from blake3 import blake3

from protocol.outputs.output import FencingToken, check_fence

PARAMETERS: Final = {"qmark": "?", "format": "%s", "pyformat": "%s"}
"""DB-API's `paramstyle` -> placeholder, for those styles that take positional parameters."""
_PREFIX: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,40}\Z")
DEFAULT_PREFIX: Final = "cleancut"
ON_MYSQL: Final = "/*! ENGINE=InnoDB CHARACTER SET utf8mb4 */"
"""Transactions and all of Unicode, whatever the server's defaults are. Other databases take this for a comment."""

Cursor: TypeAlias = Any
"""DB-API 2.0's cursor; no type describes those of all drivers."""
Connection: TypeAlias = Any
"""DB-API 2.0's connection, not in autocommit mode."""


class FenceTable:
    """The SQL operations on the fence table.

    Args:
        prefix: Prefix of the table name.
        paramstyle: The driver's ``module.paramstyle``.

    Raises:
        ValueError: The paramstyle is not in `PARAMETERS`, or the prefix is not a valid SQL identifier.
    """

    def __init__(self, prefix: str = DEFAULT_PREFIX, *, paramstyle: str = "qmark") -> None:
        if paramstyle not in PARAMETERS:
            raise ValueError(f"paramstyle {paramstyle!r} is not one of {', '.join(PARAMETERS)}")
        if not _PREFIX.match(prefix):
            raise ValueError(f"{prefix!r} is not a valid prefix for table names")
        self.mark = PARAMETERS[paramstyle]
        """Placeholder of a parameter."""
        self.fences = f"{prefix}_fences"

    def create(self, cursor: Cursor) -> None:
        """Make the table if it is not there yet."""
        cursor.execute(
            f"CREATE TABLE IF NOT EXISTS {self.fences} (sink VARCHAR(64) NOT NULL, participant VARCHAR(64) NOT NULL, "
            f"incarnation BIGINT NOT NULL, session BIGINT NOT NULL, PRIMARY KEY (sink, participant)) {ON_MYSQL}"
        )

    def lock(self, cursor: Cursor, sink: str, cluster: str = "") -> int:
        """Begin a transaction, and lock this sink for all others; returns the fence's incarnation."""
        # MySQL counts only rows that change. The sink's own row has no use for a session, so that column flips.
        statement = (
            f"UPDATE {self.fences} SET session = 1 - session WHERE sink = {self.mark} AND participant = {self.mark}"  # noqa: S608 - checked prefix
        )
        cursor.execute(statement, (sink, _row(cluster)))
        if cursor.rowcount == 0:
            # The first transaction on this sink. If there are two at once, the primary key refuses the second, which
            # then tries again.
            self._insert_fence(cursor, sink, _row(cluster), 0, 0)
            return 0
        return int(self._select(cursor, "incarnation", sink, _row(cluster)) or 0)

    def admit(self, cursor: Cursor, sink: str, writer: FencingToken) -> None:
        """Lock, compare the writer with the fence, and remember it as the newest.

        Raises:
            FencedError: It is older. The transaction is to be rolled back.
        """
        incarnation = self.lock(cursor, sink, writer.cluster)
        participant = _row(writer.cluster, writer.participant)
        session = self._select(cursor, "session", sink, participant)
        check_fence(writer, incarnation=incarnation, session=int(session or 0), where=f"sink {sink}")
        if writer.incarnation > incarnation:
            self._set(cursor, "incarnation", writer.incarnation, sink, _row(writer.cluster))
        if session is None:
            self._insert_fence(cursor, sink, participant, writer.incarnation, writer.session)
        elif writer.session > int(session):
            self._set(cursor, "session", writer.session, sink, participant)

    def raise_fence(self, cursor: Cursor, sink: str, incarnation: int, cluster: str = "") -> None:
        """Refuse older incarnations from the transaction's commit on."""
        if incarnation > self.lock(cursor, sink, cluster):
            self._set(cursor, "incarnation", incarnation, sink, _row(cluster))

    def _select(self, cursor: Cursor, column: str, sink: str, participant: str) -> Any:  # noqa: ANN401 - a number or None
        statement = f"SELECT {column} FROM {self.fences} WHERE sink = {self.mark} AND participant = {self.mark}"  # noqa: S608 - checked prefix
        cursor.execute(statement, (sink, participant))
        row = cursor.fetchone()
        return None if row is None else row[0]

    def _set(self, cursor: Cursor, column: str, number: int, sink: str, participant: str) -> None:
        mark = self.mark
        statement = f"UPDATE {self.fences} SET {column} = {mark} WHERE sink = {mark} AND participant = {mark}"  # noqa: S608 - checked prefix
        cursor.execute(statement, (number, sink, participant))

    def _insert_fence(self, cursor: Cursor, sink: str, participant: str, incarnation: int, session: int) -> None:
        marks = ", ".join([self.mark] * 4)
        columns = "sink, participant, incarnation, session"
        statement = f"INSERT INTO {self.fences} ({columns}) VALUES ({marks})"  # noqa: S608 - checked prefix
        cursor.execute(statement, (sink, participant, incarnation, session))


def _row(cluster: str, participant: str = "") -> str:
    """Return the `participant` column's value, at most 64 characters. ``@`` cannot occur in a participant id."""
    if not cluster:
        return participant
    return "@" + (blake3(f"{cluster}/{participant}".encode()).hexdigest(length=16) if participant else cluster)
