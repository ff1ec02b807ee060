"""A statement that the server parses and plans once, and that is sent without psycopg's cursors.

For a commit of the log, planning would be nearly a third of the server's work, and a cursor a third of the client's.

A crash leaves the same as with any statement. Preparing changes no row, and each run is one transaction, whose rows are returned
only once the server has said that it has committed.
"""

from __future__ import annotations

import hashlib
import re
import struct
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Final

from psycopg import errors, generators
from psycopg.adapt import Transformer
from psycopg.pq import ExecStatus, Format

if TYPE_CHECKING:
    from collections.abc import Callable

    import psycopg
    from psycopg.pq.abc import PGresult

NOT_KEPT: Final = (errors.InvalidSqlStatementName, errors.DuplicatePreparedStatement)
"""A pooler has changed the server's connection. Nothing has run."""
_PLACEHOLDER: Final = re.compile(r"%\((\w+)\)[sb]")
_BOOLEAN, _BYTEA, _BIGINT, _TEXT = 16, 17, 20, 25


class Prepared:
    """One statement on one connection. It raises what a cursor would.

    Args:
        connection: An open one, which commits each statement.
        statement: With placeholders such as ``%(name)s``.
        values: Of the types that all later ones have: bool, int, str or bytes.
    """

    def __init__(self, connection: psycopg.Connection[Any], statement: str, values: dict[str, Any]) -> None:
        self._connection, self._encoding = connection, connection.info.encoding
        names = list(dict.fromkeys(_PLACEHOLDER.findall(statement)))
        types, dumps = zip(*(self._type_of(values[name]) for name in names), strict=True)
        self._dumps = list(zip(names, dumps, strict=True))
        self._formats = [Format.BINARY] * len(names)
        self._loader = Transformer(connection)
        text = _PLACEHOLDER.sub(lambda found: f"${names.index(found[1]) + 1}", statement).encode()
        # Behind a pooler, other processes' statements are on the same connection. A name must never stand for another one.
        self._name = f"cleancut_{hashlib.sha256(repr((text, types)).encode()).hexdigest()[:32]}".encode()
        connection.pgconn.send_prepare(self._name, text, types)
        self._result()

    def run(self, values: dict[str, Any]) -> list[tuple[Any, ...]]:
        """Run it, and return its rows."""
        parameters = [dump(values[name]) for name, dump in self._dumps]
        self._connection.pgconn.send_query_prepared(self._name, parameters, self._formats, Format.BINARY)
        result = self._result()
        self._loader.set_pgresult(result)
        return self._loader.load_rows(0, result.ntuples, tuple)

    def _result(self) -> PGresult:
        # psycopg's own way to wait lets other greenlets run, which libpq's does not.
        results: list[PGresult] = self._connection.wait(generators.execute(self._connection.pgconn))
        for result in results:  # a commit that fails sends its error after the rows
            if result.status not in {ExecStatus.TUPLES_OK, ExecStatus.COMMAND_OK}:
                raise errors.error_from_result(result, encoding=self._encoding)
        return results[0]

    def _type_of(self, value: object) -> tuple[int, Callable[[Any], bytes]]:
        if isinstance(value, bool):
            return _BOOLEAN, struct.Struct("?").pack
        if isinstance(value, int):
            return _BIGINT, struct.Struct("!q").pack
        if isinstance(value, str):
            return _TEXT, methodcaller("encode", self._encoding)
        return _BYTEA, bytes
