"""Names the graphs and tasks that a node or tool starts by their input.

LangGraph numbers them in starting order, so after a crash one could get the records of another.
"""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

import weakref
from contextvars import ContextVar
from typing import Any, Final

from cleancut.adapters.inputs import Naming
from cleancut.langgraph import pinned
from cleancut.langgraph.inner_streams import tap_streams
from cleancut.langgraph.message_ids import new_ids, restore_ids
from cleancut.langgraph.pinned import keys, patch_configurable
from cleancut.langgraph.running import Running
from cleancut.langgraph.steps.caller import Caller

INNER_GRAPH: Final = "__cleancut_graph"
_NOT_SETTINGS: Final = ("__", "checkpoint_", "run_id")
"""Prefixes of the ``configurable`` keys that LangGraph and Cleancut set."""
ENCLOSING_TASK: Final[ContextVar[Any]] = ContextVar("cleancut enclosing task", default=None)
"""The task of the node whose function is running."""


def _settings_of(task: Any) -> tuple[object, dict[str, object]]:
    """A task's runtime context, and the program's part of its ``configurable``."""
    conf = task.config[keys.CONF]
    context = getattr(conf.get(keys.CONFIG_KEY_RUNTIME), "context", None)
    return context, {key: value for key, value in conf.items() if not str(key).startswith(_NOT_SETTINGS)}


def _own_settings_of(task: Any, outer: Any) -> tuple[object, dict[str, object]]:
    """The settings that a graph was called with. Those that it inherits are the same for all graphs of its node."""
    context, configured = _settings_of(task)
    if outer is None:
        return context, configured
    outer_context, inherited = _settings_of(outer)
    if context is outer_context:
        context = None
    return context, {key: value for key, value in configured.items() if value is not inherited.get(key)}


class _InnerGraph:
    """One run of a graph inside a step."""

    def __init__(self, loop: Any) -> None:
        self._loop = weakref.ref(loop)
        self._naming = Naming("graph")
        self._name: str | None = None

    async def name(self, caller: Caller, task: Any) -> str:
        """Name the run after the input of its first task. If it starts with several tasks, each gets a name.

        The messages that the task has already written get the ids that they had in the first run.
        """
        if self._name is not None:
            return self._name
        run = caller.run
        loop: Any = self._loop()
        state = task.input if isinstance(task.input, dict) else {}
        main = state.get("messages") or task.input
        if state.get("messages") and isinstance(main, list):
            main = main[-1]
        # These are digested before the messages, which may be too many to compare.
        scalars = {key: value for key, value in state.items() if isinstance(value, str | int | float)}
        outer = ENCLOSING_TASK.get()
        saved = run.saved_messages()
        self._naming.memo = new_ids(task.writes, saved)
        name = await self._naming.name(
            main,
            sorted(loop.nodes),
            task.name,
            run.part.answers,
            task.input,
            subject=(_own_settings_of(task, outer), scalars, task.input),
            settings=_settings_of(task),
            agent=dict(loop.nodes),
            recorded=outer is not None and pinned.is_subgraph(outer),
            blocks=caller.blocks,
            secret=run.may_encrypt,
        )
        restore_ids(task.writes, saved, self._naming.memo)
        if len(loop.tasks) == 1:
            self._name = name
        return name


def prepare_inner_graph(loop: Any, run: Running) -> None:
    """Called before a graph inside a step reads its input."""
    if not run.stored:
        loop.config = patch_configurable(loop.config, {INNER_GRAPH: _InnerGraph(loop)})
    if loop.checkpointer is None:
        pinned.skip_checkpoint_wait(loop)
    tap_streams(loop)


async def name_of_task(caller: Caller, task: Any) -> str:
    """Name a task of the functional API by its input. Returns "" for other tasks, and in runs of old releases."""
    if task.path[-1] is not True or caller.run.stored:
        return ""
    with caller.ctx.lane(str(task.path)):  # the threads of such tasks begin in any order
        return await Naming("task").name([task.name, task.input], blocks=caller.blocks, secret=caller.run.may_encrypt)
