"""Finishes a message that a release up to 0.8.0 has begun in a kind without ``hooks=``.

Those releases chose a place for each plain hook, and the message may have acted since. So a node that fails for its
place starts again in the other one, where a new message would stop.
"""

# ruff: noqa: ANN401 - the nodes of any graph

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Final

from cleancut.adapters.turns import setting
from cleancut.langgraph import sync_nodes
from cleancut.langgraph.memory import Part
from cleancut.langgraph.running import Running
from cleancut.langgraph.sync_nodes import HookPlace, MisplacedHook, PlainCode
from participant import current
from participant.legacy.waivers import began_before_upgrade
from participant.state.warn_once import warn_once

_NODE_WITH_PROMPT: Final[ContextVar[Part | None]] = ContextVar("cleancut node that may move", default=None)


class _Blocks(BaseException):
    """Abandons a node on the event loop. Retrying middleware must not catch it."""


def is_old_message(run: Running) -> bool:
    """Whether an earlier release has begun the hosted graph's run, or the turn around any other graph."""
    return run.may_move_hooks or began_before_upgrade(current())


async def run_where_it_works(
    task: Any, part: Part, invoke: Callable[[], Awaitable[Any]], revert: Callable[[], None]
) -> Any:
    """Like `sync_nodes.run`. Before a second start, `revert` undoes the node's changes to the state."""
    place: HookPlace
    try:
        with setting(_NODE_WITH_PROMPT, part if sync_nodes.plain_code_of(task) is PlainCode.PROMPT else None):
            return await sync_nodes.run(task, part, invoke, None)
    except _Blocks:
        place = "thread"
    except MisplacedHook:
        if sync_nodes.plain_code_of(task) is PlainCode.WRAPPER:
            raise  # it has no other place
        place = "loop"
    warn_once(
        f'node {task.name} needs hooks="{place}" in kind(). For a message of an earlier release it starts again '
        "there, so its first lines run twice. A new message would stop"
    )
    revert()
    return await sync_nodes.run(task, part, invoke, place)


def leave_loop_if_allowed(part: Part) -> None:
    """This part is about to block the event loop with a model or a tool. Raise if it may start again in a thread."""
    if _NODE_WITH_PROMPT.get() is part:
        raise _Blocks
