"""A sink that inserts outputs into a table (DB-API 2.0). One transaction checks the fence, and writes row and token.

::

    receipts = SqlSink(
        "receipts",
        lambda: sqlite3.connect("/var/lib/shop/receipts.db"),
        "INSERT INTO receipts (order_id, cents) VALUES (?, ?)",
        row=lambda value: (value["order"], value["cents"]),
    )

The database must support transactions (SQLite, PostgreSQL, MariaDB, ...), so that a crash leaves either both the row
and its deduplication token, or neither. The sink creates its own bookkeeping tables (`participant.sinks.tables`).
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

from participant.machine.outbox import Outcome, Receipt
from participant.sinks.base import SinkError, SinkOutput, keeps_receipts
from participant.sinks.encoding import BadOutput, Encoder
from participant.sinks.table_sink import TableSink
from participant.sinks.tables import Tables
from protocol.advice import install_command
from protocol.errors import ConfigError, FencedError
from protocol.outputs.output import FencingToken
from protocol.outputs.sql_fence import Connection
from protocol.postgres_url import read_database
from protocol.settings import bare
from protocol.system.failpoints import fp

if TYPE_CHECKING:
    from protocol.outputs.sql_fence import Cursor

_T = TypeVar("_T")

_ROWS_FAULT: Final = frozenset({"IntegrityError", "DataError"})
"""Names of DB-API's errors that mean a wrong row, not a failing database."""
_MYSQL_ROWS_FAULT: Final = ((1241,), (1292,), (1644,), (1690,), (3819,), (4025,), (4078,))
"""Row errors that MySQL and MariaDB drivers raise as `OperationalError`: a list given for a scalar (first and last
code), an invalid date, a trigger's SIGNAL, a number out of range, a failed CHECK."""
_SQLSTATE_ROWS_FAULT: Final = frozenset({"42804", "44000", "54000", "P0001"})
"""PostgreSQL's row errors: type mismatch, a view's CHECK OPTION, a value too large for an index, a trigger's RAISE."""
_UNSUPPORTED_VALUE: Final = re.compile(
    r"Error binding parameter|malformed JSON|can(not|'t) (adapt type|dump lists)|cannot contain NUL"
    r"|can not be used (as parameter|with MySQL)"
)
"""Messages of sqlite3, psycopg and PyMySQL for an unsupported value. An invalid statement raises the same exception
classes but must not discard outputs, so the text has to be matched."""


class RowRefused(Exception):
    """A row that the database, or the function that makes it, will never take."""

    def receipt(self) -> Receipt:
        """Refuse its output."""
        return Receipt(Outcome.REFUSED, str(self))


@contextlib.contextmanager
def _refusing_wrong_rows() -> Iterator[None]:
    """Convert errors caused by a row's values to `RowRefused`. Other errors may be transient or fixable."""
    try:
        yield
    except Exception as error:
        if (
            isinstance(error, OverflowError | UnicodeEncodeError)
            or any(base.__name__ in _ROWS_FAULT for base in type(error).__mro__)
            or error.args[:1] in _MYSQL_ROWS_FAULT
            or (getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)) in _SQLSTATE_ROWS_FAULT
            or _UNSUPPORTED_VALUE.search(str(error))
        ):
            raise RowRefused(f"{type(error).__name__}: {error}") from error
        raise


def _connecting_to(url: str) -> Callable[[], Connection]:
    url = read_database("connect", bare(url))
    try:
        from protocol.postgres.connector import Connector
    except ImportError as error:
        raise ConfigError("connect", f"PostgreSQL needs psycopg ({error}): {install_command('postgres')}") from None
    return Connector(url, "connect").connect


class SqlSink(TableSink):
    """Inserts each output into a SQL table exactly once, through a DB-API 2.0 connection.

    Args:
        name: The sink's name, unique in the cluster.
        connect: A PostgreSQL URL, as for ``database=``. Or a function that opens a connection without autocommit. It
            is called in the sink's own thread, and again after each failure.
        statement: Inserts one output.
        row: An output's value -> the statement's parameters. An emitted dataclass, Struct or model arrives as a dict.
        setup: Statements that run on each new connection: ``CREATE TABLE IF NOT EXISTS ...``.
        paramstyle: The database driver's: ``qmark``, ``format`` or ``pyformat``. A URL implies ``format``.
        prefix: Name prefix of the sink's own tables.
    """

    def __init__(
        self,
        name: str,
        connect: Callable[[], Connection] | str,
        statement: str,
        *,
        row: Callable[[Any], Sequence[Any]],
        setup: Sequence[str] = (),
        paramstyle: str = "qmark",
        prefix: str = "cleancut",
    ) -> None:
        super().__init__(name)
        if isinstance(connect, str):
            connect = _connecting_to(connect)
            paramstyle = "format"
        self._connect = connect
        self._statement = statement
        self._encoder = Encoder(lambda output: tuple(row(output.value)))
        self._setup = (setup,) if setup and isinstance(setup, str) else tuple(setup)
        self._tables = Tables(prefix, paramstyle=paramstyle)
        self._connection: Connection | None = None

    async def open(self, writer: FencingToken) -> None:
        self._cluster = writer.cluster
        await self._run(lambda cursor: self._tables.admit(cursor, self.name, writer))

    @keeps_receipts
    async def deliver(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        """See `Sink`. An output whose row is wrong is refused; the others are taken."""
        return await self._thread.run(lambda: self._deliver(writer, outputs))

    # --- in the thread ------------------------------------------------------------------------------------------------

    def _deliver(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        try:
            return self._take(writer, outputs)
        except RowRefused:
            pass
        # At least one row is wrong. One transaction for each output finds out which.
        receipts: list[Receipt] = []
        for output in outputs:
            try:
                receipts += self._take(writer, [output])
            except RowRefused as error:
                receipts.append(error.receipt())
            except SinkError as failure:
                failure.receipts = {taken.token: receipt for taken, receipt in zip(outputs, receipts, strict=False)}
                raise
        return receipts

    def _take(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        def take(cursor: Cursor) -> list[Receipt]:
            self._tables.widen_agent_column(self._connection, outputs)
            return self._tables.take(cursor, self.name, writer, outputs, self._write)

        return self._transact(take, with_rows=True)

    def _write(self, cursor: Cursor, outputs: list[SinkOutput]) -> None:
        try:
            rows = [self._encoder.encode(output, outputs) for output in outputs]
        except BadOutput as error:
            raise RowRefused(f"cannot convert the output to a row: {error}") from error
        with _refusing_wrong_rows():
            cursor.executemany(self._statement, rows)

    def _transact(self, work: Callable[[Cursor], _T], *, with_rows: bool = False) -> _T:
        """One transaction. One `with_rows` may be refused at its commit, where deferred constraints are checked.

        Raises:
            FencedError: From `work`.
            RowRefused: From `work`, or from the commit.
            SinkError: Anything else went wrong. The next call makes a new connection.
        """
        try:
            connection = self._connected()
            cursor = connection.cursor()
            result = work(cursor)
            fp("sink.before_commit")
            with _refusing_wrong_rows() if with_rows else contextlib.nullcontext():
                connection.commit()
            fp("sink.after_commit")
        except FencedError, RowRefused:
            self._roll_back()
            raise
        except Exception as error:
            self._drop()
            raise SinkError(self.name, f"{type(error).__name__}: {error}") from error
        return result

    def _connected(self) -> Connection:
        if self._connection is None:
            connection: Any = self._connect()
            try:
                if getattr(connection, "prepare_threshold", None) is not None:
                    connection.prepare_threshold = None  # psycopg would prepare statements, which a pooler may not keep
                cursor = connection.cursor()
                for statement in self._setup:
                    cursor.execute(statement)
                self._tables.create(cursor)
                connection.commit()
            except BaseException:
                connection.close()
                raise
            self._connection = connection
        return self._connection

    def _roll_back(self) -> None:
        try:
            assert self._connection is not None, "a transaction without a connection"
            self._connection.rollback()
        except Exception:  # noqa: BLE001 - a driver's error: the connection is of no use any more
            self._drop()

    def _drop(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            with contextlib.suppress(Exception):
                connection.close()
