"""The messages that a conversation takes, whichever framework is behind it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class Say:
    """The user's next message. A bare `str` is sent as this, too. The reply is the agent's last text, or its typed output.

    The turn streams the model's words as `str`, and may stream a `Line` for each tool call and its result.
    """

    text: str


@dataclass(frozen=True)
class History:
    """Asks for the conversation as a ``list[Line]``. It is answered at once, also while a turn runs."""


@dataclass(frozen=True)
class Line:
    """One message of a conversation, for people."""

    role: Literal["user", "assistant", "call", "result"]
    """``call``: the model calls a tool. ``result``: what the tool has returned."""
    text: str
    """Of a call: its arguments as JSON."""
    tool: str = ""
    """The tool's name, for a call and a result."""
