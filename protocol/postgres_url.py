"""Parses PostgreSQL connection strings in libpq, SQLAlchemy, Prisma, JDBC and provider notations. No I/O."""

from __future__ import annotations

import re
from typing import Final, NamedTuple
from urllib.parse import unquote

from protocol.errors import ConfigError

_SCHEME: Final = re.compile(r"(?:jdbc:)?postgres(?:ql)?(?:\+\w+)?://", re.IGNORECASE)
_KEYWORDS: Final = re.compile(r"[a-z_]+\s*=(?!\s*['\"]?[\w+:]+://)")
"""Matches libpq's keyword form, but not an env file line such as ``DATABASE_URL=postgresql://...``."""
_NO_FOLDER: Final = re.compile(r"\s[a-z_]+\s*=|^(?:host|hostaddr|dbname|service)\s*=(?:/|[^/]*$)")
_IGNORED_OPTIONS: Final = frozenset(
    {
        "connection_limit",
        "pool_timeout",
        "socket_timeout",
        "statement_cache_size",
        "prepared_statement_cache_size",
        "supa",
    }
)
"""Options of other clients that affect neither the server nor connection security, and can be dropped."""
_SECRET: Final = r"(?i:\w*password|\w+_secret|scram_\w+)"  # noqa: S105 - the names of options


class ConnectionString(NamedTuple):
    """A parsed connection string."""

    for_libpq: str
    schema: str = ""
    pooled: bool = False
    """The URL declares a pooler, which keeps neither prepared statements nor session settings."""


def names_postgres(text: str) -> bool:
    """Whether this is a URL of PostgreSQL, or libpq's ``host=... dbname=...``."""
    return bool(_SCHEME.match(text) or _KEYWORDS.match(text))


def names_table(store: str) -> bool:
    """Like `names_postgres`, but stricter, because a store may also be a folder such as ``env=prod/store``."""
    return bool(_SCHEME.match(store) or (_KEYWORDS.match(store) and _NO_FOLDER.search(store)))


def read_database(setting: str, text: str) -> str:
    """The text, if it `names_postgres`. The `ConfigError` does not show it, since it may be a password."""
    if not names_postgres(text):
        raise ConfigError(setting, "must have the form postgresql://user:password@host:port/database")
    return text


def parse_connection_string(text: str) -> ConnectionString:
    """Extract the options that libpq does not support. libpq validates the rest."""
    if (scheme := _SCHEME.match(text)) is None:
        return ConnectionString(text)
    # As in libpq, a question mark in the password begins no options.
    match = re.fullmatch(r"((?:[^@/]*@)?[^?]*)\??(.*)", text[scheme.end() :], re.DOTALL)
    assert match is not None, "each text fits"
    schema = ""
    pooled = False
    kept = []
    for option in filter(None, match[2].split("&")):
        name, _, value = option.partition("=")
        if name in {"schema", "currentSchema"}:
            schema = unquote(value)
        elif name == "pgbouncer":
            pooled = value.lower() == "true"
        elif name == "ssl" and value != "true":
            kept.append(f"sslmode={'disable' if value == 'false' else value}")
        elif name not in _IGNORED_OPTIONS:
            kept.append(option)
    return ConnectionString(f"postgresql://{match[1]}{'?' if kept else ''}{'&'.join(kept)}", schema, pooled)


def has_secrets(text: str) -> bool:
    """Whether `without_secrets` would remove a password. It also reformats the keyword form, which does not count."""
    if _SCHEME.match(text):
        return without_secrets(text) != text
    return re.search(rf"\b(?:{_SECRET})\s*=", text) is not None


def without_secrets(text: str) -> str:
    """Remove passwords from a connection string, even an invalid one, so that it can be shown or stored."""
    if (scheme := _SCHEME.match(text)) is None:
        pairs = re.findall(r"(\w+)\s*=\s*('(?:\\.|[^'\\])*'?|(?:\\.|\S)*)", text, re.DOTALL)
        return " ".join(f"{name}={value}" for name, value in pairs if not re.fullmatch(_SECRET, name))
    rest = re.sub(rf"(?<=[?&])(?:{_SECRET})=[^&]*&?", "", text[scheme.end() :]).rstrip("?&")
    # An option may contain an @, as in ?user=ann@shop. So may an unescaped password: then strip up to the last @.
    well_formed = re.fullmatch(r"([^@/]*@)?((?:[\w.%,-]|\[[\w:.]+\]|:\d)*/[^@?]*\?\w+=.*)", rest)
    credentials, location = well_formed.groups("") if well_formed else rest.rpartition("@")[::2]
    user = credentials.removesuffix("@").partition(":")[0]
    return f"{scheme[0]}{user}{'@' if user else ''}{location}"
