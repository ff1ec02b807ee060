"""A compiled graph as an agent. Each superstep is a turn, whose commit saves the checkpoint."""

# ruff: noqa: ANN401, TC002 - the values of any graph, and names for help()

from __future__ import annotations

import contextlib
import inspect
import logging
import reprlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final

import msgspec
from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage, convert_to_messages
from langchain_core.runnables import RunnableConfig
from langgraph._internal._config import merge_configs
from langgraph._internal._constants import CONFIG_KEY_CHECKPOINTER
from langgraph.channels import DeltaChannel, UntrackedValue
from langgraph.constants import TAG_NOSTREAM
from langgraph.errors import EmptyInputError, GraphRecursionError, InvalidUpdateError
from langgraph.pregel import Pregel
from langgraph.store.memory import InMemoryStore

from cleancut.adapters import UNKNOWN, CutOff, History, Line, Say, ToolRules, tool_failure, tried_with
from cleancut.langgraph.saver import Local
from cleancut.langgraph.steps import RUNNING, Running, as_json, install, plain
from cleancut.langgraph.threads import Key, Saved, Thread, Write
from cleancut.langgraph.values import Values, ref_of
from participant import Agent, Context, Rejected, current, handler, keyed, message, value

log = logging.getLogger("cleancut.langgraph")
_PRUNE_EVERY: Final = 64
"""Supersteps of one run. Older checkpoints are deleted then, and when a run begins. Epochs keep the past."""
_SHORT: Final = reprlib.Repr()
_SHORT.maxstring = _SHORT.maxother = 200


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
    lines: int
    open_calls: dict[str, str]
    rejected: str = ""


class _Words(BaseCallbackHandler):
    """Streams in the model's own step, so that listeners learn when that begins again."""

    run_inline = True

    def on_llm_new_token(self, token: Any, *, chunk: Any = None, tags: Any = None, **_: Any) -> None:
        if (text := token if chunk is None else chunk.text) and TAG_NOSTREAM not in (tags or ()):
            current().stream(str(text))


def _messages(items: Any) -> Iterator[BaseMessage]:
    for item in items:
        if isinstance(item, BaseMessage):
            yield item
            continue
        with contextlib.suppress(ValueError, NotImplementedError):  # it is no message
            yield from convert_to_messages([item])


def _without_random_ids(value: Any) -> Any:
    """LangChain draws an id for each new message, so after a rollback the input would not be the same."""
    if isinstance(value, BaseMessage):
        return value.model_copy(update={"id": None}) if (value.id or "").startswith("lc_") else value
    if type(value) is dict:
        return {key: _without_random_ids(each) for key, each in value.items()}
    return [*map(_without_random_ids, value)] if type(value) is list else value


class _Commits(Local):
    """The checkpointer of a run. Nodes are steps, so their writes are kept only where a channel is made of them."""

    def __init__(self, agent: GraphAgent, ctx: Context) -> None:
        serde = getattr(agent.graph.checkpointer, "serde", None)
        super().__init__(serde, Thread(agent.checkpoints, agent.writes, agent.blobs))
        self.serde = agent.graph._apply_checkpointer_allowlist(self).serde  # type: ignore[union-attr]  # noqa: SLF001
        self.agent, self.ctx, self.run = agent, ctx, Running(agent.graph, self.serde, ToolRules(agent.cut_off))
        self.run.blobs = self.known(agent.id.partition("/")[2])

    def tidy(self, *also: Key) -> None:
        """Delete all checkpoints but the newest and these."""
        self.run.blobs.clear()
        self.run.blobs.update(self.thread.keep_only({*self.thread.newest(), *(self.thread.checkpoints.keys() & also)}))

    def begin_superstep(self) -> None:
        self.run.refs = dict(
            pair for key in self.thread.newest() for pair in self.thread.checkpoints[key].values.items()
        )
        self.run.state = ref_of(msgspec.msgpack.encode([self.agent.runs_digest, sorted(self.run.refs.items())])).hex()

    async def aput_writes(self, config: RunnableConfig, writes: Any, task_id: str, task_path: str = "") -> None:
        if deltas := [each for each in writes if isinstance(self.agent.graph.channels.get(each[0]), DeltaChannel)]:
            await super().aput_writes(config, deltas, task_id, task_path)

    async def aput(self, config: RunnableConfig, checkpoint: Any, metadata: Any, new_versions: Any) -> RunnableConfig:
        saved = await super().aput(config, checkpoint, metadata, new_versions)
        if metadata["source"] != "input":  # the first superstep does not wait for that one
            before = self._said()
            self.begin_superstep()
            self._show(len(before) if before == self._said()[: len(before)] else 0)
            if self.ctx.committed % _PRUNE_EVERY == _PRUNE_EVERY - 1:
                self.tidy()
            await self.ctx.commit()
        return saved

    def _said(self) -> list[bytes]:
        return Values(self.serde, self.run.blobs).items(self.run.refs.get("messages", b"v"))

    def _show(self, same: int) -> None:
        """`same`: so many messages are as they were when this was called last."""
        agent, names = self.agent, self.agent.graph.stream_channels_list
        saved = {name: each for name, each in self.run.channels.items() if not isinstance(each, UntrackedValue)}
        state = {name: each.get() for name, each in saved.items() if name in names and each.is_available()}
        messages = state.pop("messages", None) or state.get("__root__")
        calls, lines = dict(agent.open_calls) if same else {}, []
        for each in _messages(messages[same:] if isinstance(messages, list) else ()):
            if isinstance(each, ToolMessage):
                lines.append(Line("result", str(each.text), calls.pop(each.tool_call_id, "") or each.name or ""))
            elif isinstance(each, HumanMessage):
                lines.append(Line("user", str(each.text)))
                calls = {}
            elif isinstance(each, AIMessage):
                lines += [Line("assistant", str(each.text))] if each.text else []
                lines += [Line("call", as_json(call["args"]), call["name"]) for call in each.tool_calls]
                calls = {call["id"] or "": call["name"] for call in each.tool_calls}
        _put_lines(agent, len(agent.lines) if same else 0, lines)
        agent.open_calls, agent.shown = calls, {name: _SHORT.repr(each) for name, each in state.items()}


def _put_lines(agent: GraphAgent, start: int, lines: list[Line]) -> None:
    for number in range(start + len(lines), len(agent.lines)):
        del agent.lines[number]
    agent.lines.update({number: line for number, line in enumerate(lines, start) if agent.lines.get(number) != line})


class GraphAgent(Agent):
    """The base of what `kind` returns. Derive from it to run a graph in handlers of your own, with `run`."""

    graph: ClassVar[Pregel[Any, Any, Any, Any]]
    cut_off: ClassVar[CutOff | Mapping[str, CutOff]] = "doubt"
    _app: ClassVar[Pregel[Any, Any, Any, Any]]

    open_calls = value(dict[str, str], default={})
    """Tool calls without a result at the conversation's end: id and name."""
    begun = value(Begun | None, default=None)
    runs_digest = value(bytes, default=b"")
    checkpoints = keyed(tuple[str, str], Saved)
    writes = keyed(tuple[str, str, str, int], Write)
    blobs = keyed(bytes, bytes)
    shown = value(dict[str, str], default={})
    """For people: the graph's values in short, and next its ``messages``. They come last, where a listing ends."""
    lines = keyed(int, Line)

    def __init_subclass__(cls, **settings: Any) -> None:
        super().__init_subclass__(**settings)
        if "graph" not in vars(cls):
            return
        given: object = cls.graph
        if not isinstance(given, Pregel):
            raise TypeError(
                f"graph is a {type(given).__name__}; give the compiled graph, as builder.compile() returns it"
            )
        ToolRules(cls.cut_off)
        with tried_with("langgraph", "1.3.6", extra="langgraph"):
            install()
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
        return {"configurable": {"thread_id": self.id.partition("/")[2], CONFIG_KEY_CHECKPOINTER: saver, **more}}

    async def run(self, ctx: Context, input: Any, *, context: Any = None, config: RunnableConfig | None = None) -> Any:  # noqa: A002 - LangGraph's name
        """Run the graph to its end, and return its output. It commits, so a handler that starts again goes on here.

        Raises:
            Rejected: A model has refused a request, the input does not fit, or the recursion limit is reached.
        """
        saver, more, output = _Commits(self, ctx), {}, None
        goes_on = self.begun is not None and self.begun.message == ctx.message_id.hex()
        if not goes_on:
            more["run_id"] = str(ctx.uuid())  # LangGraph makes the ids of the input's messages of it
            self.runs_digest = ref_of(self.runs_digest + more["run_id"].encode())
            newest = saver.thread.newest()
            self.begun = Begun(ctx.message_id.hex(), ctx.committed, newest, len(self.lines), dict(self.open_calls))
        if (begun := self.begun).rejected:
            raise Rejected(begun.rejected)
        saver.tidy(*begun.checkpoint)
        saver.begin_superstep()
        token = RUNNING.set(saver.run)
        try:
            stream: Any = self._app.astream(
                None if goes_on else _without_random_ids(input),
                merge_configs(config, {"callbacks": [_Words()]}, self._config(saver, **more)),
                context=context, stream_mode=["values", "messages", "custom"], subgraphs=True, durability="sync",
            )  # fmt: skip
            async for ns, mode, item in stream:
                if mode == "custom":
                    ctx.stream(plain(item))
                output = item if mode == "values" and not ns else output
        except Exception as error:
            if (failed := tool_failure(error)) is not None:
                raise failed from error  # The calls stay, and the next message tells the model of the open ones.
            lasts = isinstance(error, Rejected | GraphRecursionError | InvalidUpdateError | EmptyInputError)
            if not lasts and not any(note.startswith("Before task") for note in getattr(error, "__notes__", ())):
                raise
            roles = {self.lines[number].role for number in range(begun.lines, len(self.lines))}
            unanswered = "user" in roles and not roles & {"assistant", "call"}
            if (unanswered or ctx.committed <= begun.committed + 1) and all(
                k in self.checkpoints for k in begun.checkpoint
            ):
                # If the input stayed in the state, all that follows it would be refused, too.
                saver.thread.keep_only(begun.checkpoint)
                _put_lines(self, begun.lines, [])
                self.open_calls, begun.rejected = dict(begun.open_calls), str(error)
                await ctx.commit()
            if isinstance(error, Rejected):
                raise
            raise Rejected(f"{type(error).__name__}: {error}") from error
        finally:
            with contextlib.suppress(ValueError):  # the collector may end an abandoned turn in another context
                RUNNING.reset(token)
        self.begun = None
        return output

    @handler(read_only=True)
    def _on_history(self, ctx: Context, history: History) -> list[Line]:
        return [self.lines[number] for number in range(len(self.lines))]

    @handler(read_only=True)
    async def _on_get_state(self, ctx: Context, get: GetState) -> Any:
        return plain((await self._app.aget_state(self._config(_Commits(self, ctx)))).values)


def _last_words(output: Any) -> Any:
    if isinstance(output, Mapping) and output.get("structured_response") is not None:
        return output["structured_response"]
    last = [*_messages(output.get("messages", [])[-1:])] if isinstance(output, Mapping) else []
    return str(last[0].text) if last else plain(output)


def kind(
    name: str,
    graph: Pregel[Any, Any, Any, Any],
    *,
    cut_off: CutOff | Mapping[str, CutOff] = "doubt",
    input: Callable[[str], Any] | None = None,  # noqa: A002 - LangGraph's name
    reply: Callable[[Any], Any] = _last_words,
    context: Any = None,
    config: RunnableConfig | None = None,
    history: bool | Callable[[str], str] = True,
) -> type[GraphAgent]:
    """Make a compiled graph a kind of agents, one for each thread, for ``Participant(hosts=[...])``.

    They take `Say`, `Run`, `History` and `GetState`.

    Args:
        name: Of the kind. An agent's name is its ``thread_id``.
        graph: It is not changed. Of its checkpointer, only the serializer is used.
        cut_off: What happens to a tool call that was cut off; see `cleancut.adapters.CutOff`.
        input: Makes the graph's input of the text of a `Say`. Default: a user's message in ``messages``.
        reply: Makes the reply to a `Say` of the graph's output. Default: ``structured_response``, or the last text.
        context: The graph's runtime context, or a function that makes it of the turn's ``ctx``.
        config: For each run, as with ``{"recursion_limit": 100}``.
        history: As for `Agent`: False, or a function that takes the secrets out of a text.

    Raises:
        ValueError: The graph has something that is not supported. The text names it.
    """
    given, rules = graph, cut_off

    def context_of(ctx: Context) -> Any:
        return context(ctx) if inspect.isroutine(context) else context

    class Graph(GraphAgent, kind=name, history=history):
        graph, cut_off = given, rules

        @handler
        async def on_say(self, ctx: Context, say: Say) -> Any:
            if input is None and "messages" not in given.channels:
                raise Rejected(f"the graph of {name} has no messages: send it Run(input), or give kind() an input=")
            # After a run that was stopped. Models refuse a conversation in which a call has no result.
            results = [ToolMessage(UNKNOWN, tool_call_id=call, name=tool) for call, tool in self.open_calls.items()]
            said = {"messages": [*results, HumanMessage(say.text)]} if input is None else input(say.text)
            return reply(await self.run(ctx, said, context=context_of(ctx), config=config))

        @handler
        async def on_run(self, ctx: Context, run: Run) -> Any:
            made = context_of(ctx) if run.context is None else run.context
            return plain(await self.run(ctx, run.input, context=made, config=config))

    return Graph
