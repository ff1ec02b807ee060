"""Names the graphs and tasks that a node or tool starts by their input.

LangGraph numbers them in starting order, so after a crash one could get the records of another.
"""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

import weakref
from typing import Any, Final

from cleancut.adapters.inputs import Naming, stay_awake_for_ids
from cleancut.langgraph import pinned
from cleancut.langgraph.inner_streams import tap_streams
from cleancut.langgraph.message_ids import new_ids, restore_ids
from cleancut.langgraph.pinned import keys, patch_configurable
from cleancut.langgraph.running import Running
from cleancut.langgraph.steps.caller import Caller

INNER_GRAPH: Final = "__cleancut_graph"
_NOT_SETTINGS: Final = ("__", "checkpoint_", "run_id")
"""How the keys of ``configurable`` begin that LangGraph and Cleancut set."""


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
        conf = task.config[keys.CONF]
        context = getattr(conf.get(keys.CONFIG_KEY_RUNTIME), "context", None)
        configured = {key: value for key, value in conf.items() if not str(key).startswith(_NOT_SETTINGS)}
        saved = run.saved_messages()
        subject = {key: value for key, value in state.items() if isinstance(value, str | int | float)}
        if str(getattr(main, "id", "")) not in saved:
            stay_awake_for_ids([main, subject])
        self._naming.memo = new_ids(task.writes, saved)
        name = await self._naming.name(
            main,
            sorted(loop.nodes),
            task.name,
            run.part.answers,
            task.input,
            subject=subject,
            settings=(context, configured),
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
    """Of a task of the functional API, which LangGraph numbers, too. "": it is another task, or known by its number."""
    if task.path[-1] is not True or caller.run.stored:
        return ""
    with caller.ctx.lane(str(task.path)):  # the threads of such tasks begin in any order
        return await Naming("task").name([task.name, task.input], blocks=caller.blocks, secret=caller.run.may_encrypt)
