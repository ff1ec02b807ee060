"""The one way to connect to PostgreSQL: for the fleet, the inbox, `SqlSink` and ``@transaction``.

Every connection reads the same URL notations, notices a vanished server, and reports a refused login to
`protocol.postgres.logins`. psycopg prepares no statements by itself, since a pooler may not keep them.
"""

from __future__ import annotations

import os
import re
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import psycopg
from psycopg.conninfo import conninfo_to_dict

from protocol.errors import ConfigError
from protocol.postgres.logins import REFUSED_LOGINS, Login, is_refusal
from protocol.postgres_url import parse_connection_string

if TYPE_CHECKING:
    from collections.abc import Iterator

_DEFAULTS: Final = {
    "application_name": "cleancut",
    "connect_timeout": "10",
    # A server that has vanished is given up after about 15 s, and not after the system's hours.
    "keepalives_idle": "5",
    "keepalives_interval": "2",
    "keepalives_count": "5",
    "tcp_user_timeout": "15000",
}
_OVERRIDING_VARIABLES: Final = {"application_name": "PGAPPNAME", "connect_timeout": "PGCONNECT_TIMEOUT"}
_VARIABLES: Final = {"host": "PGHOST", "port": "PGPORT", "dbname": "PGDATABASE"}
_PORTS: Final = range(1, 65_536)
_CLIENT_CERTIFICATE: Final = "~/.postgresql/postgresql.crt"
_NO_FILE: Final = f"{os.devnull}/none"
_CURRENT_SCHEMA: Final = "SELECT current_schema()"


class Connector:
    """Opens connections to one database.

    Args:
        url: The database, in any supported notation.
        setting: Where the URL comes from, for messages.
        sets_schema: Whether the URL's schema becomes the ``search_path``. False for a caller that qualifies its tables.

    Raises:
        ConfigError: The URL is invalid.
    """

    def __init__(self, url: str, setting: str, *, sets_schema: bool = True) -> None:
        text, schema, self.is_pooled = parse_connection_string(url)
        self._setting = setting
        self._schema = schema if sets_schema else ""
        given = _options_of(text, setting)
        host, port, database = (
            given.get(name, "" if "service" in given else os.environ.get(variable, ""))
            for name, variable in _VARIABLES.items()
        )
        if wrong := [item for item in port.split(",") if item.isdecimal() and int(item) not in _PORTS]:
            raise ConfigError(setting, f"has the port {wrong[0]}; ports go from 1 to 65535, and PostgreSQL's is 5432")
        self.where = f"postgresql://{host}{':' if port else ''}{port}/{database}"
        self.login = Login(host, given.get("user", ""))
        self.has_several_hosts = "," in host
        self._options = _defaults(has_several_hosts=self.has_several_hosts) | given
        if _default_certificate_is_hidden(given):
            # libpq would give up TLS, and by default connect in plain text. A file that does not exist is no error.
            self._options["sslcert"] = _NO_FILE
        # Otherwise it is the database's. In SQL_ASCII, psycopg would give bytes for each text.
        self._options["client_encoding"] = "UTF8"
        server_options = given.get("options", os.environ.get("PGOPTIONS", ""))
        if self._schema and not self.is_pooled:
            path = re.sub(r"[\\\s]", r"\\\g<0>", quoted(self._schema))
            self._options["options"] = f"{server_options} -csearch_path={path}"
        self.names_schema = bool(self._schema or re.search("search[_-]path", server_options, re.IGNORECASE))

    def connect(self, *, autocommit: bool = False) -> psycopg.Connection[Any]:
        """Raises `psycopg.Error`, or `ConfigError` if statements would not use the schema that the URL names."""
        with self._noting_refusal():
            connection = psycopg.connect(autocommit=True, prepare_threshold=None, **self._options)
        try:
            if self._schema:
                self._check_schema(connection.execute(_CURRENT_SCHEMA).fetchone(), connection.info.user)
            connection.autocommit = autocommit
        except BaseException:
            connection.close()
            raise
        return connection

    async def connect_async(self) -> psycopg.AsyncConnection[Any]:
        """As `connect`, for an event loop."""
        with self._noting_refusal():
            connection = await psycopg.AsyncConnection.connect(prepare_threshold=None, **self._options)
        try:
            if self._schema:
                cursor = await connection.execute(_CURRENT_SCHEMA)
                self._check_schema(await cursor.fetchone(), connection.info.user)
                await connection.rollback()
        except BaseException:
            await connection.close()
            raise
        return connection

    def try_login(self) -> str:
        """Return the server's reason if it refuses the login now. Returns "" after a success, and in an outage."""
        try:
            psycopg.connect(**self._options).close()
        except psycopg.Error as error:
            if is_refusal(str(error)):
                return self.redacted(str(error))
        return ""

    def redacted(self, text: str) -> str:
        """Return an error's text in one line, without the password."""
        password = self._options.get("password")
        return " ".join((text.replace(password, "***") if password else text).split())

    @contextmanager
    def _noting_refusal(self) -> Iterator[None]:
        try:
            yield
        except psycopg.Error as error:
            if is_refusal(str(error)):
                REFUSED_LOGINS[self.login] += 1
            raise

    def _check_schema(self, current: object, user: str) -> None:
        if current != (self._schema,):
            schema = quoted(self._schema)
            role = quoted(user)
            raise ConfigError(
                self._setting,
                f"schema {schema} in {self.where} is missing, or not accessible to this role. "
                f"To create it: CREATE SCHEMA {schema} AUTHORIZATION {role}. "
                f"Behind a pooler: ALTER ROLE {role} SET search_path = {schema}",
            )


def _defaults(*, has_several_hosts: bool) -> dict[str, Any]:
    defaults = dict(_DEFAULTS)
    for name, variable in _OVERRIDING_VARIABLES.items():
        if os.environ.get(variable):
            del defaults[name]
    if has_several_hosts:
        defaults["target_session_attrs"] = "read-write"
    return defaults


def _default_certificate_is_hidden(given: dict[str, Any]) -> bool:
    """Whether libpq would look for a client certificate in a home that this process may not enter."""
    may_name_another = given.keys() & {"sslcert", "service"} or os.environ.keys() & {"PGSSLCERT", "PGSERVICE"}
    if may_name_another:
        return False
    try:
        Path(_CLIENT_CERTIFICATE).expanduser().stat()
    except (OSError, RuntimeError) as error:  # RuntimeError: the user has no home
        return isinstance(error, PermissionError)
    return False


def _options_of(text: str, setting: str) -> dict[str, Any]:
    """Parse connection options. libpq's own errors are not passed on, because they would quote the password."""
    is_url = text.startswith("postgresql://")
    has_stray_at = is_url and "@" in re.sub(r"^postgresql://[^@/]*@", "", text)
    try:
        options: dict[str, Any] | None = conninfo_to_dict(text)
    except (psycopg.Error, UnicodeError) as error:
        options = None
        unknown = re.search(r'invalid URI query parameter: "(\w+)"', str(error))
        if unknown is not None and "@" not in text.partition("?")[2] and "password=" not in text:
            raise ConfigError(setting, f"has the option {unknown[1]}, which libpq does not know: omit it") from None
    # With a plain @ or / in the password, a piece of it is taken for the host, the port or the database.
    host, port, database = ((options or {}).get(name, "") for name in _VARIABLES)
    if options is None or (has_stray_at and "@" in host + database) or port.strip("0123456789,"):
        raise ConfigError(
            setting,
            "must have the form postgresql://user:password@host:port/database with options that libpq knows; "
            "in a password, write @ as %40, / as %2F and % as %25"
            if is_url
            else "must be a list of libpq keywords such as host=db dbname=team; quote a value with spaces as 'a b'",
        )
    return options


def quoted(name: str) -> str:
    """Quote an identifier."""
    return '"{}"'.format(name.replace('"', '""'))
