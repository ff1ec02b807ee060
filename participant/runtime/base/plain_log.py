"""Prevents log injection by escaping newlines and terminal control characters in log records.

Error messages often quote untrusted input. The application owns the handlers and formatters, so this is a filter on the
records. They keep ``exc_info`` for error trackers, and get an escaped traceback in ``exc_text`` for formatters.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from traceback import TracebackException
from typing import Any, Final

from protocol.advice import with_location
from protocol.control.alerts import one_line

LOGGERS: Final = (
    "cleancut",
    *(
        f"cleancut.{name}"
        for name in (
            "participant",
            "client",
            "testing",
            "disk",
            "websocket",
            "files",
            "a2a",
            "streams",
            "adapters",
            "langgraph",
            "chat",
            "tasks",
        )
    ),
    *(
        f"cleancut.participant.{name}"
        for name in (  # noqa: SIM905
            "capture control files history hooks inputs log loop mqtt outputs restore rules steps tasks turns websocket"
        ).split()
    ),
    # With ``folder=`` the coordinator writes to the program's log, too.
    *(f"cleancut.{name}" for name in "access api collector connections driver ledger refusals service".split()),  # noqa: SIM905
)
"""Child loggers do not inherit filters, so every logger is listed."""
_CHARS_MAX: Final = 20_000
DATA_LOCATIONS: Final[list[tuple[str, str]]] = []
"""The CLI option and value that locate each running participant's data.

If all agree, the option is added to the ``cleancut`` commands that log messages suggest.
"""


def keep_logs_plain() -> None:
    """Install the filter on all loggers that a participant's process uses. Idempotent."""
    for name in LOGGERS:
        logging.getLogger(name).addFilter(_escape)


def _escape(record: logging.LogRecord) -> bool:
    # A user's `__str__` may raise anything. That must not reach the code that logs; the handler reports it.
    with suppress(Exception):
        if not (message := record.getMessage()).isprintable():
            record.msg = one_line(message, _CHARS_MAX)
            record.args = ()
        if "`cleancut " in message and len({*DATA_LOCATIONS}) == 1:
            record.msg = one_line(with_location(message, DATA_LOCATIONS[0]), _CHARS_MAX)
            record.args = ()
        error = record.exc_info[1] if record.exc_info else None
        if error is not None and not record.exc_text:
            record.exc_text = _traceback(error)
    return True


def _traceback(error: BaseException) -> str | None:
    """Format a traceback with its messages and notes escaped. Return None if nothing needs escaping."""
    root = TracebackException.from_exception(error, lookup_lines=False, compact=True)
    pending = [root]
    needs_escaping = False
    while pending:
        current = pending.pop()
        pending += [
            other
            for other in (current.__cause__, current.__context__, *(current.exceptions or ()))
            if other is not None
        ]
        notes = getattr(current, "__notes__", None)
        if isinstance(notes, list) and not all(str(note).isprintable() for note in notes):
            current.__notes__ = [one_line(str(note), _CHARS_MAX) for note in notes]
            needs_escaping = True
        lines = [line.removesuffix("\n") for line in current.format_exception_only()]
        if not all(line.isprintable() for line in lines):
            needs_escaping = True

            def escaped(*_: object, lines: list[str] = lines, **__: Any) -> Iterator[str]:  # noqa: ANN401 - as Python's
                return (f"{one_line(line, _CHARS_MAX)}\n" for line in lines)

            current.format_exception_only = escaped  # type: ignore[method-assign, assignment]
    return "".join(root.format()).removesuffix("\n") if needs_escaping else None
