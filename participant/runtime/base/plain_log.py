"""Keeps users' text from acting in the log: it begins no line of its own, and sends no command to a terminal.

An error's message often quotes what a customer has sent. The program owns the handlers and formatters, so this works on
the records. They keep their ``exc_info`` for error trackers, and get the traceback as text, which formatters then use.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from traceback import TracebackException
from typing import TYPE_CHECKING, Any, Final

from protocol.advice import with_place
from protocol.control.alerts import one_line

if TYPE_CHECKING:
    from collections.abc import Iterator

LOGGERS: Final = (
    "cleancut",
    *(
        f"cleancut.{name}"
        for name in ("participant", "client", "testing", "disk", "files", "a2a", "adapters", "langgraph")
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
"""A filter does not pass from a logger to its children, so each one needs it."""
_CHARS_MAX: Final = 20_000
PLACES: Final[list[tuple[str, str]]] = []
"""The options that lead to the data of this process's participants. If they have only one, the commands in the log name it."""


def keep_logs_plain() -> None:
    """Put the filter on all loggers that a participant's process uses. Idempotent."""
    for name in LOGGERS:
        logging.getLogger(name).addFilter(_escape)


def _escape(record: logging.LogRecord) -> bool:
    # A user's `__str__` may raise anything. That must not reach the code that logs; the handler reports it.
    with suppress(Exception):
        if not (message := record.getMessage()).isprintable():
            record.msg, record.args = one_line(message, _CHARS_MAX), ()
        if "`cleancut " in message and len({*PLACES}) == 1:
            record.msg, record.args = one_line(with_place(message, PLACES[0]), _CHARS_MAX), ()
        if record.exc_info and (error := record.exc_info[1]) is not None and not record.exc_text:
            record.exc_text = _traceback(error)
    return True


def _traceback(error: BaseException) -> str | None:
    """The traceback with its messages and notes escaped; None: none of them needs that."""
    whole = TracebackException.from_exception(error, lookup_lines=False, compact=True)
    waiting, needed = [whole], False
    while waiting:
        each = waiting.pop()
        waiting += [
            other for other in (each.__cause__, each.__context__, *(each.exceptions or ())) if other is not None
        ]
        notes = getattr(each, "__notes__", None)
        if isinstance(notes, list) and not all(str(note).isprintable() for note in notes):
            each.__notes__, needed = [one_line(str(note), _CHARS_MAX) for note in notes], True
        lines = [line.removesuffix("\n") for line in each.format_exception_only()]
        if not all(line.isprintable() for line in lines):
            needed = True

            def escaped(*_: object, lines: list[str] = lines, **__: Any) -> Iterator[str]:  # noqa: ANN401 - as Python's
                return (f"{one_line(line, _CHARS_MAX)}\n" for line in lines)

            each.format_exception_only = escaped  # type: ignore[method-assign, assignment]
    return "".join(whole.format()).removesuffix("\n") if needed else None
