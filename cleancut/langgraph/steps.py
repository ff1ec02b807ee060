"""Makes steps of a graph's nodes, and of the models and tools that they call.

A compiled graph hides these in closures, and LangGraph has no hook around them. So `install` wraps the few functions
that all of them pass through. The wrappers do nothing unless `RUNNING` is set, which it is only below `GraphAgent.run`.
"""

# ruff: noqa: ANN401, SLF001 - the values of any graph; LangGraph has no public way to these

from __future__ import annotations

import copy
import dataclasses
import functools
import inspect
import itertools
import logging
import re
from collections import ChainMap
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextvars import ContextVar
from typing import Any, Final

import msgspec
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import ToolMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.runnables import ensure_config
from langchain_core.tools.base import BaseTool, _format_output
from langgraph._internal import _constants as keys
from langgraph._internal._config import patch_configurable, recast_checkpoint_ns
from langgraph.channels import UntrackedValue
from langgraph.constants import START
from langgraph.errors import GraphInterrupt, ParentCommand, is_invalid_resume
from langgraph.pregel import _runner
from langgraph.pregel._algo import sanitize_untracked_values_in_send
from langgraph.pregel._messages import ensure_message_ids
from langgraph.pregel._write import ChannelWrite
from langgraph.types import Send

from cleancut.adapters import (
    Line,
    ToolRules,
    hold_sends,
    in_turn,
    model_step,
    model_step_blocking,
    release_sends,
    show_results,
    tool_step,
    tool_step_blocking,
)
from cleancut.adapters.turns import Work
from cleancut.langgraph import shown
from cleancut.langgraph.saver import Local, at_once, running_loop
from cleancut.langgraph.threads import Thread
from cleancut.langgraph.values import Values, reach, ref_of
from participant import Rejected, current, report_usage
from participant.state.warn_once import warn_once

log = logging.getLogger("cleancut.langgraph")
_PAD: Final = keys.CONFIG_KEY_SCRATCHPAD
_FEW: Final = 4
_OUTCOME: Final = "langgraph outcome"


@dataclasses.dataclass
class Running:
    """What the steps of a run need to know of it."""

    graph: Any
    serde: Any
    rules: ToolRules
    loop: object = dataclasses.field(default_factory=running_loop)
    state: str = ""
    """A digest of the state with which this superstep began."""
    refs: Mapping[str, bytes] = dataclasses.field(default_factory=dict)
    """Of that state's values."""
    blobs: dict[bytes, bytes] = dataclasses.field(default_factory=dict)
    """Of that state, and of earlier ones."""
    channels: Any = None
    """Of the outermost graph, once a node has begun."""
    sends: tuple[list[Any], list[Any]] | None = None
    """Inside a node or a tool: all that it holds back, and the part of that which finished steps have sent."""


RUNNING: ContextVar[Running | None] = ContextVar("cleancut graph", default=None)


def plain(value: Any) -> Any:
    """A value as plain data. What has no such form is shown as text."""
    hook = lambda each: each.model_dump() if hasattr(each, "model_dump") else repr(each)  # noqa: E731
    return msgspec.to_builtins(value, enc_hook=hook, builtin_types=(bytes,))


def as_json(arguments: Any) -> str:
    """A tool's arguments, for people."""
    return msgspec.json.encode(plain(arguments)).decode()


class _Way:
    """How a wrapper waits: with ``await``, or, if its coroutine runs under `at_once`, by blocking its thread."""

    def __init__(self, run: Running, *, blocks: bool) -> None:
        self.run, self.blocks, self.whole = run, blocks, Values(run.serde, {})

    @property
    def ctx(self) -> Any:
        return current().blocking if self.blocks else current()

    async def wait(self, made: Any) -> Any:
        return made if self.blocks else await made

    def function(self, work: Callable[[], Awaitable[Any]]) -> Any:
        return (lambda: at_once(work())) if self.blocks else work

    async def ask(self, question: object, **settings: Any) -> Any:
        return await self.wait(self.ctx.ask(plain(question), **settings))

    def hold(self) -> tuple[list[Any], list[Any]]:
        """For the function of a step."""
        sends: tuple[list[Any], list[Any]] = hold_sends(current()), []
        RUNNING.set(dataclasses.replace(self.run, sends=sends))
        return sends

    def release(self, held: list[Any]) -> None:
        if self.run.sends is None:
            release_sends(self.ctx, held)
        for each in self.run.sends or ():
            each.extend(held)


class _Subgraphs(Local):
    """Lives as long as one node or tool runs. If that runs again, its subgraphs start anew, and find their steps."""

    async def aget_tuple(self, config: Any) -> Any:
        if keys.NS_END not in (ns := config[keys.CONF]["checkpoint_ns"]):
            raise Rejected(
                f"subgraph {ns} has checkpointer=True, which is not supported; keep its state in the parent's"
            )
        return await super().aget_tuple(config)


async def _answering(way: _Way, config: Any, attempt: Callable[[Any, int], Awaitable[Any]]) -> tuple[str, Any]:
    """Run a node or a tool, which starts again from its top after each answer to an ``interrupt()``, as in LangGraph."""
    answers: list[Any] = []
    question, number, saver = None, 0, _Subgraphs(way.run.serde, Thread())
    while True:
        counters = {f"{name}_counter": itertools.count().__next__ for name in ("call", "interrupt", "subgraph")}
        pad = dataclasses.replace(config[keys.CONF][_PAD], resume=[*answers], **counters)
        given = {_PAD: pad, keys.CONFIG_KEY_RESUMING: number > 0, keys.CONFIG_KEY_CHECKPOINTER: saver}
        how, what = await attempt(given, number)
        if how == "invalid":
            log.warning("agent %s: an answer does not fit, so the question is asked again: %s", way.ctx.self_id, what)
            answers.pop()
        elif how == "interrupt":
            question = what
        else:
            return how, what
        answers.append(await way.ask(question))
        number += 1


async def _outcome(way: _Way, work: Callable[[], Any], given: dict[str, Any]) -> tuple[str, Any]:
    """LangGraph steers with exceptions. They are no failures, so they are recorded as results."""
    try:
        return "value", await way.wait(work())
    except ParentCommand as command:  # the ids of tasks in its address differ from run to run
        return "parent", dataclasses.replace(command.args[0], graph=recast_checkpoint_ns(command.args[0].graph or ""))
    except GraphInterrupt as interrupt:
        if given[_PAD].interrupt_counter() > len(given[_PAD].resume) and interrupt.args[0]:
            return "interrupt", interrupt.args[0][0].value
        raise Rejected(
            "a subgraph has stopped where it cannot go on. In a subgraph, use interrupt() in place of interrupt_before "
            "and interrupt_after. If a tool runs the subgraph, give that tool cut_off='repeat'"
        ) from None
    except Exception as error:
        if is_invalid_resume(error):
            return "invalid", str(error)
        raise


async def _node(way: _Way, inner: Callable[..., Any], task: Any, *more: Any, **settings: Any) -> Any:
    """A node is a step that is made of steps. Its result is what it has written, and what it has sent."""
    conf, run, live = task.config[keys.CONF], way.run, []
    ns, channels = conf["checkpoint_ns"], conf[keys.CONFIG_KEY_READ].args[1]
    if outermost := run.sends is None:
        run.channels = channels
    if task.name == START and all(isinstance(each, ChannelWrite) for each in task.writers):
        return await way.wait(inner(task, *more, **settings))  # none of the user's code runs

    async def work() -> Any:
        held, settled = way.hold()

        async def attempt(given: dict[str, Any], _: int) -> tuple[str, Any]:
            conf.update(given)
            held[:] = settled
            return await _outcome(way, lambda: inner(task, *more, **settings), given)

        how, what = await _answering(way, task.config, attempt)
        ensure_message_ids(channels, task.writes)
        # A subgraph writes the whole conversation. The result need not repeat what the state has.
        long = any(isinstance(each, list | dict) and len(each) > _FEW for _, each in task.writes)
        values = Values(run.serde, reach(run.refs.values(), run.blobs)[0] if long else {})
        writes = [
            [name, values.keep(sanitize_untracked_values_in_send(each, channels) if isinstance(each, Send) else each)]
            for name, each in task.writes
            if name != keys.RESUME and not isinstance(channels.get(name), UntrackedValue)
        ]
        live.append(True)
        return [values.dump(what) if how == "parent" else b"", writes, msgspec.msgpack.encode(values.new), held]

    async def pause(when: str, nodes: Any) -> None:
        stops = outermost and (task.name in nodes if nodes != "*" else task.name != START)
        if stops and not await way.ask({when: task.name}, answer=bool):
            raise Rejected(f"the graph was stopped {when} its node {task.name}")

    place = [str(task.path), conf[_PAD].step if keys.NS_SEP in ns else 0]
    with way.ctx.lane(f"{re.sub(r':[0-9a-f-]{36}', '', ns)} {place}"):
        await pause("before", run.graph.interrupt_before_nodes)
        function = Work(way.function(work))
        command, writes, blobs, held = await way.wait(
            way.ctx.step(
                function.blocking if way.blocks else function.awaiting, place, intent=run.state,
                name=f"node {ascii(task.name)[1:-1][:100]}", repeatable=True, diverged="again", timeout=None,
            )
        )  # fmt: skip
        way.release(held)
        await pause("after", run.graph.interrupt_after_nodes)
    load = Values(run.serde, ChainMap(msgspec.msgpack.decode(blobs), run.blobs)).load
    if not live:
        task.writes.extend((name, load(ref)) for name, ref in writes)
    if command:
        raise ParentCommand(load(command))
    return next((value for name, value in task.writes if name == keys.RETURN), None)


async def _tool(way: _Way, inner: Callable[..., Any], tool: Any, tool_input: Any, *more: Any, **settings: Any) -> Any:
    config, call_id = ensure_config(settings.get("config")), settings.get("tool_call_id")
    try:
        tool._to_args_and_kwargs(copy.copy(tool_input), call_id)
    except (TypeError, ValueError):  # the tool refuses these arguments, so it does nothing that could be in doubt
        return await way.wait(inner(tool, tool_input, *more, **settings))
    arguments = plain(tool._filter_injected_args(tool_input) if isinstance(tool_input, dict) else tool_input)
    cut_off = way.run.rules.of(tool.name, getattr(tool, "coroutine", None) or getattr(tool, "func", None))
    step, lane = tool_step_blocking if way.blocks else tool_step, call_id or str(way.ctx.uuid())

    async def attempt(given: dict[str, Any], number: int) -> Any:
        async def work() -> Any:
            held, _ = way.hold()
            mine = {**settings, "config": patch_configurable(config, given)}
            outcome = await _outcome(way, lambda: inner(tool, tool_input, *more, **mine), given)
            return {_OUTCOME: way.whole.dump(outcome), "sends": held if outcome[0] in {"value", "parent"} else []}

        result = await way.wait(step(tool.name, f"{lane} {number}", arguments, way.function(work), cut_off=cut_off))
        if not (isinstance(result, dict) and _OUTCOME in result):  # it was cut off, or a person has settled it
            return "value", _format_output(result, None, call_id, tool.name, "success")
        way.release(result["sends"])
        return way.whole.load(result[_OUTCOME])

    current().stream(Line("call", as_json(arguments), tool.name))
    with way.ctx.lane(lane):
        how, what = await _answering(way, config, attempt)
    if how == "parent":
        raise ParentCommand(what)
    if isinstance(what, ToolMessage):
        current().stream(Line("result", str(what.text), tool.name))
    return what


async def _model(way: _Way, messages: list[Any], request: Callable[[], Awaitable[Any]]) -> Any:
    async def work() -> bytes:
        RUNNING.set(None)  # a model that uses another is one request
        return way.whole.dump(await request())

    # Threads share a lane, and come to their requests in any order.
    about = ref_of(repr([each.content for each in messages]).encode()).hex() if way.blocks else None
    step = model_step_blocking if way.blocks else model_step
    return way.whole.load(await way.wait(step(way.function(work), about=about)))


def _report(answers: list[Any]) -> None:
    """Of a stream, each chunk has the tokens that it adds."""
    for answer in answers:
        used = getattr(answer, "usage_metadata", None) or {}
        report_usage(
            input_tokens=max(0, used.get("input_tokens") or 0),
            output_tokens=max(0, used.get("output_tokens") or 0),
            model=answer.response_metadata.get("model_name") or "",
        )


async def _generate(way: _Way, inner: Callable[..., Any], model: Any, messages: Any, **settings: Any) -> ChatResult:
    async def request() -> Any:
        result = await way.wait(inner(model, messages, **settings))
        _report([each.message for each in result.generations[:1]])  # each has the usage of the whole request
        return [(each.message, each.generation_info) for each in result.generations], result.llm_output

    answers, output = await _model(way, messages, request)
    generations = [ChatGeneration(message=message, generation_info=info) for message, info in answers]
    return ChatResult(generations=generations, llm_output=output)


async def _chunks(way: _Way, inner: Callable[..., Any], model: Any, input: Any, *more: Any, **settings: Any) -> Any:  # noqa: A002 - LangChain's name
    async def request() -> Any:
        chunks = inner(model, input, *more, **settings)
        found = list(chunks) if way.blocks else [each async for each in chunks]
        _report(found)
        return found

    return await _model(way, model._convert_input(input).to_messages(), request)


def _wrap(owner: Any, name: str, how: Callable[..., Any]) -> None:
    inner = getattr(owner, name)
    blocks = not (inspect.iscoroutinefunction(inner) or inspect.isasyncgenfunction(inner))

    def begin(*arguments: Any, **keywords: Any) -> Any:
        if (run := RUNNING.get()) is None or in_turn() is None:
            return inner(*arguments, **keywords)
        if blocks and running_loop() is run.loop:
            warn_once(
                "an async node calls invoke() or stream(), which blocks all agents and is no step, so a crash in that node "
                "repeats the call. Await ainvoke(), or make the node a plain function"
            )
            return inner(*arguments, **keywords)
        work = how(_Way(run, blocks=blocks), inner, *arguments, **keywords)
        if how is _chunks:
            return (each for each in at_once(work)) if blocks else _each(work)
        return at_once(work) if blocks else work

    async def awaiting(*arguments: Any, **keywords: Any) -> Any:
        return await begin(*arguments, **keywords)

    setattr(owner, name, functools.wraps(inner)(awaiting if inspect.iscoroutinefunction(inner) else begin))


async def _each(chunks: Awaitable[Any]) -> AsyncIterator[Any]:
    for chunk in await chunks:
        yield chunk


@functools.cache
def install() -> None:
    """Wrap LangGraph's and LangChain's functions, once."""
    for owner, names, how in (
        (_runner, ("run_with_retry", "arun_with_retry"), _node),
        (BaseTool, ("run", "arun"), _tool),
        (BaseChatModel, ("_generate_with_cache", "_agenerate_with_cache"), _generate),
        (BaseChatModel, ("stream", "astream"), _chunks),
    ):
        for name in names:
            _wrap(owner, name, how)
    show_results("node ", shown.node)
    show_results("tool ", lambda result: shown.tool(result[_OUTCOME]))
    show_results("model", shown.model)
