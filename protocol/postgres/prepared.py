"""Sends statements without psycopg's cursors: prepared ones, and ones that carry their own ``search_path``.

For a commit of the log, planning would be nearly a third of the server's work, and a cursor a third of the client's.

A pooler in transaction mode keeps no session settings. There the schema is set in a pipeline with the statement, as one
transaction and one round trip. psycopg's own pipeline sends its end separately, so a frozen host could hold locks.

Crash behaviour is the same as for any statement. Preparing changes no rows, and each run is one transaction whose rows
are returned only after the server confirms the commit.
"""

from __future__ import annotations

import hashlib
import re
import struct
from functools import partial
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Final

from psycopg import errors, generators
from psycopg.adapt import PyFormat, Transformer
from psycopg.pq import ExecStatus, Format

if TYPE_CHECKING:
    from collections.abc import Callable

    import psycopg
    from psycopg.pq.abc import PGresult

NOT_KEPT: Final = (errors.InvalidSqlStatementName, errors.DuplicatePreparedStatement)
"""Errors that mean a pooler switched the server connection. The statement did not run."""
_PLACEHOLDER: Final = re.compile(r"%\((\w+)\)[sb]")
_BOOLEAN = 16
_BYTEA = 17
_BIGINT = 20
_TEXT = 25


class Prepared:
    """One statement on one connection. It raises what a cursor would.

    Args:
        connection: An open connection in autocommit mode.
        statement: With placeholders such as ``%(name)s``.
        values: Sample parameters that fix the types for all runs: bool, int, str or bytes.
        schema: The ``search_path`` for each run; "": that of the session.
    """

    def __init__(
        self, connection: psycopg.Connection[Any], statement: str, values: dict[str, Any], schema: str = ""
    ) -> None:
        self._schema = schema
        self._connection = connection
        self._encoding = connection.info.encoding
        text, names = _numbered(statement)
        types, dumps = zip(*(self._type_of(values[name]) for name in names), strict=True)
        self._dumps = list(zip(names, dumps, strict=True))
        self._formats = [Format.BINARY] * len(names)
        self._loader = Transformer(connection)
        # Behind a pooler, processes share server connections. Naming by content hash prevents collisions.
        self._name = f"cleancut_{hashlib.sha256(repr((text, types)).encode()).hexdigest()[:32]}".encode()
        _exchange(connection, partial(connection.pgconn.send_prepare, self._name, text, types), schema)

    def run(self, values: dict[str, Any]) -> list[tuple[Any, ...]]:
        """Run it, and return its rows."""
        parameters = [dump(values[name]) for name, dump in self._dumps]
        send = partial(
            self._connection.pgconn.send_query_prepared, self._name, parameters, self._formats, Format.BINARY
        )
        result = _exchange(self._connection, send, self._schema)
        self._loader.set_pgresult(result)
        return self._loader.load_rows(0, result.ntuples, tuple)

    def _type_of(self, value: object) -> tuple[int, Callable[[Any], bytes]]:
        if isinstance(value, bool):
            return _BOOLEAN, struct.Struct("?").pack
        if isinstance(value, int):
            return _BIGINT, struct.Struct("!q").pack
        if isinstance(value, str):
            return _TEXT, methodcaller("encode", self._encoding)
        return _BYTEA, bytes


def run_in_schema(
    connection: psycopg.Connection[Any], statement: str, values: dict[str, Any], schema: str
) -> list[tuple[Any, ...]]:
    """Run a statement with `schema` as its ``search_path``, and return its rows. It raises what a cursor would."""
    text, names = _numbered(statement)
    adapter = Transformer(connection)
    parameters = adapter.dump_sequence([values[name] for name in names], [PyFormat.AUTO] * len(names))
    send = partial(connection.pgconn.send_query_params, text, parameters, adapter.types, adapter.formats, Format.BINARY)
    result = _exchange(connection, send, schema)
    adapter.set_pgresult(result)
    return adapter.load_rows(0, result.ntuples, tuple)


def _numbered(statement: str) -> tuple[bytes, list[str]]:
    """The statement with libpq's placeholders, and their names in order."""
    names = list(dict.fromkeys(_PLACEHOLDER.findall(statement)))
    text = _PLACEHOLDER.sub(lambda match: f"${names.index(match[1]) + 1}", statement)
    return text.replace("%%", "%").encode(), names


def _exchange(connection: psycopg.Connection[Any], send: Callable[[], None], schema: str) -> PGresult:
    """Send one request as a transaction, and return its result once that has committed."""
    pgconn = connection.pgconn
    if schema:
        pgconn.enter_pipeline_mode()
        pgconn.send_query_params(b"SELECT set_config('search_path', $1, true)", [schema.encode()])
        send()
        pgconn.pipeline_sync()
        results = _pipeline_results(connection)
        pgconn.exit_pipeline_mode()
    else:
        send()
        # psycopg's own way to wait lets other greenlets run, which libpq's does not.
        results = connection.wait(generators.execute(pgconn))
    for result in results:  # a commit that fails sends its error after the rows
        if result.status not in {ExecStatus.TUPLES_OK, ExecStatus.COMMAND_OK}:
            raise errors.error_from_result(result, encoding=connection.info.encoding)
    return results[-1]


def _pipeline_results(connection: psycopg.Connection[Any]) -> list[PGresult]:
    results: list[PGresult] = []
    while batch := connection.wait(generators.execute(connection.pgconn)):
        if batch[-1].status == ExecStatus.PIPELINE_SYNC:
            return results
        results += batch
        if connection.closed:
            break
    reasons = " ".join(result.error_message.decode(errors="replace") for result in results if result.error_message)
    raise errors.OperationalError(reasons or "the connection was lost before the commit was confirmed")
