"""Decides whether a chat's regenerate may call a failed tool again. No I/O.

The type of an error does not show whether the tool has acted: even a refused connection may be that of the receipt,
after the payment. So only the tool itself can allow another call, with `NotDone` or pydantic-ai's ``ModelRetry``.
A shell command that has exited with an error is the exception: people repair its cause and regenerate.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

from participant import NotDone

HANDLED_ERRORS: Final[ContextVar[list[BaseException] | None]] = ContextVar("cleancut tool errors", default=None)
"""The errors of the running tool that its framework has turned into a result for the model."""
_ERROR_CODES: Final = frozenset(range(1, 129)) - {124}
"""Shells report a timeout as 124, and a signal above 128. Such a command may have done its work."""


def note_handled(error: BaseException) -> None:
    """A framework is about to turn this error of the running tool into a result."""
    if (errors := HANDLED_ERRORS.get()) is not None:
        errors.append(error)


class FailedCommand(Exception):
    """A shell tool has returned, and all its commands have exited with an error. It is never raised."""


def note_exit_codes(codes: list[int | None]) -> None:
    """A shell tool is about to return. A command without a code has not ended by itself, or was no command."""
    if codes and all(code in _ERROR_CODES for code in codes):
        note_handled(FailedCommand())


def allows_another_call(error: BaseException, *, is_declared_effect: bool) -> bool:
    """Whether a tool that raised this error may be called again.

    Args:
        error: What the tool raised.
        is_declared_effect: The call needed an approval, or the tool has the rule ``doubt`` or ``tell``.
    """
    if isinstance(error, NotDone):
        return True
    if isinstance(error, FailedCommand):
        return not is_declared_effect
    # It is matched by name, since pydantic-ai is optional.
    asks_for_retry = any(cls.__name__ == "ModelRetry" for cls in type(error).__mro__)
    # pydantic-ai also turns timeouts and the errors of MCP servers into a ModelRetry. Those have a cause.
    has_cause = error.__cause__ is not None or error.__context__ is not None
    return asks_for_retry and not has_cause and not is_declared_effect
