"""Between a graph's messages, which are the model's memory, and the transcript.

The transcript is fed with *notes* on what nodes write, so it has no summary and no removal. A note is plain data, because a
node records those of its subgraphs: they do not run again with it.
"""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

import contextlib
import dataclasses
from collections import deque
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any, Final, TypeAlias

import msgspec
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage, convert_to_messages
from langgraph.types import Overwrite

from cleancut.adapters import UNKNOWN, Attachment, Say, current_transcript
from cleancut.adapters.transcript import Answer, Call, Transcript
from cleancut.langgraph.recent import Recent
from cleancut.langgraph.tuples import with_lists

Writes: TypeAlias = list[tuple[str, Any]]
Notes: TypeAlias = list[list[Any]]
MESSAGES: Final = ("messages", "__root__")
ANSWERED: Final = ["answered", "", ""]
"""A note that is not for the transcript: a person has answered an ``interrupt()``."""
_RESULT_CHARS_MAX: Final = 10_000
"""Of a call that is recorded with an error."""


def _plainer(value: Any) -> Any:
    if hasattr(value, "model_dump"):
        return value.model_dump()
    # What `StrOutputParser` gives is of a subclass of `str`.
    bases = ((str, str.__str__), (int, int), (float, float), (Mapping, dict), (deque, list))
    return next((make for cls, make in bases if isinstance(value, cls)), repr)(value)


def plain(value: Any) -> Any:
    """A value as plain data. What has no such form is shown as text."""
    return with_lists(msgspec.to_builtins(value, enc_hook=_plainer, builtin_types=(bytes,)))


def as_json(arguments: Any) -> str:
    """A tool's arguments, for people."""
    return msgspec.json.encode(plain(arguments)).decode()


def messages_in(items: Iterable[Any]) -> Iterator[BaseMessage]:
    """Those that are messages, in any of LangChain's forms."""
    for item in items:
        with contextlib.suppress(ValueError, NotImplementedError, KeyError):
            yield from convert_to_messages([item])


def message_of(say: Say) -> HumanMessage:
    """The user's message, with its files."""

    def block(part: str | Attachment) -> dict[str, Any]:
        if isinstance(part, str):
            return {"type": "text", "text": part}
        sort, (head, _, data) = part.media_type.partition("/")[0], part.url.partition(",")
        if sort == "image" and part.url:
            return {"type": "image_url", "image_url": {"url": part.url} | ({"detail": part.detail} if part.detail else {})}  # fmt: skip
        found = {"file_id": part.file_id, "base64" if head[:5] == "data:" else "url": data if head[:5] == "data:" else part.url}  # fmt: skip
        found |= {"mime_type": part.media_type, "filename": part.name}
        return {"type": sort if sort in {"image", "audio", "video"} else "file"} | {k: v for k, v in found.items() if v}

    return HumanMessage([*map(block, say.content)] if say.parts else say.text)


@dataclasses.dataclass(eq=False)
class Part:
    """A superstep, or a node, tool or request below it."""

    path: str = ""
    outer: Part | None = None
    parts: list[Part] = dataclasses.field(default_factory=list)
    """Until it has ended."""
    writes: Iterable[tuple[str, Any]] = ()
    """Once it has ended."""
    sent: Writes | None = None
    """Only of a tool: what it has written to the graph's state so far."""
    shares: Container[str] = ()
    """Only of a tool: the values of the state that it is known to take over from a run inside it."""
    notes: Notes = dataclasses.field(default_factory=list)
    held: list[Any] = dataclasses.field(default_factory=list)
    """The messages, timers and outputs that it holds back."""
    settled: list[Any] = dataclasses.field(default_factory=list)
    """Those of them that finished parts have sent."""
    answers: int = 0
    """How often it has started again after an ``interrupt()``."""
    just_answered: bool = False
    """An ``interrupt()`` has returned, and no part has begun since."""

    def begin(self, name: str) -> Part:
        """A new part of this one."""
        self.parts.append(part := Part(f"{self.path}/{name}".strip("/"), self))
        self.just_answered = False
        return part

    def end(self, writes: Iterable[tuple[str, Any]], notes: Notes) -> None:
        """`notes` are for the record of the node around it."""
        self.parts, self.writes = [], writes
        if self.outer is not None:
            self.outer.notes += notes

    def done(self) -> Iterator[tuple[str, Any]]:
        """What finished parts have written."""
        for part in self.parts:
            # The messages of a subgraph may be its own, so they come from the transcript.
            yield from (each for each in part.writes if self.outer is None or each[0] not in MESSAGES)
            yield from (each for each in part.done() if part.sent is None or each[0] in part.shares)


def list_in(channels: Mapping[str, Any], name: str) -> list[Any]:
    """A channel's value if that is a list, or else an empty one."""
    found = name in channels and channels[name].is_available() and channels[name].get()
    return found if isinstance(found, list) else []


def notes_of(writes: Writes, channels: Mapping[str, Any], state: str, recent: Recent, *, users: bool = False) -> Notes:
    """What is new in these writes. `state` names the superstep, and `users` says that the user's words count, too."""
    notes: Notes = []
    for name, value in writes:
        if name not in MESSAGES or (name == "__root__" and not isinstance(value, list | BaseMessage)):
            continue
        new = value.value if isinstance(value, Overwrite) else value
        old, new = list_in(channels, name), new if isinstance(new, list) else [new]
        new = [*messages_in(new[len(old) :] if new[: len(old)] == old else new)]
        known = recent.by_id(old)
        # What takes the place of other messages is a summary, in whichever role.
        adds = not isinstance(value, Overwrite) and all(each.type != "remove" for each in new)
        for each in new:
            if (before := known.get(each.id)) is not None:
                notes += (
                    [["edit", each.id, str(each.text)]] if each.type == "ai" and before.content != each.content else []
                )
            elif isinstance(each, ToolMessage):
                notes.append(["result", each.tool_call_id, str(each.text), each.name or ""])
            elif isinstance(each, AIMessage):
                calls = [[call["id"] or "", call["name"], as_json(call["args"])] for call in each.tool_calls]
                notes.append(["answer", each.id or f"{state} {each.text} {calls}"[:200], str(each.text), calls])
            elif isinstance(each, HumanMessage) and users and adds and "lc_source" not in each.additional_kwargs:
                notes.append(["user", "", str(each.text)])
    return notes


def calls_so_far() -> Notes:
    """The calls of the open transcript that may have acted. Without its result, one counts as not known."""
    notes: Notes = []
    written = current_transcript()
    for call in (each for each in written.done() if written.find(each.id) is each):
        notes += [["call", call.id, call.arguments, call.tool], ["made", call.id, ""]]
        if call.result is not None and len(call.result) <= _RESULT_CHARS_MAX:
            notes.append(["result", call.id, call.result, call.tool])
    return notes


def notes_of_nested_runs(transcripts: list[Transcript], prefix: str) -> Notes:
    """The tool calls of other frameworks' runs in a node, as calls of the node itself. `prefix` makes ids unique."""
    notes: Notes = []
    calls = (call for transcript in transcripts for call in transcript.done())
    for number, call in enumerate(calls):
        key = f"~{prefix} {number}"
        notes += [["call", key, call.arguments, call.tool], ["made", key, ""]]
        if call.result is not None:
            notes.append(["result", key, call.result, call.tool])
    return notes


def add_notes(notes: Notes) -> Notes:
    """Write them into the transcript. What is there already is not added again."""
    written = current_transcript()
    answers = {each.id: each for each in written.entries if isinstance(each, Answer)}

    def answered(key: str, text: str, calls: list[Any]) -> None:
        """As `Transcript.answered`, which would search all answers for each message of a long input."""
        written.forget_whole_words()
        if key not in answers:
            answers[key] = Answer(text, [Call(*each) for each in calls], key)
            written.entries.append(answers[key])

    for what, key, text, *more in notes:
        if what == "user":
            written.said(text)
        elif what == "result":
            written.ended(key, text, *more)
        elif what == "edit" and key in answers:  # a guardrail has taken something out
            answers[key].text = text
        elif what == "answer":  # a node that runs its model's calls by itself has noted them
            answered(key, text, [each for each in more[0] if each[0] not in answers])
        elif what == "made" and (call := written.find(key)) is not None:
            call.begun = True
        elif what == "call" and (call := written.find(key)) is not None:  # a person has edited it
            call.arguments = text
        elif what == "call":
            answered(key, "", [(key, more[0], text)])
    return notes


def closed(messages: list[Any], answers: list[Answer]) -> list[Any]:
    """The model's memory with all that the closed transcript has. Models refuse one in which a call has no result."""
    if messages and not isinstance(messages[-1], BaseMessage):  # the graph keeps them in a form of its own
        return messages
    calls, end = {call.id: call for each in answers for call in each.calls}, len(messages)
    while end and isinstance(messages[end - 1], ToolMessage):
        end -= 1
    results = {each.tool_call_id: each for each in messages[end:]}
    for asked in getattr(messages[end - 1], "tool_calls", ()) if end else ():
        call, given = calls.get(key := asked["id"]), results.get(key)
        if given is None:
            results[key] = ToolMessage(call.outcome() if call else UNKNOWN, tool_call_id=key, name=asked["name"])  # fmt: skip
        elif call and (call.reworded or not isinstance(given.content, str)):  # a picture may be too large, too
            results[key] = given.model_copy(update={"content": call.result or "(left out)"})
    memory = [*messages[:end], *results.values()]
    start = next((at for at in reversed(range(end)) if isinstance(memory[at], HumanMessage)), 0)
    had = [each for each in memory[start:] if isinstance(each, AIMessage)]
    texts, ids = {each.text for each in had}, {call["id"] for each in had for call in each.tool_calls}
    for answer in answers:
        # A call that the node's own code has made, and no model, has an id of Cleancut's.
        new = [call for call in answer.calls if call.id not in ids and call.id[:1] != "~"]
        if new or (answer.text and answer.text not in texts):
            asked = [{"id": call.id, "name": call.tool, "args": msgspec.json.decode(call.arguments)} for call in new]
            memory.append(AIMessage(answer.text * (answer.text not in texts), tool_calls=asked))
            memory += [ToolMessage(call.outcome(), tool_call_id=call.id, name=call.tool) for call in new]
    return memory
