"""Keeps a retried dead letter from repeating tool calls, when its turn cannot be replayed.

A retry normally resumes from a retry point (`participant.agents.calls.retry_point`). Once a later message has changed
the conversation, the model gets the message again instead, and may ask for calls that have already finished.
"""

from __future__ import annotations

import json
from contextlib import suppress
from contextvars import ContextVar
from typing import Final

from msgspec import Struct


class EarlierCall(Struct):
    """A tool call that finished before its message became a dead letter."""

    tool: str
    arguments: str
    """The arguments as JSON."""
    result: str


class EarlierCalls:
    """The finished calls of one message that its retry has not asked for yet."""

    def __init__(self, calls: list[EarlierCall]) -> None:
        self._calls = list(calls)
        self._questioned: set[str] = set()

    def result_for(self, tool: str, arguments: object, *, is_repeatable: bool) -> str | None:
        """Return what the model gets instead of a call, or None if the call is to be made."""
        candidates = [call for call in self._calls if call.tool == tool]
        for call in candidates:
            if _decoded(call.arguments) == _decoded(arguments):
                self._calls.remove(call)
                return call.result
        if not candidates or is_repeatable or tool in self._questioned:
            return None
        # Only the model knows whether this is the same mail in other words, or a second one.
        self._questioned.add(tool)
        made = "\n".join(f"{tool}({call.arguments}): {call.result}" for call in candidates)
        return (
            f"The call was not made. This request is being retried, and has already made these calls:\n{made}\n"
            "Call the tool again only if the request needs a further call."
        )


EARLIER_CALLS: Final[ContextVar[EarlierCalls | None]] = ContextVar("cleancut earlier tool calls", default=None)


def _decoded(arguments: object) -> object:
    if isinstance(arguments, str):
        with suppress(ValueError, RecursionError):
            return json.loads(arguments)
    return arguments
