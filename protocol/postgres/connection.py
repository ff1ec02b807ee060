"""A connection to Cleancut's own tables. The simulator replaces it, and so runs without psycopg."""

from __future__ import annotations

import os
import re
import weakref
from collections.abc import Sequence
from typing import Any, Final

import psycopg

from protocol.errors import ConfigError
from protocol.postgres import own_schema
from protocol.postgres.connector import Connector, quoted
from protocol.postgres.prepared import NOT_KEPT, Prepared, run_in_schema
from protocol.postgres.statements import FrequentStatement

_WRONG_SETTING: Final = re.compile(
    "authentication|password|does not exist|no such (user|database)|pg_hba|permission denied|not permitted|certificate|"
    "not support SSL|invalid .*value|invalid command-line|unrecognized|unsupported startup|bouncer config error|"
    "service (file )?.* not found|service file|invalid port|could not match|could not parse|conversion between"
)


class Connection:
    """A reopenable connection. Raises `ConfigError` for an invalid URL. `setting` and `tables` are used in errors."""

    error: type[Exception] = psycopg.Error
    """What `open` and `execute` raise."""

    def __init__(self, url: str, *, setting: str = "log", tables: Sequence[str] = ()) -> None:
        self._setting = setting
        self._tables = tables
        self._connector = Connector(url, setting)
        self.where = self._connector.where
        self.has_several_hosts = self._connector.has_several_hosts
        self.survey: own_schema.Survey | None = None
        """Where the tables were last found. None if the URL names the schema, or before the first statement."""
        self._statement_schema = ""
        """The ``search_path`` that is sent with each statement; "": the session has the right one."""
        self._role = "ROLE"
        self._open: psycopg.Connection[tuple[Any, ...]] | None = None
        self._prepared: dict[str, Prepared] = {}
        self._prepares = not self._connector.is_pooled
        """False: a pooler keeps no prepared statements."""

    @property
    def is_open(self) -> bool:
        """Whether it was opened and not closed. It may still be broken."""
        return self._open is not None

    def open(self) -> None:
        """Connect. Raises `ConfigError` if the schema that the URL names is not the one that statements would use."""
        self._open = self._connector.connect(autocommit=True)
        self.survey = None
        # A cancelled startup never receives the connection that its thread opened, so it cannot close it.
        self._dropped = weakref.finalize(self, _close_own, self._open, os.getpid())
        self._dropped.atexit = False  # a thread may still use it then
        self._role = quoted(self._open.info.user)

    def execute(self, statement: str, values: dict[str, Any]) -> list[tuple[Any, ...]]:
        """Run a statement as a transaction of its own, and return its rows."""
        assert self._open is not None, "opened before"
        if not self._connector.names_schema and not (self.survey and self.survey.is_final):
            self._find_schema(self._open)
        if self._prepares and isinstance(statement, FrequentStatement):
            try:
                if statement not in self._prepared:
                    self._prepared[statement] = Prepared(self._open, statement, values, self._statement_schema)
                return self._prepared[statement].run(values)
            except NOT_KEPT:
                self._prepares = False
        if self._statement_schema:
            return run_in_schema(self._open, statement, values, self._statement_schema)
        cursor = self._open.execute(statement.encode(), values, binary=True)
        return [] if cursor.description is None else cursor.fetchall()

    def _find_schema(self, connection: psycopg.Connection[tuple[Any, ...]]) -> None:
        survey = own_schema.Survey(*connection.execute(own_schema.SURVEY.encode()).fetchall()[0])
        name = own_schema.NAME
        if survey.uses_own and not survey.may_use:
            raise ConfigError(
                self._setting,
                f"{self.where} has a cluster in the schema {name}, which this role may not use. Have its owner run "
                f"GRANT USAGE ON SCHEMA {name} TO {self._role}, or add ?schema=... to the URL for a separate cluster",
            )
        self._statement_schema = name if survey.uses_own else ""
        # A pooler makes up the process id. Behind one, SET would leak into the sessions of other applications.
        is_direct = not self._connector.is_pooled and survey.backend_pid == connection.info.backend_pid
        if survey.uses_own and survey.is_final and is_direct:
            connection.execute(f"SET search_path = {name}".encode())
            self._statement_schema = ""
        self.survey = survey

    def close(self) -> None:
        """Disconnect, if it is open."""
        connection = self._open
        self._open = None
        self._prepared.clear()
        if connection is not None:
            self._dropped.detach()
            connection.close()

    def explain(self, error: Exception) -> tuple[str, bool, bool]:
        """Return an error's redacted text, whether it may be transient, and whether startup should wait it out."""
        text = str(error)
        if isinstance(error, psycopg.errors.InsufficientPrivilege | psycopg.errors.InvalidSchemaName):
            prefix = f"{own_schema.NAME}." if self.survey and self.survey.uses_own else ""
            tables = ", ".join(prefix + table for table in self._tables)
            grant = f"have their owner run GRANT SELECT, INSERT, UPDATE, DELETE ON {tables} TO {self._role}"
            text = f"{error.diag.message_primary}: {error.diag.message_hint or grant}"
        is_transient = isinstance(error, psycopg.OperationalError | psycopg.errors.ReadOnlySqlTransaction)
        is_transient &= not isinstance(error, psycopg.errors.ProgramLimitExceeded)
        # Connection errors have no SQLSTATE, so match their text. Localized messages are treated as outages.
        is_outage = is_transient and _WRONG_SETTING.search(text) is None
        return self._connector.redacted(text), is_transient, is_outage


def _close_own(connection: psycopg.Connection[Any], owner: int) -> None:
    if os.getpid() == owner:  # a forked child would end its parent's session
        connection.close()
