"""Log lines of the service: one line each, on standard error, as text or as JSON.

Names, causes and reasons come from outside. So control characters are escaped: nobody can write to an operator's
terminal through the log. Tokens are never logged, because requests are logged without their headers.
"""

from __future__ import annotations

import json
import logging
import sys
from datetime import UTC, datetime

REFUSALS_A_MINUTE_MAX = 60


class Throttle(logging.Filter):
    """Limits the number of log lines per minute. The last line allowed mentions the limit."""

    def __init__(self, lines: int = REFUSALS_A_MINUTE_MAX) -> None:
        super().__init__()
        self._lines = lines
        self._minute = 0.0
        self._count = 0

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether the line is written."""
        minute = record.created // 60
        self._count = self._count + 1 if minute == self._minute else 1
        self._minute = minute
        if self._count == self._lines:
            record.msg = f"{record.msg} (similar lines are suppressed for the rest of this minute)"
        return self._count <= self._lines


refusals = logging.getLogger("cleancut.refusals")
"""Throttled, because unauthenticated clients can cause refusals at any rate and must not fill the disk."""
refusals.addFilter(Throttle())
overloads = logging.getLogger("cleancut.refusals.overload")
"""For input that is refused because something is full.

It comes in thousands, and must not use up the lines of other refusals.
"""
overloads.addFilter(Throttle(1))
outages = logging.getLogger("cleancut.refusals.outage")
"""For input that fails during a deploy or an election. Clients retry it, so one line a minute says enough."""
outages.addFilter(Throttle(1))


class LineFormatter(logging.Formatter):
    """Time, level, logger and sentence; a traceback becomes one line too.

    Args:
        as_json: JSON documents instead of text.
        coordinator: Id that each line carries.
    """

    def __init__(self, *, as_json: bool, coordinator: str) -> None:
        super().__init__()
        self._as_json = as_json
        self._coordinator = coordinator

    def format(self, record: logging.LogRecord) -> str:
        """One line without its end."""
        at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        message = record.getMessage()
        trace = self.formatException(record.exc_info) if record.exc_info else ""
        if self._as_json:
            document = {
                "at": at,
                "level": record.levelname.lower(),
                "coordinator": self._coordinator,
                "logger": record.name,
                "message": message,
            }
            return json.dumps({**document, "trace": trace} if trace else document)
        text = f"{at} {record.levelname.lower():7} {self._coordinator} {message}"
        if trace:
            text += " | " + trace.strip().replace("\n", " | ")
        return printable(text)


def printable(text: str) -> str:
    """`text` with everything that is not printable escaped."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


def set_up_logs(*, as_json: bool, coordinator: str, level: int | str = logging.INFO) -> None:
    """Send all logs of this process to standard error."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(LineFormatter(as_json=as_json, coordinator=coordinator))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level)
    logging.getLogger("aiohttp.access").disabled = True
    logging.getLogger("asyncio").setLevel(logging.WARNING)
