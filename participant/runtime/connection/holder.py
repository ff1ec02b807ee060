"""Finds in the stack of the event loop's thread which agent, handler and line hold the loop."""

from __future__ import annotations

import os
import selectors
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from participant.agents.agent import Agent
from participant.agents.host import Turn

if TYPE_CHECKING:
    from types import FrameType

_PACKAGES: Final = Path(__file__).parents[3]
_LIBRARIES: Final = (f"{Path(os.__file__).parent}/", f"{_PACKAGES}/participant/", f"{_PACKAGES}/protocol/", "<frozen")


class Holder(NamedTuple):
    """The code that holds an event loop."""

    agent: str
    """"": the code belongs to no agent."""
    function: str
    """The handler, if there is one."""
    line: str
    """``file:number`` of the innermost call that is not in a library."""


def holder_of(thread: int) -> Holder | None:
    """What a thread runs now; None: it waits for events, or has ended."""
    frame = sys._current_frames().get(thread)  # noqa: SLF001 - documented, in spite of its name
    stack: list[FrameType] = []
    # The frames outside of the loop's callback only started the loop.
    while frame is not None and frame.f_code.co_qualname != "Handle._run":
        stack.append(frame)
        frame = frame.f_back
    if not stack or (frame is None and stack[0].f_code.co_filename == selectors.__file__):
        return None
    agent, handler = _agent_in(stack)
    # An agent may be installed like a library.
    home = None if agent is None else type(agent).__module__
    own = next((each for each in stack if each.f_globals.get("__name__") == home or not _in_library(each)), stack[0])
    line = f"{own.f_code.co_filename}:{own.f_lineno}"
    return Holder(getattr(agent, "id", ""), handler or own.f_code.co_qualname, line)


def _agent_in(stack: list[FrameType]) -> tuple[Agent | None, str]:
    """The agent whose code runs, and its handler. A task that a handler started, or a migration, has an agent and no handler."""
    for frame in reversed(stack):
        for name in ("turn", "self", "agent"):
            found = frame.f_locals.get(name) if name in frame.f_code.co_varnames + frame.f_code.co_cellvars else None
            if isinstance(found, Turn):
                return getattr(found.context.host, "agent", None), found.handler_name
            if isinstance(found, Agent):
                return found, ""
    return None, ""


def _in_library(frame: FrameType) -> bool:
    file = frame.f_code.co_filename
    return file.startswith(_LIBRARIES) or "-packages/" in file
