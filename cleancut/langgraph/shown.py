"""Decodes the recorded results of a graph's steps into readable plain data for the history.

The blob format is described in `cleancut.langgraph.values`. No class is instantiated. Data from a custom serializer,
such as an encrypting one, is not decoded.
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
    """Return a node's writes by channel. Several writes to one channel become a list."""
    if isinstance(result, dict):  # it has stopped with a question
        return dict([result["outcome"]])
    _, writes, packed, *_ = result
    blobs = msgpack.decode(packed)
    written = dict[str, list[Any]]()
    for name, ref in writes:
        if not name.startswith(_STEERING):
            written.setdefault(name, []).append(_simplified(_loaded(ref, blobs)))
    return {name: values[0] if len(values) == 1 else values for name, values in written.items()}


def tool(outcome: bytes) -> Any:
    """What a tool has returned, or the question with which it has stopped."""
    status, value = _loaded(outcome, {})
    return _simplified(value) if status == "value" else {status: _simplified(value)}


def model(result: Any) -> Any:
    """Return a model's response. Stream chunks are joined, so that redaction finds a secret that spans them."""
    answer = _loaded(result, {})
    if isinstance(answer, dict):  # from a decision model
        return answer
    if not all(isinstance(chunk, dict) for chunk in answer):
        answers = [_simplified(message) for message, _ in answer[0]]
        return answers[0] if len(answers) == 1 else answers
    calls: dict[object, dict[str, str]] = {}
    for part in (piece for chunk in answer for piece in chunk["tool_call_chunks"]):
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
    """Decode a serialized object, which is ``[module, class, contents]``, to its contents."""
    match _decode(data):
        case [str(), str(), made_of, *_]:
            return made_of
        case _:
            return msgpack.Ext(code, bytes(data))


_decode: Final[Any] = msgpack.Decoder(ext_hook=_object).decode


def _simplified(value: Any) -> Any:
    """Replace each message in a value by its text and tool calls."""
    if isinstance(value, list):
        return list(map(_simplified, value))
    if not isinstance(value, dict):
        return value
    if "response_metadata" in value and value.get("type") in _MESSAGES:
        return _answer(_text(value), value.get("tool_calls") or ())
    return {key: _simplified(item) for key, item in value.items()}


def _text(message: dict[str, Any]) -> str:
    parts = message["content"] if isinstance(message["content"], list) else [message["content"]]
    return "".join(part if isinstance(part, str) else part.get("text", "") for part in parts)


def _answer(text: str, calls: Iterable[dict[str, Any]]) -> Any:
    shown = [{"tool": call["name"], "arguments": call["args"]} for call in calls]
    if not shown:
        return text
    return {"text": text, "calls": shown} if text else {"calls": shown}
