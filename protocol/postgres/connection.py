"""A PostgreSQL connection. Only this module and `prepared` import psycopg; the simulator replaces both."""

from __future__ import annotations

import os
import re
import weakref
from collections.abc import Sequence
from typing import Any, Final

import psycopg
from psycopg.conninfo import conninfo_to_dict

from protocol.errors import ConfigError
from protocol.postgres import own_schema
from protocol.postgres.prepared import NOT_KEPT, Prepared, run_in_schema
from protocol.postgres.statements import FrequentStatement
from protocol.postgres_url import parse_connection_string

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
    "not support SSL|invalid .*value|invalid command-line|unrecognized|unsupported startup|bouncer config error|"
    "service (file )?.* not found|service file|invalid port|could not match|could not parse|conversion between"
)
_VARIABLES: Final = {"host": "PGHOST", "port": "PGPORT", "dbname": "PGDATABASE"}
_PORTS: Final = range(1, 65_536)


class Connection:
    """A reopenable connection. Raises `ConfigError` for an invalid URL. `setting` and `tables` are used in errors."""

    error: type[Exception] = psycopg.Error
    """What `open` and `execute` raise."""

    def __init__(self, url: str, *, setting: str = "log", tables: Sequence[str] = ()) -> None:
        self._setting = setting
        self._tables = tables
        text, self._schema, pooled = parse_connection_string(url)
        given = _options_of(text, setting)
        host, port, database = (
            given.get(name, "" if "service" in given else os.environ.get(variable, ""))
            for name, variable in _VARIABLES.items()
        )
        if wrong := [item for item in port.split(",") if item.isdecimal() and int(item) not in _PORTS]:
            raise ConfigError(setting, f"has the port {wrong[0]}; ports go from 1 to 65535, and PostgreSQL's is 5432")
        self.where = f"postgresql://{host}{':' if port else ''}{port}/{database}"
        self.has_several_hosts = "," in host
        self._options = _DEFAULTS | ({"target_session_attrs": "read-write"} if self.has_several_hosts else {}) | given
        # Otherwise it is the database's. In SQL_ASCII, psycopg would give bytes for each text.
        self._options["client_encoding"] = "UTF8"
        if self._schema and not pooled:
            path = re.sub(r"[\\\s]", r"\\\g<0>", _quoted(self._schema))
            self._options["options"] = f"{given.get('options', os.environ.get('PGOPTIONS', ''))} -csearch_path={path}"
        server_options = given.get("options", os.environ.get("PGOPTIONS", ""))
        self._names_schema = bool(self._schema or re.search("search[_-]path", server_options, re.IGNORECASE))
        self._pooled = pooled
        self.survey: own_schema.Survey | None = None
        """Where the tables were last found. None if the URL names the schema, or before the first statement."""
        self._statement_schema = ""
        """The ``search_path`` that is sent with each statement; "": the session has the right one."""
        self._role = "ROLE"
        self._open: psycopg.Connection[tuple[Any, ...]] | None = None
        self._prepared: dict[str, Prepared] = {}
        self._prepares = not pooled
        """False: a pooler keeps no prepared statements."""

    @property
    def is_open(self) -> bool:
        """Whether it was opened and not closed. It may still be broken."""
        return self._open is not None

    def open(self) -> None:
        """Connect. Raises `ConfigError` if the schema that the URL names is not the one that statements would use."""
        self._open = psycopg.connect(autocommit=True, prepare_threshold=None, **self._options)
        self.survey = None
        # A cancelled startup never receives the connection that its thread opened, so it cannot close it.
        self._dropped = weakref.finalize(self, _close_own, self._open, os.getpid())
        self._dropped.atexit = False  # a thread may still use it then
        self._role = _quoted(self._open.info.user)
        if self._schema and self.execute("SELECT current_schema()", {}) != [(self._schema,)]:
            self.close()
            schema = _quoted(self._schema)
            raise ConfigError(
                self._setting,
                f"schema {schema} in {self.where} is missing, or not accessible to this role. "
                f"To create it: CREATE SCHEMA {schema} AUTHORIZATION {self._role}. "
                f"Behind a pooler: ALTER ROLE {self._role} SET search_path = {schema}",
            )

    def execute(self, statement: str, values: dict[str, Any]) -> list[tuple[Any, ...]]:
        """Run a statement as a transaction of its own, and return its rows."""
        assert self._open is not None, "opened before"
        if not self._names_schema and not (self.survey and self.survey.is_final):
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
        is_direct = not self._pooled and survey.backend_pid == connection.info.backend_pid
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
        password = self._options.get("password")
        if isinstance(error, psycopg.errors.InsufficientPrivilege | psycopg.errors.InvalidSchemaName):
            prefix = f"{own_schema.NAME}." if self.survey and self.survey.uses_own else ""
            tables = ", ".join(prefix + table for table in self._tables)
            grant = f"have their owner run GRANT SELECT, INSERT, UPDATE, DELETE ON {tables} TO {self._role}"
            text = f"{error.diag.message_primary}: {error.diag.message_hint or grant}"
        is_transient = isinstance(error, psycopg.OperationalError | psycopg.errors.ReadOnlySqlTransaction)
        is_transient &= not isinstance(error, psycopg.errors.ProgramLimitExceeded)
        # Connection errors have no SQLSTATE, so match their text. Localized messages are treated as outages.
        is_outage = is_transient and _WRONG_SETTING.search(text) is None
        return " ".join((text.replace(password, "***") if password else text).split()), is_transient, is_outage


def _close_own(connection: psycopg.Connection[Any], owner: int) -> None:
    if os.getpid() == owner:  # a forked child would end its parent's session
        connection.close()


def _options_of(text: str, setting: str) -> dict[str, Any]:
    """Parse connection options. libpq's own errors are not passed on, because they would quote the password."""
    is_url = text.startswith("postgresql://")
    try:
        options: dict[str, Any] | None = conninfo_to_dict(text)
    except (psycopg.Error, UnicodeError) as error:
        options = None
        unknown = re.search(r'invalid URI query parameter: "(\w+)"', str(error))
        if unknown is not None and "@" not in text.partition("?")[2] and "password=" not in text:
            raise ConfigError(setting, f"has the option {unknown[1]}, which libpq does not know: omit it") from None
    # With a plain @ or / in the password, a piece of it is taken for the host, the port or the database.
    host, port, database = ((options or {}).get(name, "") for name in _VARIABLES)
    if options is None or (is_url and "@" in host + database) or port.strip("0123456789,"):
        raise ConfigError(
            setting,
            "must have the form postgresql://user:password@host:port/database with options that libpq knows; "
            "in a password, write @ as %40, / as %2F and % as %25"
            if is_url
            else "must be a list of libpq keywords such as host=db dbname=team; quote a value with spaces as 'a b'",
        )
    return options


def _quoted(name: str) -> str:
    return '"{}"'.format(name.replace('"', '""'))
