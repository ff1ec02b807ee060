"""Recognizes a refused login, as after the rotation of a password, and counts them in this process. No I/O."""

from __future__ import annotations

import re
from collections import Counter
from typing import Final, NamedTuple

_REFUSAL: Final = re.compile(
    r'authentication failed|no password supplied|wrong password|not permitted to log in|role ".*" does not exist|'
    r"no such user",
    re.IGNORECASE,
)
"""Connection errors have no SQLSTATE. These are the texts with which servers and poolers refuse credentials."""


class Login(NamedTuple):
    """Identifies a role. It is the same for each database of a server, and for a pooler on another port."""

    host: str
    user: str


REFUSED_LOGINS: Final[Counter[Login]] = Counter()
"""Changes whenever any connection of this process is refused."""


def is_refusal(text: str) -> bool:
    """Whether a connection's error blames the credentials. A localized message counts as an outage."""
    return _REFUSAL.search(text) is not None
