"""Reads the name of a PostgreSQL database as people paste it: from libpq, SQLAlchemy, Prisma, JDBC or a provider's console. Pure."""

from __future__ import annotations

import re
from typing import Final, NamedTuple
from urllib.parse import unquote

_SCHEME: Final = re.compile(r"(?:jdbc:)?postgres(?:ql)?(?:\+\w+)?://", re.IGNORECASE)
_KEYWORDS: Final = re.compile(r"[a-z_]+\s*=(?!\s*['\"]?[\w+:]+://)")
"""``DATABASE_URL=postgresql://...``, a whole line of an env file, is none."""
_OF_OTHER_CLIENTS: Final = frozenset({
    "connection_limit", "pool_timeout", "socket_timeout", "statement_cache_size", "prepared_statement_cache_size", "supa",
})  # fmt: skip
"""Options that say nothing about the server, or about the safety of the way to it."""


class Pasted(NamedTuple):
    """A database, as somebody has named it."""

    for_libpq: str
    schema: str = ""
    pooled: bool = False
    """A pooler is said to be in between, which keeps neither prepared statements nor settings."""


def names_postgres(text: str) -> bool:
    """Whether this is a URL of PostgreSQL, or libpq's ``host=... dbname=...``."""
    return bool(_SCHEME.match(text) or _KEYWORDS.match(text))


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
