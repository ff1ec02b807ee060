"""Repeats a transaction that the database has aborted because of another one. That is no error of the application."""

from __future__ import annotations

import random
import time
from collections.abc import Awaitable, Callable
from typing import Final

from protocol.backoff import Backoff

_POSTGRESQL_CONFLICTS: Final = frozenset({"40001", "40P01"})
"""``serialization_failure`` and ``deadlock_detected``."""
_CAUSES_MAX: Final = 8
"""The driver's error is wrapped by SQLAlchemy, and perhaps by the application. A chain of causes can have a cycle."""
_REPEAT_SECONDS_MAX: Final = 600
"""Contention ends long before this. A lock that is never released must become visible as an error."""
_JITTER: Final = random.SystemRandom()


def is_conflict(error: BaseException) -> bool:
    """Whether an error is, or was caused by, a serialization failure, a deadlock or a busy SQLite."""
    for _ in range(_CAUSES_MAX):
        state = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
        if state in _POSTGRESQL_CONFLICTS:
            return True
        if getattr(error, "sqlite_errorname", "").startswith(("SQLITE_BUSY", "SQLITE_LOCKED_SHAREDCACHE")):
            return True
        if error.__cause__ is None:
            break
        error = error.__cause__
    return False


async def repeat_conflicts[T](attempt: Callable[[], Awaitable[T]], sleep: Callable[[float], Awaitable[None]]) -> T:
    """Call `attempt` until it ends without a conflict."""
    deadline = time.monotonic() + _REPEAT_SECONDS_MAX
    backoff = Backoff(first=0.01, most=2.0)
    while True:
        try:
            return await attempt()
        except Exception as error:
            if not is_conflict(error) or time.monotonic() >= deadline:
                raise
        await sleep(_JITTER.uniform(0, backoff.next()))  # equal pauses would make the losers collide again
