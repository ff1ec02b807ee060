"""Reads the name of a PostgreSQL database as people paste it: from libpq, SQLAlchemy, Prisma, JDBC or a provider's console. Pure."""

from __future__ import annotations

import re
from typing import Final, NamedTuple
from urllib.parse import unquote

from protocol.errors import ConfigError

_SCHEME: Final = re.compile(r"(?:jdbc:)?postgres(?:ql)?(?:\+\w+)?://", re.IGNORECASE)
_KEYWORDS: Final = re.compile(r"[a-z_]+\s*=(?!\s*['\"]?[\w+:]+://)")
"""``DATABASE_URL=postgresql://...``, a whole line of an env file, is none."""
_NO_FOLDER: Final = re.compile(r"\s[a-z_]+\s*=|^(?:host|hostaddr|dbname|service)\s*=(?:/|[^/]*$)")
_OF_OTHER_CLIENTS: Final = frozenset({
    "connection_limit", "pool_timeout", "socket_timeout", "statement_cache_size", "prepared_statement_cache_size", "supa",
})  # fmt: skip
"""Options that say nothing about the server, or about the safety of the way to it."""
_SECRET: Final = r"(?i:\w*password|\w+_secret|scram_\w+)"  # noqa: S105 - the names of options


class Pasted(NamedTuple):
    """A database, as somebody has named it."""

    for_libpq: str
    schema: str = ""
    pooled: bool = False
    """A pooler is said to be in between, which keeps neither prepared statements nor settings."""


def names_postgres(text: str) -> bool:
    """Whether this is a URL of PostgreSQL, or libpq's ``host=... dbname=...``."""
    return bool(_SCHEME.match(text) or _KEYWORDS.match(text))


def names_table(store: str) -> bool:
    """As `names_postgres`, where a folder such as ``env=prod/store`` may be meant, too."""
    return bool(_SCHEME.match(store) or (_KEYWORDS.match(store) and _NO_FOLDER.search(store)))


def read_database(setting: str, text: str) -> str:
    """The text, if it `names_postgres`. The `ConfigError` does not show it, since it may be a password."""
    if not names_postgres(text):
        raise ConfigError(setting, "is no postgresql://user:password@host:port/database")
    return text


def read_pasted(text: str) -> Pasted:
    """Take out what libpq does not know. All the rest is left for it to judge."""
    if (scheme := _SCHEME.match(text)) is None:
        return Pasted(text)
    # As in libpq, a question mark in the password begins no options.
    found = re.fullmatch(r"((?:[^@/]*@)?[^?]*)\??(.*)", text[scheme.end() :], re.DOTALL)
    assert found is not None, "each text fits"
    schema, pooled, kept = "", False, []
    for option in filter(None, found[2].split("&")):
        name, _, value = option.partition("=")
        if name in {"schema", "currentSchema"}:
            schema = unquote(value)
        elif name == "pgbouncer":
            pooled = value.lower() == "true"
        elif name == "ssl" and value != "true":
            kept.append(f"sslmode={'disable' if value == 'false' else value}")
        elif name not in _OF_OTHER_CLIENTS:
            kept.append(option)
    return Pasted(f"postgresql://{found[1]}{'?' if kept else ''}{'&'.join(kept)}", schema, pooled)


def without_secrets(text: str) -> str:
    """The same name without its passwords, to be shown or stored. Also of one that libpq would refuse."""
    if (scheme := _SCHEME.match(text)) is None:
        pairs = re.findall(r"(\w+)\s*=\s*('(?:\\.|[^'\\])*'?|(?:\\.|\S)*)", text, re.DOTALL)
        return " ".join(f"{name}={value}" for name, value in pairs if not re.fullmatch(_SECRET, name))
    rest = re.sub(rf"(?<=[?&])(?:{_SECRET})=[^&]*&?", "", text[scheme.end() :]).rstrip("?&")
    # An option may hold an @, as in ?user=ann@shop. So may a password, by mistake: then all up to the last one goes.
    well_formed = re.fullmatch(r"([^@/]*@)?((?:[\w.%,-]|\[[\w:.]+\]|:\d)*/[^@?]*\?\w+=.*)", rest)
    who, where = well_formed.groups("") if well_formed else rest.rpartition("@")[::2]
    user = who.removesuffix("@").partition(":")[0]
    return f"{scheme[0]}{user}{'@' if user else ''}{where}"
