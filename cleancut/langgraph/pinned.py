"""Every private name of LangGraph and LangChain that the adapter uses, and the differences between their versions."""

# ruff: noqa: ANN401, SLF001, TC002 - untyped internals of other libraries

from __future__ import annotations

import asyncio
import copy
import dataclasses
import inspect
import itertools
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from importlib import import_module
from typing import Any, Final

from langchain_core.language_models import BaseChatModel
from langchain_core.runnables import Runnable, RunnableBinding, RunnableSequence
from langchain_core.tools import base as tools_module
from langchain_core.tools.base import BaseTool, _format_output
from langgraph import errors
from langgraph._internal import _constants as keys
from langgraph._internal._config import merge_configs, patch_configurable, recast_checkpoint_ns
from langgraph._internal._runnable import RunnableCallable
from langgraph.prebuilt import ToolNode, ToolRuntime
from langgraph.pregel import Pregel, _messages, _runner
from langgraph.pregel._algo import sanitize_untracked_values_in_send
from langgraph.pregel._checkpoint import achannels_from_checkpoint
from langgraph.pregel._loop import AsyncPregelLoop, PregelLoop
from langgraph.pregel._write import ChannelWrite
from langgraph.types import Command

from cleancut.adapters.patches import patch

__all__ = [
    "achannels_from_checkpoint",
    "keys",
    "merge_configs",
    "patch_configurable",
    "recast_checkpoint_ns",
    "sanitize_untracked_values_in_send",
]

NODE_HOOKS: Final = ((_runner, "run_with_retry"), (_runner, "arun_with_retry"))
TOOL_WRAPPER_HOOKS: Final = ((ToolNode, "_run_one"), (ToolNode, "_arun_one"))
TOOL_CALL_HOOKS: Final = ((ToolNode, "_execute_tool_sync"), (ToolNode, "_execute_tool_async"))
GENERATE_HOOKS: Final = ((BaseChatModel, "_generate_with_cache"), (BaseChatModel, "_agenerate_with_cache"))
AGENT_FACTORIES: Final = ("langchain.agents.factory", "langgraph.prebuilt.chat_agent_executor")

# Optional: LangGraph 1.2 lacks these.
is_invalid_resume: Final[Callable[[BaseException], bool]] = getattr(errors, "is_invalid_resume", lambda _: False)
input_message_id: Final[Any] = getattr(_messages, "input_message_id", None)
ensure_message_ids: Final[Any] = input_message_id and getattr(_messages, "ensure_message_ids", None)


def decisions_module() -> Any:
    """LangChain's module for decision models, or None in versions without it."""
    with suppress(ImportError):
        return import_module("langchain_core.decisions")
    return None


def _before_method(name: str, callback: Callable[[Any], None]) -> None:
    def calling(original: Callable[..., Any], loop: Any, *arguments: Any, **keywords: Any) -> Any:
        callback(loop)
        return original(loop, *arguments, **keywords)

    patch(PregelLoop, name, calling)


def before_each_run(callback: Callable[[Any], None]) -> None:
    """Call `callback` with the loop of every graph run in a turn, before it reads its input."""
    _before_method("_first", callback)


def before_writes_apply(callback: Callable[[Any], None]) -> None:
    """Call `callback` with a graph's loop when all nodes of a superstep have finished."""
    _before_method("after_tick", callback)


def mark_written(loop: Any, names: set[str]) -> None:
    """Give channels a new version, so that the next checkpoint saves them."""
    versions = loop.checkpoint["channel_versions"]
    # In a hand-built `Pregel`, a new version may also start a node.
    for name in names - loop.trigger_to_nodes.keys():
        versions[name] = loop.checkpointer_get_next_version(max(versions.values(), default=None), None)


def set_channel_value(channel: Any, value: Any) -> None:
    """Replace a channel's value without calling its reducer."""
    channel.value = value


def skip_checkpoint_wait(loop: Any) -> None:
    """With ``durability="sync"``, LangGraph waits for a checkpoint even in a graph that saves none."""
    loop._put_checkpoint_fut = asyncio.Future() if isinstance(loop, AsyncPregelLoop) else Future()
    loop._put_checkpoint_fut.set_result(None)


def only_writes(start: Any) -> bool:
    """Whether a graph's entry node runs none of the program's code, as a conditional entry would."""
    return all(isinstance(writer, ChannelWrite) for writer in start.writers)


def channels_of(config: Any) -> Any:
    """The channels of the graph whose task has this config."""
    return config[keys.CONF][keys.CONFIG_KEY_READ].args[1]


def graph_of(loop: Any) -> Any:
    """The compiled graph that a loop runs."""
    return loop._migrate_checkpoint.__self__


def pending_writes_of(config: Any) -> Any:
    """The mutable writes of the task that has this config."""
    return config[keys.CONF][keys.CONFIG_KEY_READ].args[3].writes


def fresh_scratchpad(config: Any, answers: list[Any]) -> Any:
    """The scratchpad with which a task restarts after these answers to its interrupts."""
    counters: Any = {f"{name}_counter": itertools.count().__next__ for name in ("call", "interrupt", "subgraph")}
    return dataclasses.replace(config[keys.CONF][keys.CONFIG_KEY_SCRATCHPAD], resume=[*answers], **counters)


def updates_of(command: Command[Any]) -> list[tuple[str, Any]]:
    """A command's update as channel writes."""
    return [*command._update_as_tuples()]


def allowed_serializer(graph: Pregel[Any, Any, Any, Any], saver: Any) -> Any:
    """The saver's serializer, allowed to load the classes of the graph's schemas."""
    return graph._apply_checkpointer_allowlist(saver).serde  # type: ignore[union-attr]


def has_indexed_reducer(channel: Any) -> bool:
    """Whether a channel is known to use LangGraph's own message reducer. Only a speed-up depends on it."""
    return bool(getattr(channel, "_indexed_reducer", None))


def message_index(channel: Any) -> Any:
    """A channel's index of messages by id, or None. Only a speed-up depends on it."""
    index = getattr(channel, "_idx", None)
    return index if hasattr(index, "snapshot") else None


def set_message_index(channel: Any, index: Any) -> None:
    """Give a channel an index of the messages that it holds."""
    channel._idx = index
    index.tracked_list = channel.get()


def validate_arguments(tool: BaseTool, tool_input: Any, call_id: str | None) -> None:
    """Raise `TypeError` or `ValueError` if the tool would refuse this input."""
    tool._to_args_and_kwargs(tool_input, call_id)


def tool_method(tool: BaseTool, *, blocks: bool) -> Callable[..., Any]:
    """The method that implements ``tool.run``, or ``tool.arun`` unless the caller `blocks`."""
    return tool._run if blocks or type(tool)._arun is BaseTool._arun else tool._arun


def without_injected(tool: BaseTool, tool_input: Any) -> Any:
    """A tool's input without the arguments that the framework injects."""
    if not isinstance(tool_input, dict):
        return tool_input
    # langchain-core 1.4 overlooks a runtime whose annotation is a string.
    arguments = tool._filter_injected_args(tool_input)
    return {name: value for name, value in arguments.items() if not isinstance(value, ToolRuntime)}


def wrap_tool_output(wrapper: Callable[..., Any]) -> None:
    """Wrap the function that turns the value of a tool's function into a message."""
    patch(tools_module, "_format_output", wrapper)


def tool_output(tool: BaseTool, result: Any, call_id: str | None) -> Any:
    """What ``tool.run`` returns for this result of its function."""
    return _format_output(result, None, call_id, tool.name, "success")


def prompt_messages(model: BaseChatModel, prompt: Any) -> list[Any]:
    """A model's input as messages."""
    return model._convert_input(prompt).to_messages()


def would_stream(model: BaseChatModel, settings: Mapping[str, Any], *, blocks: bool) -> bool:
    """Whether ``invoke`` asks the provider for a stream with these settings."""
    return model._should_stream(async_api=not blocks, **settings)


def is_anthropic(model: BaseChatModel) -> bool:
    """Whether the model uses Anthropic's API."""
    return "anthropic" in str(model._llm_type)


def implementer(model: BaseChatModel, method: str, *, blocks: bool) -> type:
    """The class that implements ``generate`` or ``stream`` for a model. Async calls fall back to the sync method."""
    for name in (f"_{method}",) if blocks else (f"_a{method}", f"_{method}"):
        owner = next(cls for cls in inspect.getmro(type(model)) if name in vars(cls))
        if owner is not BaseChatModel:
            return owner
    return BaseChatModel


def emitter_name(handler: object) -> str | None:
    """The method through which a callback handler feeds ``stream_mode="messages"`` or ``astream_events``.

    It is "" for a stream that cannot be recorded, and None for a handler that feeds no stream.
    """
    cls = type(handler)
    if not hasattr(handler, "tap_output_aiter") or not cls.__module__.startswith(("langgraph.", "langchain_core.")):
        return None
    name = {"StreamMessagesHandler": "stream", "_AstreamEventsCallbackHandler": "_send"}.get(cls.__name__, "")
    return name if hasattr(handler, name) else ""


def mark_emitted(handler: object, arguments: Any) -> None:
    """Keep a handler from emitting a replayed message again when an enclosing node returns it."""
    if isinstance(handler, _messages.StreamMessagesHandler):
        _namespace, _mode, (message, _metadata) = arguments[0]
        handler.seen.add(message.id)


def _runnable_of(task: Any) -> Any:
    runnable = getattr(task.proc, "steps", [task.proc])[0]
    return runnable.runnable if isinstance(runnable, _InThread) else runnable


def is_subgraph(task: Any) -> bool:
    """Whether a task's node is a compiled graph, as opposed to a function that calls one."""
    return any(_runnable_of(task) is graph for graph in task.subgraphs)


def is_tool_node(task: Any) -> bool:
    """Whether a task's node is LangGraph's own ``ToolNode``. A subclass may do anything."""
    return type(_runnable_of(task)) is ToolNode


def is_single_call(task: Any) -> bool:
    """Whether a task's input is one tool call, in either form in which ``create_agent`` sends it."""
    match task.input:
        case {"__type": "tool_call_with_context"} | [{"type": "tool_call"}]:
            return True
        case _:
            return False


def callable_of(task: Any) -> Any:
    """A task's node if it is a pair of a sync function (``func``) and an async one (``afunc``), or else None."""
    runnable = getattr(task.proc, "steps", [None])[0]
    return runnable if isinstance(runnable, RunnableCallable) else None


def tool_wrappers(node: ToolNode) -> tuple[Any, Any]:
    """The sync and the async function that a ``ToolNode`` wraps each call in. Each may be None."""
    return getattr(node, "_wrap_tool_call", None), getattr(node, "_awrap_tool_call", None)


def unwrapped_model(node: Any) -> BaseChatModel | None:
    """The model of a prebuilt agent's model node, if no middleware, chain or output type is around it.

    A compiled graph has these only in the node's closure. With any other layout than the known ones, this is None.
    """
    given: dict[str, Any] = {}
    for function in (getattr(node, "func", None), getattr(node, "afunc", None)):
        if not inspect.isfunction(function) or function.__module__ not in AGENT_FACTORIES:
            return None
        given |= inspect.getclosurevars(function).nonlocals
    match given:
        case {"wrap_model_call_handler": None, "awrap_model_call_handler": None, "initial_response_format": None}:
            model = given.get("model")
        case {"static_model": RunnableSequence() as prompt_and_model}:
            model = prompt_and_model.last
        case _:
            return None
    while isinstance(model, RunnableBinding):
        model = model.bound
    return model if isinstance(model, BaseChatModel) else None


class _InThread(Runnable[Any, Any]):
    """Has only ``invoke``, which LangChain's default ``ainvoke`` calls in a thread."""

    def __init__(self, runnable: Runnable[Any, Any]) -> None:
        self.runnable = runnable

    def invoke(self, input: Any, config: Any = None, **keywords: Any) -> Any:  # noqa: A002 - LangChain's name
        return self.runnable.invoke(input, config, **keywords)


@contextmanager
def running_in_thread(task: Any) -> Iterator[None]:
    """Make a task run the sync function of its node, in a thread. The graph itself is not changed."""
    original = task.proc
    sequence = copy.copy(original)
    sequence.steps = [_InThread(sequence.steps[0]), *sequence.steps[1:]]
    object.__setattr__(task, "proc", sequence)  # it is frozen, and LangGraph's cache would not recognize a copy
    try:
        yield
    finally:
        object.__setattr__(task, "proc", original)
