"""The way to a PostgreSQL server. Only this file and `prepared` need psycopg, and the simulator has another way in their place."""

from __future__ import annotations

import re
from typing import Any, Final

import psycopg
from psycopg.conninfo import conninfo_to_dict

from participant.runtime.postgres.prepared import NOT_KEPT, Prepared
from participant.runtime.postgres.schema import Frequent
from protocol.errors import ConfigError

_DEFAULTS: Final = {
    "application_name": "cleancut",
    "connect_timeout": "10",
    # A server that has vanished is given up after about 15 s, and not after the system's hours.
    "keepalives_idle": "5",
    "keepalives_interval": "2",
    "keepalives_count": "5",
    "tcp_user_timeout": "15000",
}
_WRONG_SETTING: Final = re.compile(
    "authentication|password|does not exist|no such (user|database)|pg_hba|permission denied|not permitted|certificate|"
    "not support SSL|invalid .*value|invalid command-line|unrecognized|unsupported startup"
)


class Connection:
    """One connection, which can be opened again. Raises `ConfigError` if the URL is wrong."""

    error: type[Exception] = psycopg.Error
    """What `open` and `execute` raise."""

    def __init__(self, url: str) -> None:
        self._options = _options_of(url)
        host, port, database = (self._options.get(each, "") for each in ("host", "port", "dbname"))
        self.where = f"postgresql://{host}{':' if port else ''}{port}/{database}"
        self._open: psycopg.Connection[tuple[Any, ...]] | None = None
        self._prepared: dict[str, Prepared] = {}
        self._prepares = True
        """False: a pooler has shown that it keeps no prepared statements."""

    @property
    def is_open(self) -> bool:
        """Whether it was opened and not closed. It may be broken all the same."""
        return self._open is not None

    def open(self) -> None:
        """Connect."""
        self._open = psycopg.connect(autocommit=True, prepare_threshold=None, **self._options)

    def execute(self, statement: str, values: dict[str, Any]) -> list[tuple[Any, ...]]:
        """Run a statement as a transaction of its own, and return its rows."""
        assert self._open is not None, "opened before"
        if self._prepares and isinstance(statement, Frequent):
            try:
                if statement not in self._prepared:
                    self._prepared[statement] = Prepared(self._open, statement, values)
                return self._prepared[statement].run(values)
            except NOT_KEPT:
                self._prepares = False
        cursor = self._open.execute(statement.encode(), values, binary=True)
        return [] if cursor.description is None else cursor.fetchall()

    def close(self) -> None:
        """Disconnect, if it is open."""
        connection, self._open = self._open, None
        self._prepared.clear()
        if connection is not None:
            connection.close()

    def explain(self, error: Exception) -> tuple[str, bool, bool]:
        """An error's text without the password, whether the error may pass, and whether a start should wait for that."""
        text, password = str(error), self._options.get("password")
        may_pass = isinstance(error, psycopg.OperationalError | psycopg.errors.ReadOnlySqlTransaction)
        may_pass &= not isinstance(error, psycopg.errors.ProgramLimitExceeded)
        # An error of a connection has no code. One in another language is waited for, and logged.
        is_away = may_pass and _WRONG_SETTING.search(text) is None
        return " ".join((text.replace(password, "***") if password else text).split()), may_pass, is_away


def _options_of(url: str) -> dict[str, Any]:
    try:
        options: dict[str, Any] = conninfo_to_dict(url)
    except (psycopg.Error, UnicodeError):
        options = {}  # the error would quote the URL
    # With a plain @ or / in the password, a piece of it is taken for the host, the port or the database.
    host, port, database = (options.get(each, "") for each in ("host", "port", "dbname"))
    if not options or "@" in host + database or port.strip("0123456789,"):
        raise ConfigError(
            "log",
            "is no postgresql://user:password@host:port/database with options that libpq knows; "
            "in a password, write @ as %40, / as %2F and % as %25",
        )
    return _DEFAULTS | ({"target_session_attrs": "read-write"} if "," in host else {}) | options
