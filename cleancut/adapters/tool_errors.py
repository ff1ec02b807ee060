"""Decides whether a chat's regenerate may call a failed tool again. No I/O.

A tool that says "no such order" has failed. One that has lost the bank's response, or cannot read it, may have paid.
"""

from __future__ import annotations

import re
import socket
from contextvars import ContextVar
from typing import Final

from participant import NotDone

HANDLED_ERRORS: Final[ContextVar[list[BaseException] | None]] = ContextVar("cleancut tool errors", default=None)
"""The errors of the running tool that its framework has turned into a result for the model."""

# HTTP, RPC and database clients share no base classes, so their errors are recognized by name.
_NEVER_CONNECTED: Final = re.compile(r"Connect(or)?(Error|Timeout)|PoolTimeout|NewConnectionError")
_TRANSPORT: Final = re.compile(r"[Cc]onnect|Transport|Network|Retry(Error|Exceeded)|Operational|Interface|Rpc|URLError")
_RESPONSE_LOST: Final = re.compile(
    r"Time(d?O|o)ut|Deadline|Cancelled|Reset|Aborted|BrokenPipe|Disconnected|Closed|EOF|Incomplete|ReadError|WriteError"
    r"|Protocol|SSL|Payload|Chunked|BadStatusLine|Decod|Parse|ValidationError|CalledProcess"
)
_RESPONSE_LOST_TEXT: Final = re.compile(
    r"timed?.?out|deadline|disconnect|broken pipe|hung up|no response|connection.{0,12}(reset|closed|lost|abort|drop)",
    re.IGNORECASE,
)
_BUGS: Final = (KeyError, IndexError, TypeError, AttributeError, NameError, ArithmeticError, AssertionError)
"""These are not a tool's verdict on its work, and can come from the line after a payment."""
_UNCERTAIN_STATUSES: Final = frozenset(range(500, 600)) - {501, 503}


def note_handled(error: BaseException) -> None:
    """A framework is about to turn this error of the running tool into a result."""
    if (errors := HANDLED_ERRORS.get()) is not None:
        errors.append(error)


def is_definite_failure(error: BaseException) -> bool:
    """Whether neither an error nor one of its causes suggests that the tool's request has taken effect."""
    pending = [error]
    seen: set[int] = set()
    while pending:
        cause = pending.pop()
        if id(cause) in seen or _was_not_sent(cause):
            continue
        seen.add(id(cause))
        names = " ".join(cls.__name__ for cls in type(cause).__mro__)
        if isinstance(cause, _BUGS) or _RESPONSE_LOST.search(names) or _RESPONSE_LOST_TEXT.search(str(cause)):
            return False
        if (status := _status_of(cause)) in _UNCERTAIN_STATUSES:
            return False
        # `raise ... from None` hides a cause from the traceback, but does not change what has happened.
        inner = cause.__cause__ or cause.__context__
        if inner is not None:
            pending.append(inner)
        elif status is None and _TRANSPORT.search(names):
            return False
        if isinstance(cause, BaseExceptionGroup):
            pending += cause.exceptions
    return True


def _was_not_sent(error: BaseException) -> bool:
    if isinstance(error, NotDone | ConnectionRefusedError | socket.gaierror):
        return True
    return _NEVER_CONNECTED.search(type(error).__name__) is not None


def _status_of(error: BaseException) -> int | None:
    for holder in (error, getattr(error, "response", None)):
        for name in ("status_code", "status", "http_status"):
            if isinstance(status := getattr(holder, name, None), int):
                return status
    return None
