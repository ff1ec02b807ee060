"""Names the graphs and tasks that a node or tool starts by their input.

LangGraph numbers them in starting order, so after a crash one could get the records of another.
"""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

import json
import weakref
from contextvars import ContextVar
from typing import Any, Final

from cleancut.adapters.inputs import Input, Naming, has_records_without_identity
from cleancut.adapters.pinned import own_config, own_configurable
from cleancut.langgraph import pinned
from cleancut.langgraph.inner_streams import tap_streams
from cleancut.langgraph.message_ids import new_ids, restore_ids
from cleancut.langgraph.node_order import Edge, forward_edges, require_same_order
from cleancut.langgraph.pinned import keys, patch_configurable
from cleancut.langgraph.running import Running
from cleancut.langgraph.steps.caller import Caller
from cleancut.langgraph.writes import check_targets, next_nodes

INNER_GRAPH: Final = "__cleancut_graph"
ENCLOSING_TASK: Final[ContextVar[Any]] = ContextVar("cleancut enclosing task", default=None)
"""The task of the node whose function is running."""
_ORDER: Final = "order"
"""The entry of a run's memo that has its graph's edges and first nodes."""


def _settings_of(task: Any) -> tuple[object, dict[str, object]]:
    """A task's runtime context, and the program's part of its ``configurable``."""
    conf = task.config[keys.CONF]
    context = getattr(conf.get(keys.CONFIG_KEY_RUNTIME), "context", None)
    return context, own_configurable(conf)


def config_of_call(config: Any) -> dict[str, object]:
    """The config that a graph or a tool was called with. What it inherits is the same for all calls of its node."""
    outer = ENCLOSING_TASK.get()
    if outer is None:
        return own_config(config)
    return own_config(config, outer.config, legacy=has_records_without_identity())


class _InnerGraph:
    """One run of a graph inside a step."""

    def __init__(self, loop: Any) -> None:
        self._graph = pinned.graph_of(loop)
        self._edges: list[Edge] = []
        """The order of its nodes when this run began."""
        self._loop = weakref.ref(loop)
        self._naming = Naming("graph")
        self._name: str | None = None

    async def name(self, caller: Caller, task: Any) -> str:
        """Name the run after the input of its first task. If it starts with several tasks, each gets a name.

        The messages that the task has already written get the ids that they had in the first run.
        """
        self._naming.enter()
        if self._name is not None:
            return self._name
        run = caller.run
        loop: Any = self._loop()
        state = task.input if isinstance(task.input, dict) else {}
        main = state.get("messages") or task.input
        if state.get("messages") and isinstance(main, list):
            main = main[-1]
        outer = ENCLOSING_TASK.get()
        is_node = outer is not None and pinned.is_subgraph(outer)
        given = Input((task.name, run.part.answers, task.input))
        if not is_node:
            context, _ = _settings_of(task)
            given = Input(given.data, (loop.nodes, config_of_call(task.config)), context)
        saved = run.saved_messages()
        self._naming.memo = new_ids(task.writes, saved)
        if edges := forward_edges(self._graph):
            self._naming.memo[_ORDER] = json.dumps([edges, [*next_nodes(task.writes)]])
        name = await self._naming.name(
            main,
            sorted(loop.nodes),
            task.name,
            run.part.answers,
            task.input,
            given=given,
            settings=_settings_of(task),
            agent=None if is_node else dict(loop.nodes),
            recorded=is_node,
            blocks=caller.blocks,
            secret=run.may_encrypt,
        )
        restore_ids(task.writes, saved, self._naming.memo)
        if _ORDER in self._naming.memo:
            self._enter_as_recorded(task, loop.channels)
        if len(loop.tasks) == 1:
            self._name = name
        return name

    def _enter_as_recorded(self, task: Any, channels: Any) -> None:
        """Begin at the same nodes as the first run. After another first node, no later one would find its record."""
        edges, first_nodes = json.loads(self._naming.memo[_ORDER])
        self._edges = [*map(tuple, edges)]
        routes = [write for write in task.writes if write[0].startswith("branch:to:")]
        if routes and first_nodes:  # otherwise a router chooses them, in a step
            for write in routes:
                task.writes.remove(write)
            task.writes.extend((f"branch:to:{node}", None) for node in first_nodes)
            check_targets(task.writes, channels)
            self.require_same_order(task)

    def require_same_order(self, task: Any) -> None:
        """Raise if a task's recorded writes lead to a node that a deploy has moved."""
        require_same_order(self._edges, self._graph, next_nodes(task.writes))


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
        main = [task.name, task.input]
        return await Naming("task").name(
            main, given=Input(main, task.proc), blocks=caller.blocks, secret=caller.run.may_encrypt
        )
