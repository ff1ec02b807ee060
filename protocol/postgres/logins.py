"""Recognizes a refused login, as after the rotation of a password, and counts them in this process. No I/O.

A connection's error has no SQLSTATE, and each pooler and proxy words a refusal in its own way. So any error that the
server has sent is a refusal, unless it says that the server is starting, stopping, full or without its backend.
"""

from __future__ import annotations

import re
from collections import Counter
from typing import Final, NamedTuple

_FROM_SERVER: Final = re.compile(r"\b(?:FATAL|ERROR):  (.*)")
"""How libpq quotes a server. Its own errors, such as a timeout, have no severity."""
_CREDENTIALS: Final = re.compile("authentication failed|no password supplied", re.IGNORECASE)
"""libpq itself notices a missing password, and PgBouncer quotes a wrong one inside a text about an outage."""
_QUOTED_NAME: Final = re.compile(r'"[^"]*"')
_PASSES_BY_ITSELF: Final = re.compile(
    "|".join(
        (
            # A start, a shutdown or maintenance.
            r"database system is|shut(ting)? ?down|terminating connection|accepting connections|is disabled",
            # A limit.
            r"too many|connection slots|no more connections|max.*conn|connections?\b.*\b(limit|exceeded)|out of memory",
            # A pooler or proxy that does not reach the server.
            r"(cannot|can't|could ?n.t|unable to|failed to) (connect|get|acquire)|server (conn|login|dns)",
            r"time[d_ -]*out|try again later|(un|not )available",
        )
    ),
    re.IGNORECASE,
)


class Login(NamedTuple):
    """Identifies a role. It is the same for each database of a server, and for a pooler on another port."""

    host: str
    user: str


REFUSED_LOGINS: Final[Counter[Login]] = Counter()
"""Changes whenever any connection of this process is refused."""


def is_refusal(text: str) -> bool:
    """Whether a connection's error says that a server was reached, and will not admit this login."""
    if _CREDENTIALS.search(text):
        return True
    # A role or a database may be named like an outage.
    reasons = (_QUOTED_NAME.sub("", reason) for reason in _FROM_SERVER.findall(text))
    return any(not _PASSES_BY_ITSELF.search(reason) for reason in reasons)
