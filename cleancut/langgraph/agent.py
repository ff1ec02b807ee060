"""A compiled graph as an agent. Each superstep is a turn, whose commit saves the checkpoint."""

# ruff: noqa: ANN401, TC002 - the values of any graph, and names for help()

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
import reprlib
import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final

import msgspec
from langchain_core.messages import BaseMessage
from langchain_core.runnables import RunnableConfig
from langgraph.channels import DeltaChannel, UntrackedValue
from langgraph.checkpoint.base import CheckpointTuple, empty_checkpoint
from langgraph.constants import START
from langgraph.errors import EmptyInputError, GraphRecursionError, InvalidUpdateError
from langgraph.pregel import Pregel
from langgraph.pregel.protocol import StreamProtocol
from langgraph.runtime import Runtime
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, Interrupt

from cleancut.adapters import (
    UNKNOWN,
    Conversation,
    CutOff,
    Line,
    Say,
    ToolRules,
    Transcript,
    in_turn,
    verdict,
    watch_model_calls,
)
from cleancut.adapters.pinned import program_of
from cleancut.adapters.settings import Configure, options_for
from cleancut.adapters.transcript import Answer
from cleancut.adapters.turns import setting
from cleancut.adapters.values import Changes, stay_awake
from cleancut.langgraph import pinned
from cleancut.langgraph.folders import lead_back_ends
from cleancut.langgraph.framework import LANGGRAPH
from cleancut.langgraph.listing import list_graph, node_function, warn_of_rules_for_nodes
from cleancut.langgraph.memory import ANSWERED, MESSAGES, Part, Writes, closed, list_in, message_of, messages_in, plain
from cleancut.langgraph.output import Output
from cleancut.langgraph.pinned import achannels_from_checkpoint, keys, merge_configs, only_writes
from cleancut.langgraph.recent import Recent
from cleancut.langgraph.running import RUNNING, Running
from cleancut.langgraph.saver import Local
from cleancut.langgraph.threads import Find, Key, Rows, Saved, Thread, Write
from cleancut.langgraph.tuples import with_lists
from cleancut.langgraph.values import Values, ref_of
from cleancut.langgraph.writes import can_keep, check_targets
from participant import Context, Rejected, handler, keyed, message, value
from participant.agents.steps.interruptions import Interruptions
from participant.state.warn_once import warn_once
from participant.state.workspace import Folder, as_field

log = logging.getLogger("cleancut.langgraph")
_PRUNE_EVERY: Final = 64
"""Supersteps. Older checkpoints are deleted then, and in a short conversation when a run begins. Epochs keep the past."""
_SHORT: Final = reprlib.Repr()
_SHORT.maxstring = _SHORT.maxother = 200
_LASTING: Final = {"ModelCallLimitExceededError", "ToolCallLimitExceededError", "PIIDetectionError", "ModelRefusalError", "StructuredOutputError", "OutputParserException"}  # fmt: skip
"""LangChain's errors that rest on recorded answers alone. They are known by name, since it need not be installed."""


@message("langgraph.run")
@dataclass(frozen=True)
class Run:
    """Runs the graph as ``graph.invoke(input, context=context)`` would. The reply is its output, as plain data."""

    input: Any
    context: Any = None


@message("langgraph.get-state")
@dataclass(frozen=True)
class GetState:
    """Asks for the graph's state after its last superstep, as plain data. It is answered at once."""


class Begun(msgspec.Struct):
    """A run that has not ended, and how things stood before it."""

    message: str
    committed: int
    checkpoint: list[Key]
    lines: int = 0
    """This and the next two are only in stored runs, which had no `Conversation.unfinished`."""
    open_calls: dict[str, str] = {}
    rejected: str = ""
    stop: int = 0
    """The last superstep that the recursion limit allows."""


def _without_random_ids(value: Any) -> Any:
    """LangChain draws an id for each new message, so after a rollback the input would not be the same."""
    if isinstance(value, BaseMessage):
        return value.model_copy(update={"id": None}) if (value.id or "").startswith("lc_") else value
    if type(value) is dict:
        return {key: _without_random_ids(each) for key, each in value.items()}
    return [*map(_without_random_ids, value)] if type(value) is list else value


@functools.lru_cache(64)
def _warm(_participant: int, _kind: object, _agent: str) -> tuple[dict[bytes, bytes], Recent]:
    """What an agent's next run need not read again, also after its sleep. Both go by content, so no rollback makes them wrong."""
    return {}, Recent()


class _Commits(Local):
    """The checkpointer of a run. Each checkpoint has the whole state, and nodes are steps, so no writes are kept."""

    saves_tuples = True

    def __init__(self, agent: GraphAgent, ctx: Context) -> None:
        serde = getattr(agent.graph.checkpointer, "serde", None)
        super().__init__(serde, Thread(agent.checkpoints, agent.writes, agent.blobs))
        self.serde = pinned.allowed_serializer(agent.graph, self)
        self.agent, self.ctx, self.written = agent, ctx, Transcript()
        kind: object = type(agent)
        blobs, self.recent = _warm(id(ctx.host.caller), kind, agent.id) if in_turn() else ({}, Recent())
        self.run = Running(agent.graph, self.serde, ToolRules(agent.cut_off), blobs=blobs, recent=self.recent)
        self.known = lambda _: blobs
        self._input: tuple[RunnableConfig, Any] | None = None
        self._sizes: dict[str, int] = {}
        self.untracked = [name for name, each in agent.graph.channels.items() if isinstance(each, UntrackedValue)]

    async def _find(self, thread: str, find: Find) -> Rows:
        rows, blobs = self.thread.find(find), self.run.blobs
        whole = all(ref[:1] != b"#" or ref in blobs for ref in rows.refs())  # a blob is there only with its children
        return Rows(rows.checkpoints, rows.writes, blobs) if whole else await super()._find(thread, find)

    def meet(self, loop: Any) -> None:
        """Called before LangGraph reads the input."""
        self.loop: Any = weakref.proxy(loop)  # a cycle would keep its lists of all messages until a collection
        self.run.channels, run_id = loop.channels, loop.config[keys.CONF].get("run_id")
        loop.checkpointer_put_writes = None  # the step of each node has its writes
        self.run.recent.share_index(loop.channels.get("messages"))
        if begun := self.agent.begun:  # LangGraph would count the supersteps anew after a crash
            begun.stop = loop.stop = begun.stop or loop.stop
        # LangGraph would give a new message the same id, but only after a look at each old one.
        said = loop.input.get("messages") if isinstance(loop.input, dict) else None
        if pinned.ensure_message_ids and isinstance(said, list) and len(said) == 1:
            taken = self.run.recent.by_id(list_in(loop.channels, "messages"))
            if pinned.input_message_id(run_id, "messages", 0) not in taken:
                pinned.ensure_message_ids(loop.specs, [("messages", said)], input_run_id=run_id)

    def tidy(self, *also: Key) -> None:
        """Delete all checkpoints but the newest and these."""
        self.run.blobs.clear()
        self.run.blobs.update(self.thread.keep_only({*self.thread.newest(), *(self.thread.checkpoints.keys() & also)}))

    def begin_superstep(self) -> None:
        newest = (self.thread.checkpoints[key] for key in self.thread.newest())
        self.run.refs, self.run.part = {name: ref for each in newest for name, ref in each.values.items()}, Part()
        tracked = sorted(each for each in self.run.refs.items() if each[0] not in self.untracked)
        self.run.state = ref_of(msgspec.msgpack.encode([self.agent.runs_digest, tracked])).hex()

    def resumption(self) -> Command[Any] | None:
        """The input with which a run goes on after a crash. LangGraph reads no untracked value from a checkpoint."""
        load = Values(self.serde, self.thread.blobs).load
        check_targets([(name, name == keys.TASKS and load(ref)) for name, ref in self.run.refs.items()], self.agent.graph.channels)  # fmt: skip
        update = {name: load(ref) for name, ref in self.run.refs.items() if name in self.untracked}
        return Command(update=update) if update else None

    async def aput(self, config: RunnableConfig, checkpoint: Any, metadata: Any, new_versions: Any) -> RunnableConfig:
        if metadata["source"] == "input":  # no commit follows it, so nobody would read it
            self._input = config, new_versions
            return config
        graph, channels, values = self.agent.graph, self.run.channels, Values(self.serde, {})
        state = {name: each.get() for name, each in channels.items() if each.is_available()}
        for name, each in state.items():
            # A value is saved by what is new in it. So a `DeltaChannel` needs no chain of checkpoints, which each run would read.
            if isinstance(channels[name], DeltaChannel) or (
                name in self.untracked
                and (can_keep(values, name, each, channels) if name in new_versions else name in self.run.refs)
            ):
                checkpoint["channel_values"][name] = each
        if self._input is not None:
            lists = (channels[name] for name in new_versions if isinstance(state.get(name), list))
            own_reducers = all(map(pinned.has_indexed_reducer, lists))
            self.run.recent.untouched = own_reducers and START in graph.nodes and only_writes(graph.nodes[START])
            config, new_versions, self._input = self._input[0], self._input[1] | new_versions, None
        try:
            saved = await super().aput(config, checkpoint, metadata, new_versions)
        finally:
            self.run.recent.untouched = False
        if ANSWERED in self.run.part.notes and self.agent.begun:  # alone, the answer begins another invocation
            self.agent.begun.stop = self.loop.stop = metadata["step"] + self.loop.config["recursion_limit"] + 1
        self.run.stored = False
        self.begin_superstep()
        names = {*graph.stream_channels_list} - {"messages", *self.untracked}
        self.agent.shown = {name: _SHORT.repr(each) for name, each in state.items() if name in names}
        sizes = {name: len(each) for name, each in state.items() if isinstance(each, list | dict | set)}
        for name in sizes.keys() - new_versions.keys():
            if sizes[name] != self._sizes.get(name, sizes[name]):
                warn_once(f"a node has changed {name} in its graph's state in place. A crash loses that, so return it")
        self._sizes = sizes
        self.agent.keep(self.ctx, self.written)
        if self.ctx.committed % _PRUNE_EVERY == _PRUNE_EVERY - 1:
            self.tidy()
        await self.ctx.commit()
        return saved

    async def close(self, config: RunnableConfig, answers: list[Answer], writes: Writes) -> None:
        """Put into the newest checkpoint what a superstep that did not end has done, and close its messages."""
        graph, empty = self.agent.graph, CheckpointTuple(config, empty_checkpoint(), {"source": "update", "step": -1})
        found = await self.aget_tuple(config) or empty
        channels, _ = await achannels_from_checkpoint(graph.channels, found.checkpoint, saver=self, config=found.config)
        changed, stored = {}, found.checkpoint["channel_values"]
        for name, each in writes:
            if name in graph.stream_channels_list and name not in self.untracked:
                with contextlib.suppress(Exception):  # this write may be what the run has failed of
                    channels[name].update([each])
                    changed[name] = channels[name].get()
        for name in channels.keys() & MESSAGES:
            if channels[name].is_available() and isinstance(before := channels[name].get(), list):
                changed[name] = after = closed(before, answers)
                for each in after[len(before) :]:
                    each.id = str(self.ctx.uuid())
                if len(after) > len(before):  # the calls that the next nodes would make have their results now
                    stored = {key: each for key, each in stored.items() if key != keys.TASKS and key[:7] != "branch:"}
        for name, each in changed.items():
            found.checkpoint["channel_versions"].setdefault(name, 1)
            stored[name] = each
        if changed:
            await super().aput(found.parent_config or config, {**found.checkpoint, "channel_values": stored}, found.metadata, stored)  # fmt: skip


class GraphAgent(Conversation):
    """The base of what `kind` returns. Derive from it to run a graph in handlers of your own, with `run`."""

    graph: ClassVar[Pregel[Any, Any, Any, Any]]
    cut_off: ClassVar[CutOff | Mapping[str, CutOff] | None] = None
    _shared_context: ClassVar[object] = None
    _streams: ClassVar[bool] = True
    _make_question: ClassVar[Any] = None
    _app: ClassVar[Pregel[Any, Any, Any, Any]]
    __cleancut_not_previewed__ = ("begun", "runs_digest", "checkpoints", "writes", "blobs")

    open_calls = value(dict[str, str], default={})
    """Tool calls without a result at the conversation's end: id and name."""
    begun = value(Begun | None, default=None)
    runs_digest = value(bytes, default=b"")
    checkpoints = keyed(tuple[str, str], Saved)
    writes = keyed(tuple[str, str, str, int], Write)
    blobs = keyed(bytes, bytes)
    shown = value(dict[str, str], default={})
    """For people: the graph's values in short, and next the transcript. They come last, where a listing ends."""
    lines = keyed(int, Line)  # type: ignore[assignment]

    def __init_subclass__(cls, **settings: Any) -> None:
        super().__init_subclass__(**settings)
        if hasattr(cls, "__cleancut_files__"):
            lead_back_ends()
        if "graph" not in vars(cls):
            return
        given: object = cls.graph
        if not isinstance(given, Pregel):
            raise TypeError(
                f"graph is a {type(given).__name__}; give the compiled graph, as builder.compile() returns it"
            )
        watch_model_calls()
        LANGGRAPH.check()
        warn_of_rules_for_nodes(given, ToolRules(cls.cut_off))
        cls._app = given.copy({"checkpointer": None, "interrupt_before_nodes": (), "interrupt_after_nodes": ()})
        for name, graph in (("", given), *given.get_subgraphs(recurse=True)):
            if any(type(each).__name__ == "TranscriptChannel" for each in getattr(graph, "channels", {}).values()):
                raise ValueError(f"graph {name or given.name} has a TranscriptChannel, which is not supported; use add_messages")  # fmt: skip
            if name and getattr(graph, "checkpointer", None) is True:
                raise ValueError(f"subgraph {name} has checkpointer=True, which is not supported; keep its state in the parent's")  # fmt: skip
        if isinstance(given.store, InMemoryStore):
            log.warning(
                "graph %s has an InMemoryStore. No epoch holds that, so it is lost with its process", given.name
            )

    def _config(self, saver: Local, **more: Any) -> RunnableConfig:
        return {"configurable": {"thread_id": self.id.partition("/")[2], keys.CONFIG_KEY_CHECKPOINTER: saver, **more}}

    async def run(
        self, ctx: Context, input: Any, *, context: Any = None, config: RunnableConfig | None = None, said: Say | None = None  # noqa: A002 - LangGraph's name
    ) -> Any:  # fmt: skip
        """Run the graph to its end, and return its output. It commits, so a handler that starts again goes on here.

        Args:
            ctx: Of the handler.
            input: As for ``graph.invoke``, and so are `context` and `config`.
            context: The runtime context.
            config: Its ``thread_id`` is the agent's name.
            said: The user's message, for the transcript. Default: the messages in the input.

        Raises:
            Rejected: A model has refused a request, a tool has failed, or the error would come again.
        """
        saver, before = _Commits(self, ctx), self.begun
        begun = before if before and before.message == ctx.message_id.hex() else None
        goes_on, saver.run.input_is_noted = begun is not None, said is not None
        if begun and begun.rejected:
            raise Rejected(begun.rejected)

        async def remember(answers: list[Answer] | None) -> None:
            writes = [*saver.run.part.done()]
            if (run := self.begun) and all(key in self.checkpoints for key in run.checkpoint):
                supersteps = ctx.committed - run.committed if run.message == ctx.message_id.hex() else _PRUNE_EVERY
                # If a refused input stayed in the state, all that follows it would be refused, too.
                if not supersteps or (answers is None and (supersteps == 1 or "messages" in self.graph.channels)):
                    saver.thread.keep_only(run.checkpoint)
                    writes = [*input.items()] if isinstance(input, dict) and answers is not None else []
            await saver.close(self._config(saver), answers or [], writes)
            self.open_calls = {}

        if self.open_calls and said and not goes_on:
            self.lines.update(dict(enumerate((Line("result", UNKNOWN, each) for each in self.open_calls.values()), len(self.lines))))  # fmt: skip
            await saver.close(self._config(saver), [], [])
        saver.run.stored = self.unfinished is None if goes_on else None
        saver.loads_tuples = goes_on
        async with self.exchange(ctx, None if goes_on else said, remember) as saver.written:
            if saver.run.stored:
                self._take_over(saver.written)
            more: dict[str, Any] = {keys.CONFIG_KEY_STREAM: StreamProtocol(id, set())}  # type: ignore[arg-type]
            more[keys.CONFIG_KEY_RUNTIME] = Runtime(
                store=self.graph.store, stream_writer=lambda item: ctx.stream(plain(item))
            )
            if begun is None:
                more["run_id"] = str(ctx.uuid())  # LangGraph makes the ids of the input's messages of it
                self.runs_digest = ref_of(self.runs_digest + more["run_id"].encode())
                self.begun = begun = Begun(ctx.message_id.hex(), ctx.committed, saver.thread.newest())
            self.open_calls = {}
            if len(self.checkpoints) > min(_PRUNE_EVERY, len(self.blobs) // _PRUNE_EVERY):  # it walks all blobs
                saver.tidy(*begun.checkpoint)
            saver.begin_superstep()
            given = saver.resumption() if goes_on else _without_random_ids(input)
            output = await self._invoke(saver.run, given, merge_configs(config, self._config(saver, **more)), context)
            last = [each for each in saver.written.entries if isinstance(each, Answer)][-1:]
            self.open_calls = {call.id: call.tool for each in last for call in each.calls if call.result is None}
        self.begun = None
        return output

    def _take_over(self, written: Transcript) -> None:
        """A stored run may have written its open calls into `lines`, where they cannot get their results."""
        written.earlier, places = True, range(len(self.lines))[len(self.lines) - len(self.open_calls) :]
        if places and all(self.lines[at].role == "call" for at in places):
            written.answered("", [(*call, self.lines.pop(at).text) for call, at in zip(self.open_calls.items(), places, strict=True)])  # fmt: skip

    async def _invoke(self, run: Running, given: Any, config: RunnableConfig, context: Any) -> Any:
        run.streams = self._streams
        run.question = self._make_question or run.question
        run.shared_context = self._shared_context
        watch = Changes(context, shared=context is run.shared_context)
        if config.get("callbacks") or (self.graph.config or {}).get("callbacks"):
            stay_awake()  # after sleep they would see the run start again
        # LangGraph 1.2 writes the run's id into the metadata in place. If that were the graph's or the kind's own dict,
        # each later run would look like a resumption of the first, and its input would be ignored.
        config["metadata"] = {**((self.graph.config or {}).get("metadata") or {}), **(config.get("metadata") or {})}
        try:
            with setting(RUNNING, run):
                output = await self._app.ainvoke(given, config, context=context, durability="sync")
        except Exception as error:
            # LangGraph notes that on an error of the state's schema.
            unfit = any(note.startswith("Before task") for note in getattr(error, "__notes__", ()))
            own = (type(error),) if unfit or _LASTING & {cls.__name__ for cls in type(error).__mro__} else ()
            told = verdict(error, lasting=(GraphRecursionError, InvalidUpdateError, EmptyInputError, *own))
            if told is None or told is error:
                raise
            raise told from error
        for name in watch.found():
            warn_once(f"a run has changed {name} in its graph's context. A crash loses that, so keep it in the state")
        return output

    @classmethod
    def __cleancut_interruptions__(cls) -> Interruptions | None:
        return list_graph(cls.graph, ToolRules(cls.cut_off)) if hasattr(cls, "graph") else None

    def __cleancut_program__(self) -> tuple[object, ...]:
        return type(self), *_node_functions(self._app), *program_of(self._app)

    @handler(read_only=True)
    async def _on_get_state(self, ctx: Context, get: GetState) -> Any:
        return plain(await self._graph_state(ctx))

    async def _graph_state(self, ctx: Context) -> Any:
        return (await self._app.aget_state(self._config(_Commits(self, ctx)))).values


def _node_functions(graph: Any) -> list[object]:
    """The functions behind the nodes of a graph and of its subgraphs."""
    found: list[object] = []
    for node in getattr(graph, "nodes", {}).values():
        function = node_function(node)
        owner = getattr(function, "__self__", function)
        found.append(owner if inspect.isfunction(owner) else type(owner))
        for subgraph in node.subgraphs:
            found += _node_functions(subgraph)
    return found


def _last_words(output: Any) -> Any:
    if isinstance(output, Mapping) and output.get("structured_response") is not None:
        return output["structured_response"]
    last = [*messages_in(output.get("messages", [])[-1:])] if isinstance(output, Mapping) else []
    return str(last[0].text) if last else plain(output)


def kind(
    name: str,
    graph: Pregel[Any, Any, Any, Any],
    *,
    cut_off: CutOff | Mapping[str, CutOff] | None = None,
    input: Callable[[str], Any] | None = None,  # noqa: A002 - LangGraph's name
    reply: Callable[[Any], Any] = _last_words,
    context: Any = None,
    config: RunnableConfig | None = None,
    history: bool | Callable[[str], str] = True,
    workspace: Folder | None = None,
    undo: int = 0,
    configure: Configure | None = None,
    stream: bool = True,
    question: Callable[[Interrupt], Any] | None = None,
) -> type[GraphAgent]:
    """Make a compiled graph a kind of agents, one for each thread, for ``Participant(hosts=[...])``.

    They take `Say`, `Run`, `History` and `GetState`.

    Args:
        name: Of the kind. An agent's name is its ``thread_id``.
        graph: It is not changed. Of its checkpointer, only the serializer is used.
        cut_off: What happens to a tool call that was cut off; see `cleancut.adapters.CutOff`.
        input: Makes the graph's input of the text of a `Say`. Default: a user's message in ``messages``.
        reply: Makes the reply to a `Say` from the graph's output, in which it can also look up any other key of the
            state. Default: ``structured_response``, or the last text.
        context: The graph's runtime context, or a function that makes it of the turn's ``ctx``.
        config: For each run, as with ``{"recursion_limit": 100}``.
        history: As for `Agent`: False, or a function that takes the secrets out of a text.
        workspace: A folder for each conversation, such as ``"./projects/{name}"``, whose content is its state. Tools
            find it with `cleancut.current_workspace`. It may also be a `cleancut.workspace`.
        undo: Each conversation can go back behind so many of its last messages, to edit one or to answer it again.
        configure: Takes the turn's ``ctx`` and the settings of a `SayWith`, and returns options for that message:
            ``context`` replaces the kind's, and ``config`` is merged into the kind's.
        stream: Whether models are asked for streams, and listeners get their words and the tool calls.
        question: Makes the question from an ``Interrupt``, for example to include its ``response_schema``.
            Default: its ``value``.

    Raises:
        ValueError: The graph has something that is not supported. The text names it.
    """
    given, rules = graph, cut_off

    async def run_options(ctx: Context, say: Say | None, own_context: Any = None) -> dict[str, Any]:
        options = await options_for(ctx, say, configure, ("config", "context"))
        options["config"] = merge_configs(config, options.get("config"))
        if own_context is not None:
            options.setdefault("context", own_context)
        if "context" not in options:
            options["context"] = context(ctx) if inspect.isroutine(context) else context
        return options

    class Graph(GraphAgent, kind=name, history=history, undo=undo):
        if workspace is not None:
            files = as_field(workspace)
        graph, cut_off = given, rules
        _streams = stream
        _shared_context = context
        _make_question = staticmethod(question) if question else None

        @handler
        async def on_say(self, ctx: Context, say: Say) -> Any:
            if input is None and "messages" not in given.channels:
                raise Rejected(f"the graph of {name} has no messages: send it Run(input), or give kind() an input=")
            if input is not None and say.parts:
                raise Rejected(f"the input= of {name} takes only a text: send files with Run(input)")
            made = {"messages": [message_of(say)]} if input is None else input(say.text)
            output = await self.run(ctx, made, said=say, **await run_options(ctx, say))
            hides_state = isinstance(given.output_channels, list) and given.output_channels != given.stream_channels
            if reply is not _last_words and hides_state:
                output = Output(output or {}, await self._graph_state(ctx))
            answer = reply(output)
            return tuple(with_lists(answer)) if type(answer) is tuple else with_lists(answer)

        @handler
        async def on_run(self, ctx: Context, run: Run) -> Any:
            return plain(await self.run(ctx, run.input, **await run_options(ctx, None, run.context)))

    return Graph
