"""Which answers of a model are whole, what they have used, and which requests look like a model's."""

import base64
import json
import struct
import zlib

import pytest

from cleancut.adapters.keys import hide_keys, without_keys
from cleancut.adapters.recording.answers import read
from cleancut.adapters.recording.requests import looks_like_model_request
from participant.testing.model_formats import FORMATS, Answer


def sent(events):
    return "text/event-stream", "".join(f"data: {json.dumps(event)}\r\n\r\n" for event in events).encode()


def lines(events):
    return "application/x-ndjson", "".join(f"{json.dumps(event)}\n" for event in events).encode()


def listed(events):
    return "application/json", json.dumps(events, indent=1).encode()


def frame(payload, kind=b"event"):
    headers = b"\x0d:message-type\x07" + struct.pack(">H", len(kind)) + kind
    data = json.dumps(payload).encode()
    headers += b"\x0b:event-type\x07\x00\x05chunk"
    head = struct.pack(">II", 16 + len(headers) + len(data), len(headers))
    whole = head + struct.pack(">I", zlib.crc32(head)) + headers + data
    return whole + struct.pack(">I", zlib.crc32(whole))


def framed(events):
    return "application/vnd.amazon.eventstream", b"".join(map(frame, events))


def wrapped(events):
    return framed({"bytes": base64.b64encode(json.dumps(event).encode()).decode()} for event in events)


CHAT, RESPONSES, MESSAGES = (make(Answer("1", "m", ["a ", "b"], []))[1] for make in FORMATS.values())
GEMINI = [{"candidates": [{"content": {}}]}, {"candidates": [{"finishReason": "STOP"}]}]


@pytest.mark.parametrize(
    ("form", "events"),
    [
        (sent, CHAT[:-1]),
        (sent, RESPONSES),
        (sent, MESSAGES),
        (wrapped, MESSAGES),
        (sent, GEMINI),
        (listed, GEMINI),
        (sent, [{"event_type": "interaction.created"}, {"event_type": "interaction.completed"}]),
        (lines, [{"response": "a", "done": False}, {"done": True}]),
        (framed, [{"contentBlockIndex": 0, "delta": {}}, {"stopReason": "end_turn"}]),
    ],
)
def test_a_stream_is_whole_only_with_its_last_event_and_without_an_error(form, events):
    kind, body = form(events)
    assert read(kind, body).whole
    assert not any(read(*form(events[:count])).whole for count in range(1, len(events)))
    assert not any(read(kind, body[:size]).whole for size in range(len(body.rstrip())))
    assert not read(*form([*events[:-1], {**events[-1], "error": {"message": "gone"}}])).whole


@pytest.mark.parametrize(
    ("kind", "body", "whole"),
    [
        (*listed({"object": "response", "status": "failed", "error": None}), False),
        (*listed({"object": "response", "status": "incomplete", "error": None}), True),
        (*listed({"object": "chat.completion", "choices": None}), False),
        (*listed({"choices": [{"finish_reason": "error"}]}), False),
        (*listed({"choices": [{"message": {"content": '{"error": "mine"}'}, "logprobs": float("nan")}]}), True),
        (*sent([{"type": "response.mcp_call.failed"}, {"type": "response.completed"}]), True),
        (*sent([{"type": "response.failed"}, {"type": "response.completed"}]), False),
        (*sent([{"promptFeedback": {"blockReason": "SAFETY"}}]), True),
        (*sent([{"token": "of an API that is not known"}]), True),
        ("text/event-stream", b'data: {"choices": []}\ndata: [DONE]\n', True),
        ("text/event-stream", b": still working\n\n", False),
        ("text/plain", b'data: {"choices": []}\n\n', False),
        ("text/html", b"<p>Please log in", False),
        ("audio/mpeg", b"\xff\xfb", True),
        (framed([])[0], wrapped(MESSAGES)[1] + frame({"message": "gone"}, b"exception"), False),
    ],
)
def test_failures_after_status_200_are_detected(kind, body, whole):
    assert read(kind, body).whole is whole


@pytest.mark.parametrize(
    "events",
    [
        [{"usage": {"prompt_tokens": 111, "cache_read_input_tokens": 100, "completion_tokens": 22}}],
        [{"usage": {"prompt_tokens": 111, "completion_tokens": 2, "total_tokens": 133}}],
        [
            {
                "response": {
                    "usage": {"input_tokens": 111, "input_tokens_details": {"cached_tokens": 9}, "output_tokens": 22}
                }
            }
        ],
        [
            {
                "message": {
                    "usage": {"input_tokens": 1, "cache_creation_input_tokens": 10, "cache_read_input_tokens": 100}
                }
            },
            {"content_block": {"input": {"input_tokens": 999}}, "usage": {"input_tokens": 1, "output_tokens": 22}},
        ],
        [{"usageMetadata": {"promptTokenCount": 111, "candidatesTokenCount": 2, "thoughtsTokenCount": 20}}],
        [{"usage": {"total_input_tokens": 111, "total_output_tokens": 2, "total_thought_tokens": 20}}],
        [{"usage": {"inputTokens": 11, "cacheReadInputTokens": 100, "outputTokens": 22}}],
        [{"prompt_eval_count": 111, "eval_count": 22}],
    ],
)
def test_each_token_counts_once(events):
    assert read(*sent(events))[1:3] == (111, 22)


@pytest.mark.parametrize(
    ("path", "body", "looks"),
    [
        ("/model/m/converse", None, True),
        ("/ask", {"messages": [{"role": "user"}]}, True),
        ("/v1/images/generations", {"model": "m", "prompt": "a cat"}, True),
        ("/v1/messages/count_tokens", {"model": "m", "messages": []}, False),
        ("/cars", {"model": "T"}, False),
        ("/messages", {"messages": [{"to": "ann"}]}, False),
    ],
)
def test_model_requests_are_recognized(path, body, looks):
    assert looks_like_model_request(path, json.dumps(body).encode()) is looks


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("https://ann:word@host/a?alt=sse&api_key=one", "https://ann:[hidden]@host/a?alt=sse&api_key=[hidden]"),
        ("Your api key: ****abcd is invalid", "Your api key: [hidden] is invalid"),
        ("Illegal header value b'dummy\\n'", "Illegal header value b'[hidden]'"),
        ("a task-with-a-very-long-name has **no** key", "a task-with-a-very-long-name has **no** key"),
    ],
)
def test_api_keys_are_redacted(text, shown):
    assert without_keys(text, set()) == shown


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("Incorrect API key provided: 0a1b2c3d4e5f60718293a4b5.", "Incorrect API key provided: [hidden]."),
        ("Received api_key = gsk_0a1b2c3d4e5f60718293a4b5", "Received api_key = [hidden]"),
        ("Invalid API key (request req_0a1b2c3d4e5f60718293a4b5)", None),
        ("This API key lacks organization_level_permissions", None),
        ("The file 0a1b2c3d4e5f60718293a4b5 is not visible to this API key", None),
    ],
)
def test_an_unknown_key_that_an_error_quotes_is_redacted(text, shown):
    error = RuntimeError(text)
    hide_keys(error)
    assert str(error) == (shown or text)
