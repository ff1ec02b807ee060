"""Parses the response body of any model API, to find whether it is complete and how many tokens it used. No I/O."""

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
"""Matches the content types of streams."""
NEAR_END: Final = re.compile(
    rb'data: ?\[DONE\]|"(?:response\.(?:completed|incomplete)"|interaction\.completed?"|message_stop"|finishReason"'
    rb'|done": ?true|error": ?[{"]|image_(?:generation|edit)\.completed"|(?:speech\.audio|transcript\.text)\.done")'
)
"""Matches an event that makes a client treat the stream as finished."""
DONE: Final = {"type": "[DONE]"}
_EVENTS: Final = (b"data:", b"event:")
_UNREADABLE: Final = {"error": "a part of the answer cannot be read"}
_FAILED: Final = ("error", "failed", "cancelled", "response.failed", "response.error", "interaction.failed")
_LAST: Final = (
    "[DONE]",
    "message_stop",
    "response.completed",
    "response.incomplete",
    "interaction.complete",
    "interaction.completed",
    "image_generation.completed",
    "image_edit.completed",
    "speech.audio.done",
    "transcript.text.done",
)
_INTERMEDIATE_EVENTS: Final = (
    "response.",
    "interaction.",
    "message_",
    "content_block_",
    "ping",
    "image_generation.",
    "image_edit.",
    "speech.audio.",
    "transcript.text.",
)
_NESTED: Final = ("delta", "interaction", "response", "incomplete_details")
_FINISH_REASONS: Final = ("finish_reason", "finishReason", "stop_reason", "stopReason", "done_reason", "reason")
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
"""Each row lists the fields to add for one API: Chat Completions, Messages/Responses, Gemini (two), Bedrock, Ollama."""
_CACHED: Final = (
    "cached_tokens",
    "cache_read_input_tokens",
    "cachedContentTokenCount",
    "total_cached_tokens",
    "cacheReadInputTokens",
    "prompt_cache_hit_tokens",
)
_HAS_USAGE: Final = frozenset(
    {
        "prompt_tokens_details",
        "input_tokens_details",
        "usage",
        "usageMetadata",
        "message",
        "response",
        "interaction",
        "x_groq",
        "tokens",
    }
)
_TOKENS_MAX: Final = 10**12


class Reading(NamedTuple):
    """The result of parsing a response with status 200."""

    whole: bool
    """The response reports no error and, if it is a stream, includes its final event."""
    input_tokens: int
    output_tokens: int
    cached_tokens: int = 0


def read(content_type: str, body: bytes) -> Reading:
    """Parse a response. For an unknown API, only the syntax and the common error fields are checked."""
    documents = events(content_type, body)
    if documents is None:
        return Reading(bool(body.strip()) and "html" not in content_type, 0, 0)
    parts = [document for document in documents if isinstance(document, dict)]
    # Without ``alt=sse``, Gemini's stream is one list.
    ends = {*map(_ends, parts)} if STREAMS.search(content_type) or body.startswith((*_EVENTS, b"[")) else set()
    whole = bool(documents) and not any(map(_fails, parts)) and (True in ends or False not in ends)
    figures: dict[str, int] = {}
    for part in parts:
        _count(part, figures)
    input_tokens = max(sum(figures.get(name, 0) for name in row) for row in _INPUT)
    output_tokens = max(sum(figures.get(name, 0) for name in row) for row in _OUTPUT)
    if "prompt_tokens" in figures:  # some compatible servers count reasoning tokens only in the total
        output_tokens = max(output_tokens, figures.get("total_tokens", 0) - input_tokens)
    return Reading(whole, input_tokens, output_tokens, max(figures.get(name, 0) for name in _CACHED))


def reported_error(content_type: str, body: bytes) -> object:
    """The failure that an event of a stream reports, or None."""
    for event in events(content_type, body) or ():
        if isinstance(event, dict) and event is not _UNREADABLE and _fails(event):
            # The Responses API repeats the whole request beside the error.
            response = event.get("response")
            if isinstance(response, dict):
                return response.get("error") or event.get("type")
            return event.get("error") or event
    return None


def is_truncated(content_type: str, body: bytes) -> bool:
    """Whether a stream has ended with neither its last event nor an error."""
    return not read(content_type, body).whole and reported_error(content_type, body) is None


def is_readable(content_type: str, body: bytes) -> bool:
    """Whether a stream has any event that can be parsed."""
    return any(isinstance(event, dict) and event is not _UNREADABLE for event in events(content_type, body) or ())


def finish_reasons(content_type: str, body: bytes) -> list[str]:
    """The reasons that a response gives for its end."""
    return _texts_named(_FINISH_REASONS, events(content_type, body) or [])


def checkpoints(documents: list[Any]) -> list[str]:
    """Google's continuation tokens in a request or in a stream's events. A client may change their base64 alphabet."""
    tokens = _texts_named(("continuationToken", "continuation_token"), documents)
    return [token.replace("-", "+").replace("_", "/").rstrip("=") for token in tokens]


def _texts_named(names: tuple[str, ...], parts: list[Any]) -> list[str]:
    """Collect fields of the API itself. A tool's arguments may have fields with the same names."""
    texts = []
    for part in parts:
        if isinstance(part, dict):
            texts += [text for text in map(part.get, names) if text and isinstance(text, str)]
            inner = [*_choices(part, "choices"), *_choices(part, "candidates"), *map(part.get, _NESTED)]
            texts += _texts_named(names, inner)
    return texts


def events(content_type: str, body: bytes) -> list[Any] | None:
    """Return the JSON documents in a body, or None if it is neither JSON nor a stream."""
    if "amazon.eventstream" in content_type:
        return list(_frames(body))
    if "event-stream" in content_type or body.startswith(_EVENTS):
        return list(_sent_events(body))
    if (document := json_of(body, _UNREADABLE)) is _UNREADABLE:
        return (
            [json_of(line, _UNREADABLE) for line in body.splitlines() if line.strip()]
            if "json" in content_type
            else None
        )
    return document if document and isinstance(document, list) else [document]


def json_of(data: bytes, otherwise: Any) -> Any:
    """Parse JSON, or return `otherwise` if it is invalid."""
    # The standard parser is slower, but accepts NaN and lone surrogates, as clients do.
    for decode in (msgspec.json.decode, json.loads):
        try:
            return decode(data)
        except ValueError, RecursionError:
            continue
    return otherwise


def _sent_events(body: bytes) -> Iterator[Any]:
    data: list[bytes] = []
    for line in (*body.splitlines(), b""):
        if line.startswith(b"data:"):
            data.append(line[5:])
        elif line in {b"event: error", b"event:error"}:
            yield _UNREADABLE
        elif line.startswith(b"{"):  # Gemini aborts a stream with a bare JSON error.
            yield json_of(line, _UNREADABLE)
        elif data and not line:
            # Some servers leave out the empty line between two events.
            whole = json_of(b"\n".join(data), None)
            yield from filter(None, map(_event, data)) if whole is None else [whole]
            data = []


def _event(data: bytes) -> Any:
    text = data.strip()
    if text == b"[DONE]":
        return DONE
    return json_of(text, _UNREADABLE if text.startswith(b"{") else text)


def _frames(body: bytes) -> Iterator[Any]:
    """Parse Bedrock's stream. A frame is: total length, header length, checksum, headers, payload, checksum."""
    offset = 0
    while offset + 16 <= len(body):
        size, header_size = struct.unpack_from(">II", body, offset)
        start = offset + 12 + header_size
        if not start + 4 <= offset + size <= len(body) or b":message-type\x07\x00\x05event" not in body[offset:start]:
            break
        event = json_of(body[start : offset + size - 4], _UNREADABLE)
        offset = offset + size
        try:
            yield json_of(base64.b64decode(event["bytes"]), _UNREADABLE)
        except LookupError, TypeError, ValueError:  # The Converse API does not wrap its events.
            yield event
    if offset < len(body):
        yield _UNREADABLE


def _choices(event: dict[str, Any], name: str) -> list[dict[str, Any]]:
    items = event.get(name)
    return [item for item in items if isinstance(item, dict)] if isinstance(items, list) else []


def _fails(event: dict[str, Any]) -> bool:
    if event.get("error") or any(event.get(name) in _FAILED for name in ("type", "event_type", "object", "status")):
        return True
    if event.get("object") == "chat.completion" and "choices" in event and not event["choices"]:
        return True
    return any(choice.get("error") or choice.get("finish_reason") == "error" for choice in _choices(event, "choices"))


def _ends(event: dict[str, Any]) -> bool | None:
    """Whether this event completes a stream, or None if it belongs to no known API."""
    if "choices" in event:
        return any(choice.get("finish_reason") for choice in _choices(event, "choices"))
    if "candidates" in event or "promptFeedback" in event:
        blocked = "blockReason" in str(event.get("promptFeedback"))
        return blocked or any(candidate.get("finishReason") for candidate in _choices(event, "candidates"))
    if "done" in event:
        return bool(event["done"])
    if "stopReason" in event or "contentBlockIndex" in event:
        return "stopReason" in event
    kind = str(event.get("type") or event.get("event_type"))
    if kind in _LAST:
        return True
    return False if kind.startswith(_INTERMEDIATE_EVENTS) else None


def _count(part: dict[str, Any], figures: dict[str, int], depth: int = 3) -> None:
    """Collect token counts into `figures`. A stream's counts are cumulative, so the largest value is kept."""
    for name, value in part.items():
        if type(value) is int and figures.get(name, 0) < value < _TOKENS_MAX:
            figures[name] = value
        elif depth and name in _HAS_USAGE and isinstance(value, dict):
            _count(value, figures, depth - 1)
        elif depth and name == "iterations":
            # Anthropic's top-level figures leave out some iterations, such as compaction.
            totals: Counter[str] = Counter()
            for iteration in _choices(part, name):
                totals.update({key: tokens for key, tokens in iteration.items() if type(tokens) is int})
            _count(totals, figures, 0)
