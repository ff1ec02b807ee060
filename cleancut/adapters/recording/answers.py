"""Reads the body of a model's answer, whichever API has given it: whether it is whole, and what it has used. Pure."""

# ruff: noqa: ANN401 - any JSON

from __future__ import annotations

import base64
import json
import re
import struct
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import msgspec

STREAMS: Final = re.compile(r"event-?stream|ndjson")
"""Content types."""
NEAR_END: Final = re.compile(
    rb'data: ?\[DONE\]|"(?:response\.(?:completed|incomplete)"|interaction\.completed?"|message_stop"|finishReason"'
    rb'|done": ?true|error": ?[{"])'
)
"""The event with which a client takes a stream for ended."""
DONE: Final = {"type": "[DONE]"}
_EVENTS: Final = (b"data:", b"event:")
_CUT: Final = {"error": "a part of the answer cannot be read"}
_FAILED: Final = ("error", "failed", "cancelled", "response.failed", "response.error", "interaction.failed")
_LAST: Final = ("[DONE]", "message_stop", "response.completed", "response.incomplete", "interaction.complete", "interaction.completed")  # fmt: skip
_GOES_ON: Final = ("response.", "interaction.", "message_", "content_block_", "ping")
_INPUT: Final = (
    ("prompt_tokens",),
    ("input_tokens", "cache_creation_input_tokens", "cache_read_input_tokens"),
    ("promptTokenCount", "toolUsePromptTokenCount"),
    ("total_input_tokens", "total_tool_use_tokens"),
    ("inputTokens", "cacheReadInputTokens", "cacheWriteInputTokens"),
    ("prompt_eval_count",),
)
_OUTPUT: Final = (
    ("completion_tokens",),
    ("output_tokens",),
    ("candidatesTokenCount", "thoughtsTokenCount"),
    ("total_output_tokens", "total_thought_tokens"),
    ("outputTokens",),
    ("eval_count",),
)
"""Each row is a sum: of Chat Completions, of Messages and Responses, of Gemini's two APIs, of Bedrock and of Ollama."""
_HAS_USAGE: Final = frozenset({"usage", "usageMetadata", "message", "response", "interaction", "x_groq", "tokens"})
_TOKENS_MAX: Final = 10**12


class Reading(NamedTuple):
    """What an answer with the status 200 says of itself."""

    whole: bool
    """It has no error, and a stream has come to its last event."""
    input_tokens: int
    output_tokens: int


def read(content_type: str, body: bytes) -> Reading:
    """Read an answer. Of an API that is not known, only the form and the usual marks of an error can be checked."""
    found = events(content_type, body)
    if found is None:
        return Reading(bool(body.strip()) and "html" not in content_type, 0, 0)
    parts = [each for each in found if isinstance(each, dict)]
    # Without ``alt=sse``, Gemini's stream is one list.
    ends = {*map(_ends, parts)} if STREAMS.search(content_type) or body.startswith((*_EVENTS, b"[")) else set()
    whole = bool(found) and not any(map(_fails, parts)) and (True in ends or False not in ends)
    figures: dict[str, int] = {}
    for each in parts:
        _count(each, figures)
    read, written = (max(sum(figures.get(name, 0) for name in row) for row in rows) for rows in (_INPUT, _OUTPUT))
    if "prompt_tokens" in figures:  # Some who speak Chat Completions have the thoughts only in the total.
        written = max(written, figures.get("total_tokens", 0) - read)
    return Reading(whole, read, written)


def reported_error(content_type: str, body: bytes) -> object:
    """The failure that an event of a stream reports, or None."""
    for event in events(content_type, body) or ():
        if isinstance(event, dict) and event is not _CUT and _fails(event):
            # The Responses API repeats the whole request beside the error.
            response = event.get("response")
            if isinstance(response, dict):
                return response.get("error") or event.get("type")
            return event.get("error") or event
    return None


def is_truncated(content_type: str, body: bytes) -> bool:
    """Whether a stream has ended with neither its last event nor an error."""
    return not read(content_type, body).whole and reported_error(content_type, body) is None


def events(content_type: str, body: bytes) -> list[Any] | None:
    """The documents in a body; None: it is neither JSON nor a stream."""
    if "amazon.eventstream" in content_type:
        return list(_frames(body))
    if "event-stream" in content_type or body.startswith(_EVENTS):
        return list(_sent_events(body))
    if (document := json_of(body, _CUT)) is _CUT:
        return [json_of(line, _CUT) for line in body.splitlines() if line.strip()] if "json" in content_type else None
    return document if document and isinstance(document, list) else [document]


def json_of(data: bytes, otherwise: Any) -> Any:
    """The document, or `otherwise` if it is none."""
    # Python's own reader is slower, but takes NaN and half of a surrogate pair, as clients do.
    for decode in (msgspec.json.decode, json.loads):
        try:
            return decode(data)
        except (ValueError, RecursionError):
            continue
    return otherwise


def _sent_events(body: bytes) -> Iterator[Any]:
    data: list[bytes] = []
    for line in (*body.splitlines(), b""):
        if line.startswith(b"data:"):
            data.append(line[5:])
        elif line in {b"event: error", b"event:error"}:
            yield _CUT
        elif line.startswith(b"{"):  # Gemini breaks off with a bare error.
            yield json_of(line, _CUT)
        elif data and not line:
            # Some servers leave out the empty line between two events.
            whole = json_of(b"\n".join(data), None)
            yield from filter(None, map(_event, data)) if whole is None else [whole]
            data = []


def _event(data: bytes) -> Any:
    return DONE if (text := data.strip()) == b"[DONE]" else json_of(text, _CUT if text.startswith(b"{") else text)


def _frames(body: bytes) -> Iterator[Any]:
    """Bedrock's stream. A frame has its length, that of its headers, a checksum, headers, payload and a checksum."""
    at = 0
    while at + 16 <= len(body):
        size, of_headers = struct.unpack_from(">II", body, at)
        start = at + 12 + of_headers
        if not start + 4 <= at + size <= len(body) or b":message-type\x07\x00\x05event" not in body[at:start]:
            break
        event, at = json_of(body[start : at + size - 4], _CUT), at + size
        try:
            yield json_of(base64.b64decode(event["bytes"]), _CUT)
        except (LookupError, TypeError, ValueError):  # Converse has its events as they are.
            yield event
    if at < len(body):
        yield _CUT


def _choices(event: dict[str, Any], name: str) -> list[dict[str, Any]]:
    found = event.get(name)
    return [each for each in found if isinstance(each, dict)] if isinstance(found, list) else []


def _fails(event: dict[str, Any]) -> bool:
    if event.get("error") or any(event.get(name) in _FAILED for name in ("type", "event_type", "object", "status")):
        return True
    if event.get("object") == "chat.completion" and "choices" in event and not event["choices"]:
        return True
    return any(each.get("error") or each.get("finish_reason") == "error" for each in _choices(event, "choices"))


def _ends(event: dict[str, Any]) -> bool | None:
    """Whether the answer is whole with this event of a stream; None: it is of no known API."""
    if "choices" in event:
        return any(each.get("finish_reason") for each in _choices(event, "choices"))
    if "candidates" in event or "promptFeedback" in event:
        blocked = "blockReason" in str(event.get("promptFeedback"))
        return blocked or any(each.get("finishReason") for each in _choices(event, "candidates"))
    if "done" in event:
        return bool(event["done"])
    if "stopReason" in event or "contentBlockIndex" in event:
        return "stopReason" in event
    kind = str(event.get("type") or event.get("event_type"))
    return True if kind in _LAST else False if kind.startswith(_GOES_ON) else None


def _count(part: dict[str, Any], figures: dict[str, int], depth: int = 3) -> None:
    """In a stream the figures grow, so the largest counts."""
    for name, each in part.items():
        if type(each) is int and figures.get(name, 0) < each < _TOKENS_MAX:
            figures[name] = each
        elif depth and name in _HAS_USAGE and isinstance(each, dict):
            _count(each, figures, depth - 1)
        elif depth and name == "iterations":
            # Anthropic's top-level figures leave out some iterations, such as compaction.
            totals: Counter[str] = Counter()
            for iteration in _choices(part, name):
                totals.update({key: tokens for key, tokens in iteration.items() if type(tokens) is int})
            _count(totals, figures, 0)
