"""Makes steps of a graph's nodes, and of the models and tools that they call.

A compiled graph hides these in closures, and LangGraph has no hook around them. So `install` wraps the few functions
that all of them pass through. The wrappers act only below `GraphAgent.run`, and below the tool of any adapter.
"""

# ruff: noqa: ANN401, SLF001 - the values of any graph; LangGraph has no public way to these

from __future__ import annotations

import asyncio
import copy
import dataclasses
import functools
import inspect
import itertools
import json
import logging
import re
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Future
from contextlib import nullcontext, suppress
from importlib import import_module
from typing import Any, Final

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import HumanMessage, ToolMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.runnables import ensure_config
from langchain_core.tools.base import BaseTool, _format_output
from langgraph._internal import _constants as keys
from langgraph._internal._config import patch_configurable, recast_checkpoint_ns
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.constants import START, TAG_NOSTREAM
from langgraph.errors import GraphInterrupt, ParentCommand, is_invalid_resume
from langgraph.pregel import Pregel, _runner
from langgraph.pregel._loop import AsyncPregelLoop, PregelLoop
from langgraph.pregel._messages import ensure_message_ids
from langgraph.pregel._write import ChannelWrite
from langgraph.types import Command

from cleancut import adapters
from cleancut.adapters import Approval, Line, calling, show_results, tool_step, tool_step_blocking
from cleancut.adapters.inputs import Naming, input_of
from cleancut.adapters.models import in_client
from cleancut.adapters.second_call import record, record_blocking, run_has_ended, run_has_ended_blocking
from cleancut.adapters.tools import ANSWERS, is_plain
from cleancut.adapters.turns import Work, setting
from cleancut.langgraph import shown
from cleancut.langgraph.harmless import function_of, rule_of, shared_by
from cleancut.langgraph.memory import ANSWERED, Part, add_notes, as_json, calls_so_far, notes_of, plain
from cleancut.langgraph.pools import follow_pools, warn_of_a_stray_thread, watching_threads
from cleancut.langgraph.running import RUNNING, Running, running
from cleancut.langgraph.saver import Local, at_once
from cleancut.langgraph.threads import Thread
from cleancut.langgraph.values import Values, reach, ref_of
from cleancut.langgraph.writes import attach, check_targets, detached, kept, loaded, packed, unpacked
from participant import Rejected, current, report_usage
from participant.agents.inner import top_of
from participant.agents.lanes import OF_A_TASK
from participant.agents.steps.rules import INNER
from participant.state.warn_once import warn_once

log = logging.getLogger("cleancut.langgraph")
_PAD: Final = keys.CONFIG_KEY_SCRATCHPAD
_INNER_GRAPH: Final = "__cleancut_graph"
_NOT_SETTINGS: Final = ("__", "checkpoint_", "run_id")
"""How the keys of ``configurable`` begin that LangGraph and Cleancut set."""
_FEW: Final = 4
_OUTCOME: Final = "langgraph outcome"
_HAS_LANES: Final = "the graph begins"
"""An empty step in each node before a run's first commit. Records of 3126c19 lack it. Its name is stored."""
_DECISIONS: Final = "langchain_core.decisions"
_UNUSABLE: Final = (TypeError, ValueError, LookupError, AttributeError)
"""What a node raises when it reads an answer that has another form than it expects."""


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

    async def ended(self, result: Any) -> Any:
        """Of a run or a request. The code of the tool around it may act from here on."""
        await self.wait((run_has_ended_blocking if self.blocks else run_has_ended)())
        return result

    async def enter(self, part: Part, channels: Any) -> None:
        """For the function of a step."""
        if (stored := self.run.stored) is None:
            recorded = turn.inside_any_step() if (turn := top_of(current()).run) else set()
            if not (stored := bool(recorded) and _HAS_LANES not in recorded):
                await self.wait((record_blocking if self.blocks else record)(_HAS_LANES))
        part.held, part.settled = adapters.hold_sends(current()), []
        RUNNING.set(dataclasses.replace(self.run, part=part, channels=channels, stored=stored))

    def release(self, held: list[Any]) -> None:
        if (part := self.run.part).outer is None:
            adapters.release_sends(self.ctx, held)
        else:
            part.held += held
            part.settled += held


class _Subgraphs(Local):
    """Lives as long as one node or tool runs. If that runs again, its subgraphs start anew, and find their steps."""

    async def aget_tuple(self, config: Any) -> Any:
        if keys.NS_END not in (ns := config[keys.CONF]["checkpoint_ns"]):
            raise Rejected(
                f"subgraph {ns} has checkpointer=True, which is not supported; keep its state in the parent's"
            )
        return await super().aget_tuple(config)


class _InnerGraph:
    """A graph in a node or a tool. LangGraph numbers these as they begin, so one could get another's records after a crash."""

    def __init__(self, loop: Any) -> None:
        self._loop, self._naming = weakref.ref(loop), Naming("graph")
        self._name: str | None = None

    def streams(self, mode: str) -> bool:
        loop: Any = self._loop()
        return loop is not None and loop.stream is not None and mode in loop.stream.modes

    async def name(self, way: _Way, task: Any) -> str:
        """Its first task has its input. If it begins with several, each gets a name."""
        if (name := self._name) is None:
            said = task.input.get("messages") if isinstance(task.input, dict) else None
            main = said[-1] if said and isinstance(said, list) else said or task.input
            loop: Any = self._loop()
            also = sorted(loop.nodes), task.name, way.run.part.answers, task.input
            conf = task.config[keys.CONF]
            own = {key: each for key, each in conf.items() if not str(key).startswith(_NOT_SETTINGS)}
            settings = getattr(conf.get(keys.CONFIG_KEY_RUNTIME), "context", None), own
            name = await self._naming.name(main, *also, settings=settings, blocks=way.blocks)
            self._name = name if len(loop.tasks) == 1 else None
        return name


def _meet_inner_graph(loop: Any, run: Running) -> None:
    if not run.stored:
        loop.config = patch_configurable(loop.config, {_INNER_GRAPH: _InnerGraph(loop)})
    if loop.checkpointer is None:
        # It inherits ``durability="sync"``, with which LangGraph waits for a checkpoint even where it saves none.
        loop._put_checkpoint_fut = asyncio.Future() if isinstance(loop, AsyncPregelLoop) else Future()
        loop._put_checkpoint_fut.set_result(None)


def _warn_of_listeners(task: Any, where: str) -> None:
    """A node that has its record does not run, so it gives nothing to code that reads its graph's stream."""
    conf, manager = task.config[keys.CONF], task.config.get("callbacks")
    graph = conf.get(_INNER_GRAPH)
    reads_items = graph is not None and graph.streams("custom")
    if reads_items or any(hasattr(each, "tap_output_aiter") for each in getattr(manager, "handlers", ())):
        warn_once(
            f"the program reads the stream of a graph in {where}. If that runs again after a crash, nodes that had ended "
            'give it no messages, events or custom items. Take results from stream_mode="values" or "updates", which are whole'
        )


async def _name_of_call(way: _Way, task: Any) -> str:
    """Of a task of the functional API, which LangGraph numbers, too. "": it is another task, or known by its number."""
    if task.path[-1] is not True or way.run.stored:
        return ""
    with way.ctx.lane(str(task.path)):  # the threads of such tasks begin in any order
        return await Naming("task").name([task.name, task.input], blocks=way.blocks)


async def _answering(
    way: _Way, config: Any, part: Part, attempt: Callable[[Any, int], Awaitable[Any]]
) -> tuple[str, Any]:
    """Run a node or a tool, which starts again from its top after each answer to an ``interrupt()``, as in LangGraph."""
    if _PAD not in config[keys.CONF]:  # a tool outside of any graph
        return await attempt({}, 0)  # type: ignore[no-any-return]
    answers: list[Any] = []
    question, refused, saver = None, [], _Subgraphs(way.run.serde, Thread())
    while True:
        counters: Any = {f"{name}_counter": itertools.count().__next__ for name in ("call", "interrupt", "subgraph")}
        pad = dataclasses.replace(config[keys.CONF][_PAD], resume=[*answers], **counters)
        given = {_PAD: pad, keys.CONFIG_KEY_RESUMING: part.answers > 0, keys.CONFIG_KEY_CHECKPOINTER: saver}
        how, what = await attempt(given, part.answers)
        if how == "unusable" and (not answers or answers[-1] in refused):  # the person means it, or the node has a bug
            raise what
        if how in {"invalid", "unusable"}:
            log.warning("agent %s: an answer does not fit, so the question is asked again: %r", way.ctx.self_id, what)
            refused.append(answers.pop())
        elif how == "interrupt":
            question, refused = what, []
        else:
            return how, what
        answers.append(await way.ask(question))
        part.notes.append(ANSWERED)
        part.answers += 1


async def _outcome(way: _Way, work: Callable[[], Any], given: dict[str, Any], part: Part) -> tuple[str, Any]:
    """LangGraph steers with exceptions. They are no failures, so they are recorded as results."""
    try:
        return "value", await way.wait(work())
    except ParentCommand as command:  # the ids of tasks in its address differ from run to run
        return "parent", dataclasses.replace(command.args[0], graph=recast_checkpoint_ns(command.args[0].graph or ""))
    except GraphInterrupt as interrupt:
        if given and given[_PAD].interrupt_counter() > len(given[_PAD].resume) and interrupt.args[0]:
            return "interrupt", interrupt.args[0][0].value
        raise Rejected(
            "a subgraph has stopped where it cannot go on. In a subgraph, use interrupt() in place of interrupt_before "
            "and interrupt_after"
        ) from None
    except Exception as error:
        if is_invalid_resume(error):
            return "invalid", str(error)
        if part.just_answered and isinstance(error, _UNUSABLE):
            return "unusable", error
        raise


async def _graph(way: _Way, inner: Callable[..., Any], *arguments: Any, **settings: Any) -> Any:
    with watching_threads():
        output = await way.wait(inner(*arguments, **settings))
    return await way.ended(output)


def only_writes(start: Any) -> bool:
    """Whether a graph's first node runs none of the program's code, as a conditional entry would."""
    return all(isinstance(each, ChannelWrite) for each in start.writers)


async def _node(way: _Way, inner: Callable[..., Any], task: Any, *more: Any, **settings: Any) -> Any:
    """A node is a step that is made of steps. Its result is what it has written, what it has sent, and its parts' notes."""
    conf, run, live = task.config[keys.CONF], way.run, []
    ns, channels, write = conf["checkpoint_ns"], conf[keys.CONFIG_KEY_READ].args[1], conf[keys.CONFIG_KEY_SEND]
    outermost, part = run.part.outer is None and run.graph is not None, run.part.begin(task.name)

    def send(writes: Any) -> None:
        write(writes)
        tool = (RUNNING.get(run) or run).part
        part.just_answered |= tool is part and any(name == keys.RESUME for name, _ in writes)
        while tool.sent is not None and tool.outer is not None:
            tool.sent += writes
            tool = tool.outer

    async def attempt(given: dict[str, Any], _: int) -> tuple[str, Any]:
        conf.update(given | {keys.CONFIG_KEY_SEND: send})
        part.held[:], part.just_answered = part.settled, False
        return await _outcome(way, lambda: inner(task, *more, **settings), given, part)

    async def work() -> Any:
        await way.enter(part, channels)
        try:
            how, what = await _answering(way, task.config, part, attempt)
        except Exception as error:
            attach(error, calls_so_far())  # a later run may get this error from its record, and come to none of them
            raise
        ensure_message_ids(channels, task.writes)
        # A subgraph writes the whole conversation. The result need not repeat what the state has.
        long = any(isinstance(each, list | dict) and len(each) > _FEW for _, each in task.writes)
        values = Values(run.serde, reach(run.refs.values(), run.blobs)[0] if long else {})
        live.append(what)
        command = kept(values, what, channels, f"the command of node {task.name}") if how == "parent" else b""
        return [command, *packed(values, task.writes, channels), part.held, *part.notes]

    async def pause(when: str, nodes: Any) -> None:
        if task.name in nodes if nodes != "*" else task.name != START:
            answer = await way.ask({when: task.name}, answer=bool | Approval)
            if not getattr(answer, "approved", answer):
                why = f": {reason}" if (reason := getattr(answer, "reason", "")) else ""
                raise Rejected(f"the graph was stopped {when} its node {task.name}{why}")

    if not outermost:
        _warn_of_listeners(task, run.part.path.partition("/")[0] or "a tool")
    place, command, notes = [str(task.path), conf[_PAD].step if keys.NS_SEP in ns else 0], b"", []
    if name := await _name_of_call(way, task):
        place, where = [name], task.name
    elif (graph := conf.get(_INNER_GRAPH)) and (name := await graph.name(way, task)):
        place, where = [*place, name], task.name
    else:
        where = re.sub(r":[0-9a-f-]{36}", "", ns)
    with way.ctx.lane(f"{where} {place}"):
        if task.name == START and only_writes(task):
            await way.wait(inner(task, *more, **settings))
        else:
            await pause("before", run.graph.interrupt_before_nodes if outermost else ())
            function = Work(way.function(work), shown="()")
            try:
                command, writes, blobs, held, *notes = await way.wait(
                    way.ctx.step(
                        function.blocking if way.blocks else function.awaiting, place, intent=run.state,
                        name=f"node {ascii(task.name)[1:-1][:100]}", repeatable=True, diverged="again", timeout=None,
                    )
                )  # fmt: skip
            except Exception as error:
                run.part.notes += add_notes(detached(error))
                raise
            way.release(held)
            for ref in (ref for _, ref in writes if outermost and ref[:1] == b"!"):
                loaded(way.whole, ref)  # it raises, as the checkpoint would, but with the value's name
            if not live:
                task.writes.extend(unpacked(run.serde, run.blobs, writes, blobs))
                live.append(loaded(way.whole, command) if command else None)
                check_targets(task.writes, channels)
                add_notes(notes)
        heard = task.name != START or (outermost and not run.input_is_noted)
        said = [*task.writes, *(live[-1]._update_as_tuples() if command else ())] if heard else []
        notes += add_notes(notes_of(said, channels, run.state, run.recent, users=outermost))
        part.end(task.writes if task.name != START else [], notes)
        await pause("after", run.graph.interrupt_after_nodes if outermost else ())
    if command:
        raise ParentCommand(live[-1])
    return next((value for name, value in task.writes if name == keys.RETURN), None)


async def _tool(way: _Way, inner: Callable[..., Any], tool: Any, tool_input: Any, *more: Any, **settings: Any) -> Any:
    """A tool's step has its outcome, what it has sent, and what it has written to the graph's state."""
    config, call_id, run = ensure_config(settings.get("config")), settings.get("tool_call_id"), way.run
    try:
        tool._to_args_and_kwargs(copy.copy(tool_input), call_id)
    except (TypeError, ValueError):  # the tool refuses these arguments, so it does nothing that could be in doubt
        return await way.wait(inner(tool, tool_input, *more, **settings))
    arguments = plain(tool._filter_injected_args(tool_input) if isinstance(tool_input, dict) else tool_input)
    rule = rule_of(tool, run.rules, blocks=way.blocks)
    step = functools.partial(tool_step_blocking if way.blocks else tool_step, cut_off=rule, rules=run.rules)
    if not way.blocks:
        step = functools.partial(step, in_thread=is_plain(function_of(tool)))
    lane, part, text = call_id or str(way.ctx.uuid()), run.part.begin(tool.name), as_json(arguments)
    if not (call_id or run.stored):
        lane = await Naming("call").name([tool.name, arguments], run.part.answers, blocks=way.blocks) or lane
    noted, show = call_id or f"~{lane}", current().stream if run.graph is not None else id
    part.shares = shared_by(tool, run.channels)

    def write_again(writes: list[Any] | None) -> None:
        if writes:
            part.sent = unpacked(run.serde, {}, *writes)
            config[keys.CONF][keys.CONFIG_KEY_SEND](part.sent)

    async def attempt(given: dict[str, Any], number: int) -> Any:
        live: list[Any] = []

        async def work() -> Any:
            await way.enter(part, run.channels)
            mine, part.sent = {**settings, "config": patch_configurable(config, given)}, []
            live[:] = [None]
            try:
                outcome = await _outcome(way, lambda: inner(tool, tool_input, *more, **mine), given, part)
            except Exception as error:
                if part.sent:
                    attach(error, packed(Values(run.serde, {}), part.sent, run.channels))
                raise
            if not (ended := outcome[0] in {"value", "parent"}) and part.sent:  # it will write all that again
                writes = config[keys.CONF][keys.CONFIG_KEY_READ].args[3].writes
                stay = [each for each in writes if not any(each is own for own in part.sent or ())]
                writes.clear(), writes.extend(stay)
            result: dict[str, Any] = {"sends": part.held if ended else []}
            result[_OUTCOME] = kept(way.whole, [*outcome], run.channels, f"the result of tool {tool.name}")
            if ended and part.sent:
                result["writes"] = packed(Values(run.serde, {}), part.sent, run.channels)
            live[:] = result[_OUTCOME], outcome
            return result

        answers = tuple(given[_PAD].resume) if given else ()
        try:
            with calling(noted, tool.name, text) as call, setting(ANSWERS, answers):
                result = await way.wait(step(tool.name, f"{lane} {number}", arguments, way.function(work)))
        except Exception as error:
            written = detached(error)
            write_again(None if live else written)
            part.writes = part.sent or ()
            raise
        if not (isinstance(result, dict) and _OUTCOME in result):  # it was cut off, or a person has settled it
            return "value", _format_output(result, None, call_id, tool.name, "success")
        way.release(result["sends"])
        write_again(None if live else result.get("writes"))
        how, what = live[1] if live[:1] == [result[_OUTCOME]] else loaded(way.whole, result[_OUTCOME])
        call.begun = how in {"value", "parent"}
        if call_id and call.begun and not live:
            _address_to(call_id, what)
        return how, what

    asked = adapters.current_transcript().find(noted)
    notes = add_notes([] if asked and asked.arguments == text else [["call", noted, text, tool.name]])
    show(Line("call", text, tool.name))
    with way.ctx.lane(lane):
        how, what = await _answering(way, config, part, attempt)
    update = [*what._update_as_tuples()] if isinstance(what, Command) else [("messages", what)] if call_id else []
    results = [each for each in notes_of(update, run.channels, run.state, run.recent) if each[:2] == ["result", noted]]
    add_notes(results := results or [["result", noted, "" if isinstance(what, Command) else str(what), tool.name]])
    notes = [*(notes and notes + results), ["made", noted, ""], *[ANSWERED] * (ANSWERED in part.notes)]
    part.end([*(part.sent or ()), *update], notes)
    if how == "parent":
        raise ParentCommand(what)
    if isinstance(what, ToolMessage):
        show(Line("result", str(what.text), tool.name))
    return what


def _address_to(call_id: str, outcome: Any) -> None:
    """Make a recorded outcome answer this call. One that is reused after an undo has the id of the undone call."""
    found: list[Any] = []
    for part in outcome if isinstance(outcome, list) else [outcome]:
        values = [value for _, value in part._update_as_tuples()] if isinstance(part, Command) else [part]
        for value in values:
            found += value if isinstance(value, list) else [value]
    results = [vars(item) if isinstance(item, ToolMessage) else item for item in found]
    results = [fields for fields in results if isinstance(fields, dict) and "tool_call_id" in fields]
    if results and all(fields["tool_call_id"] != call_id for fields in results):
        results[-1]["tool_call_id"] = call_id


class _Words(BaseCallbackHandler):
    """A model streams if a handler has the two ``tap`` methods."""

    run_inline = True
    tap_output_iter = tap_output_aiter = staticmethod(lambda _, output: output)

    def __init__(self, show: Callable[[str], None]) -> None:
        self._show = show

    def on_llm_new_token(self, token: Any, *, chunk: Any = None, **_: Any) -> None:
        self._show(str(token if chunk is None else chunk.text))


async def _model(way: _Way, model: Any, asked: list[Any], tags: Any, request: Callable[[Any], Awaitable[Any]]) -> Any:
    """`asked` has the messages, or whatever else the model is given. `request` gets a function that shows words."""
    speaker, live = way.run.part.begin("").path, []

    async def work() -> bytes:
        RUNNING.set(None)  # a model that uses another is one request
        heard = way.run.graph is not None and TAG_NOSTREAM not in tags
        with adapters.showing(speaker) if heard else nullcontext(id) as show, in_client(model):
            live.append(await request(show))
        return way.whole.dump(live[-1])

    about: object = None if way.blocks else str(way.ctx.uuid())  # later UUIDs of the lane rest on this one being drawn
    # Threads may share a lane, so there the whole prompt must tell requests apart.
    whole = repr([getattr(each, "content", each) for each in asked]) if way.blocks else ""
    if not way.run.stored:
        which = vars(model).get("model_name") or vars(model).get("model")
        about = input_of(asked[-1:], which, way.run.part.answers, whole or asked)
    elif way.blocks:
        about = ref_of(whole.encode()).hex()
    new = itertools.takewhile(lambda each: isinstance(each, HumanMessage | ToolMessage), reversed(asked))
    # Any other serializer may encrypt, and then no record is to have the words.
    words = "\n".join([each.text for each in new][::-1]) if type(way.run.serde) is JsonPlusSerializer else ""
    step = adapters.model_step_blocking if way.blocks else adapters.model_step
    result = await way.wait(step(way.function(work), about=about, asked=words, retry=None))
    return live[-1] if live else way.whole.load(result)


def _report(answers: list[Any]) -> None:
    """Of a stream, each chunk has the tokens that it adds."""
    for answer in answers:
        used = getattr(answer, "usage_metadata", None) or {}
        report_usage(
            input_tokens=max(0, used.get("input_tokens") or 0),
            output_tokens=max(0, used.get("output_tokens") or 0),
            model=answer.response_metadata.get("model_name") or "",
        )


def _as_invoked(message: Any) -> None:
    """Give Anthropic's streamed answer the content that `invoke` gives."""
    for block in (each for each in message.content if isinstance(each, dict)):
        block.pop("index", None)
        with suppress(KeyError, ValueError):  # it is no call, or was cut short
            block["input"] = json.loads(block["partial_json"] or "{}")
            del block["partial_json"]
    match message.content:
        case [{"type": "text", "text": text, **rest}] if not rest:
            message.content = text


async def _generate(way: _Way, inner: Callable[..., Any], model: Any, messages: Any, **settings: Any) -> Any:
    manager: Any = copy.copy(settings.get("run_manager"))
    # A stream would run several answers together.
    single = all(settings.get(name, getattr(model, name, 1)) in (1, None) for name in ("n", "candidate_count"))

    async def request(show: Any) -> Any:
        if listens := manager is not None and show is not id and single:
            manager.handlers = [*manager.handlers, _Words(show)]
        result = await way.wait(inner(model, messages, **settings | {"run_manager": manager}))
        anthropic = listens and "anthropic" in str(model._llm_type) and model.output_version != "v1"
        if anthropic and not model._should_stream(async_api=not way.blocks, **settings):
            _as_invoked(result.generations[0].message)
        _report([each.message for each in result.generations[:1]])  # each has the usage of the whole request
        return [[[each.message, each.generation_info] for each in result.generations], result.llm_output]

    answers, output = await _model(way, model, messages, getattr(manager, "tags", ()), request)
    generations = [ChatGeneration(message=message, generation_info=info) for message, info in answers]
    return await way.ended(ChatResult(generations=generations, llm_output=output))


async def _chunks(way: _Way, inner: Callable[..., Any], model: Any, input: Any, config: Any = None, **more: Any) -> Any:  # noqa: A002 - LangChain's name
    async def request(show: Any) -> Any:
        found, chunks = [], inner(model, input, config, **more)
        while (chunk := next(chunks, None) if way.blocks else await anext(chunks, None)) is not None:
            found.append(chunk)
            show(str(chunk.text))
        _report(found)
        return found

    tags = [*ensure_config(config)["tags"], *(model.tags or ())]
    return await _model(way, model, model._convert_input(input).to_messages(), tags, request)


async def _decision(way: _Way, inner: Callable[..., Any], model: Any, *more: Any, **settings: Any) -> Any:
    async def request(_: Any) -> Any:
        return (await way.wait(inner(model, *more, **settings))).model_dump()

    answer = await _model(way, model, [model.model, *more[:1]], [TAG_NOSTREAM], request)
    return import_module(_DECISIONS).ClassifierResponse.model_validate(answer)


def _wrap(owner: Any, name: str, how: Callable[..., Any]) -> None:
    inner = getattr(owner, name)
    blocks = not (inspect.iscoroutinefunction(inner) or inspect.isasyncgenfunction(inner))

    def begin(*arguments: Any, **keywords: Any) -> Any:
        if (run := running()) is None:
            warn_of_a_stray_thread()
            return inner(*arguments, **keywords)
        if run.stalled or (blocks and run.is_on_the_loop()):
            warn_once(
                "an async node calls invoke(), batch() or stream(), which blocks all agents and is no step, so a crash in "
                "that node repeats the call. Await ainvoke(), or make the node a plain function"
            )
            with setting(RUNNING, None):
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


def install() -> None:
    """Wrap LangGraph's and LangChain's functions."""
    for owner, names, how in (
        (_runner, ("run_with_retry", "arun_with_retry"), _node),
        (Pregel, ("invoke", "ainvoke"), _graph),
        (BaseTool, ("run", "arun"), _tool),
        (BaseChatModel, ("_generate_with_cache", "_agenerate_with_cache"), _generate),
        (BaseChatModel, ("stream", "astream"), _chunks),
    ):
        for name in names:
            _wrap(owner, name, how)
    with suppress(ImportError):  # LangGraph also works with a LangChain that has none
        for name in ("invoke", "ainvoke"):
            _wrap(import_module(_DECISIONS).BaseDecisionModel, name, _decision)
    follow_pools()
    first, call = PregelLoop._first, _runner._acall

    def call_task(*arguments: Any, **settings: Any) -> Any:
        setattr(future := call(*arguments, **settings), OF_A_TASK, True)
        return future

    def begin(loop: Any, **settings: Any) -> Any:
        getattr(loop.checkpointer, "meet", id)(loop)
        if (run := running()) is not None and INNER.get() is not None:
            _meet_inner_graph(loop, run)
        return first(loop, **settings)

    _runner._acall = call_task
    PregelLoop._first = begin  # type: ignore[method-assign, assignment]
    show_results("node ", shown.node)
    show_results("tool ", lambda result: shown.tool(result[_OUTCOME]))
    show_results("model", shown.model)
