"""The results of a graph's steps as people read them in the history. They are recorded as LangGraph serializes them.

No class is made from them. What another serializer has written, such as one that encrypts, stays as it is.
"""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from msgspec import msgpack

from cleancut.langgraph.values import children, parts_of

_AS_BEFORE: Final = "(as in the state)"
_MESSAGES: Final = ("ai", "human", "system", "tool", "AIMessageChunk")
_STEERING: Final = ("branch:", "join:", "__pregel_", "__no_writes__")
"""Channels by which LangGraph finds the next nodes."""


def node(result: Any) -> Any:
    """What a node has written, by channel. A channel that it has written twice has a list of both."""
    if isinstance(result, dict):  # it has stopped with a question
        return dict([result["outcome"]])
    _, writes, packed, *_ = result
    blobs, written = msgpack.decode(packed), dict[str, list[Any]]()
    for name, ref in writes:
        if not name.startswith(_STEERING):
            written.setdefault(name, []).append(_said(_loaded(ref, blobs)))
    return {name: each[0] if len(each) == 1 else each for name, each in written.items()}


def tool(outcome: bytes) -> Any:
    """What a tool has returned, or the question with which it has stopped."""
    how, what = _loaded(outcome, {})
    return _said(what) if how == "value" else {how: _said(what)}


def model(result: Any) -> Any:
    """The model's answer. That of a stream is put together, since a secret may lie in several of its chunks."""
    answer = _loaded(result, {})
    if isinstance(answer, dict):  # of a decision model
        return answer
    if not all(isinstance(each, dict) for each in answer):
        answers = [_said(message) for message, _ in answer[0]]
        return answers[0] if len(answers) == 1 else answers
    calls: dict[object, dict[str, str]] = {}
    for part in (each for chunk in answer for each in chunk["tool_call_chunks"]):
        call = calls.setdefault(part["index"], {"name": "", "args": ""})
        call.update({key: call[key] + (part[key] or "") for key in call})
    return _answer("".join(map(_text, answer)), calls.values())


def _loaded(ref: bytes, blobs: Mapping[bytes, bytes]) -> Any:
    if (blob := blobs.get(ref) if ref[:1] == b"#" else ref) is None:
        return _AS_BEFORE
    if blob[:1] == b"v":
        kind, _, data = parts_of(blob)
        return {b"msgpack": _decode, b"null": lambda _: None, b"bytes": bytes, b"bytearray": bytes}[kind](data)
    items = list(_items(blob, blobs))
    paired = blob[:1] == b"D" and len(items) % 2 == 0 and _AS_BEFORE not in items[::2]
    return dict(zip(items[::2], items[1::2], strict=True)) if paired else items


def _items(blob: bytes, blobs: Mapping[bytes, bytes]) -> Iterator[Any]:
    for ref in children(blob):
        yield from _items(blobs[ref], blobs) if blobs.get(ref, b"")[:1] == b"R" else [_loaded(ref, blobs)]


def _object(code: int, data: memoryview) -> Any:
    """An object is its module, its class, and what it is made of."""
    match _decode(data):
        case [str(), str(), made_of, *_]:
            return made_of
        case _:
            return msgpack.Ext(code, bytes(data))


_decode: Final[Any] = msgpack.Decoder(ext_hook=_object).decode


def _said(value: Any) -> Any:
    """A value in which each message is its text and its tool calls."""
    if isinstance(value, list):
        return list(map(_said, value))
    if not isinstance(value, dict):
        return value
    if "response_metadata" in value and value.get("type") in _MESSAGES:
        return _answer(_text(value), value.get("tool_calls") or ())
    return {key: _said(each) for key, each in value.items()}


def _text(message: dict[str, Any]) -> str:
    parts = message["content"] if isinstance(message["content"], list) else [message["content"]]
    return "".join(each if isinstance(each, str) else each.get("text", "") for each in parts)


def _answer(text: str, calls: Iterable[dict[str, Any]]) -> Any:
    made = [{"tool": each["name"], "arguments": each["args"]} for each in calls]
    return ({"text": text} if text else {}) | {"calls": made} if made else text
