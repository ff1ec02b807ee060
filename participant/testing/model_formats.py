"""The Chat Completions, Responses and Messages wire formats, as far as `StandInModel` needs them. No I/O."""

# ruff: noqa: ANN401 - JSON

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

Json = dict[str, Any]


class Answer(NamedTuple):
    """A model response, independent of the wire format."""

    id: str
    model: str
    words: list[str]
    calls: list[tuple[str, str, Json]]
    """Id, tool and arguments."""


def _text(content: Any) -> str:
    if isinstance(content, list):
        return "".join(part.get("text", "") for part in content)
    return content or ""


def messages_of(body: Json) -> Iterator[tuple[str, str]]:
    """Role and text of each message of a request, in any of the formats."""
    if system := body.get("system") or body.get("instructions"):
        yield "system", _text(system)
    items: Any = body.get("messages", body.get("input", ()))
    for item in [{"role": "user", "content": items}] if isinstance(items, str) else items:
        role = item.get("role", "assistant")
        content = item.get("content")
        results = [part for part in content if part.get("type") == "tool_result"] if isinstance(content, list) else []
        yield from (("tool", _text(part.get("content"))) for part in results)
        if item.get("type") == "function_call_output":
            yield "tool", _text(item["output"])
        elif _text(content) or not results:
            yield "system" if role == "developer" else role, _text(content)


def tools_of(body: Json) -> dict[str, Json]:
    """The schema of each tool's arguments, by its name."""
    tools = (tool.get("function", tool) for tool in body.get("tools") or ())
    return {tool["name"]: tool.get("parameters") or tool.get("input_schema") or {} for tool in tools if "name" in tool}


def _chat(answer: Answer) -> tuple[Json, list[Json | str]]:
    calls = [
        {"id": key, "type": "function", "function": {"name": name, "arguments": json.dumps(arguments)}}
        for key, name, arguments in answer.calls
    ]
    head = {"id": f"chatcmpl-{answer.id}", "created": 1, "model": answer.model}
    usage = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}
    end = {"index": 0, "finish_reason": "tool_calls" if calls else "stop"}
    message = {"role": "assistant", "content": "".join(answer.words) or None} | ({"tool_calls": calls} if calls else {})
    deltas: list[Json] = [{"content": word} for word in answer.words]
    deltas += [{"tool_calls": [{"index": index, **call}]} for index, call in enumerate(calls)]
    deltas[0]["role"] = "assistant"
    chunk = {**head, "object": "chat.completion.chunk"}
    return {**head, "object": "chat.completion", "usage": usage, "choices": [{**end, "message": message}]}, [
        *({**chunk, "choices": [{"index": 0, "delta": delta, "finish_reason": None}]} for delta in deltas),
        {**chunk, "usage": usage, "choices": [{**end, "delta": {}}]},
        "[DONE]",
    ]


def _responses(answer: Answer) -> tuple[Json, list[Json | str]]:
    text = "".join(answer.words)
    part = {"type": "output_text", "text": text, "annotations": []}
    items: list[Json] = [{"type": "message", "id": f"msg_{answer.id}", "role": "assistant", "content": [part]}] * bool(
        text
    )
    items += [
        {"type": "function_call", "id": f"fc_{key}", "call_id": key, "name": name, "arguments": json.dumps(arguments)}
        for key, name, arguments in answer.calls
    ]
    items = [{**item, "status": "completed"} for item in items]
    usage = {
        "input_tokens": 1,
        "output_tokens": 1,
        "total_tokens": 2,
        "output_tokens_details": {"reasoning_tokens": 0},
        "input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0},
    }
    response = {
        "id": f"resp_{answer.id}",
        "object": "response",
        "created_at": 1,
        "model": answer.model,
        "status": "completed",
        "output": items,
        "usage": usage,
        "tools": [],
        "tool_choice": "auto",
        "parallel_tool_calls": True,
    }
    events: list[tuple[str, Json]] = [
        ("created", {"response": {**response, "status": "in_progress", "output": [], "usage": None}})
    ]
    for index, item in enumerate(items):
        at: Json = {"output_index": index, "item_id": item["id"]}
        empty: Json = {"content": []} if "content" in item else {"arguments": ""}
        events.append(
            ("output_item.added", {"output_index": index, "item": {**item, **empty, "status": "in_progress"}})
        )
        if "content" in item:
            at["content_index"] = 0
            events.append(("content_part.added", {**at, "part": {**part, "text": ""}}))
            events += [("output_text.delta", {**at, "delta": word, "logprobs": []}) for word in answer.words]
            events.append(("output_text.done", {**at, "text": text, "logprobs": []}))
            events.append(("content_part.done", {**at, "part": part}))
        else:
            events.append(("function_call_arguments.delta", {**at, "delta": item["arguments"]}))
            events.append(
                ("function_call_arguments.done", {**at, "name": item["name"], "arguments": item["arguments"]})
            )
        events.append(("output_item.done", {"output_index": index, "item": item}))
    events.append(("completed", {"response": response}))
    return response, [
        {"type": f"response.{kind}", "sequence_number": n, **rest} for n, (kind, rest) in enumerate(events)
    ]


def _messages(answer: Answer) -> tuple[Json, list[Json | str]]:
    blocks: list[Json] = [{"type": "text", "text": "".join(answer.words)}] if answer.words else []
    blocks += [{"type": "tool_use", "id": key, "name": name, "input": given} for key, name, given in answer.calls]
    usage = {"input_tokens": 1, "output_tokens": 1}
    end = {"stop_reason": "tool_use" if answer.calls else "end_turn", "stop_sequence": None}
    head = {"id": f"msg_{answer.id}", "type": "message", "role": "assistant", "model": answer.model, "usage": usage}
    events: list[Json | str] = [{"type": "message_start", "message": {**head, "content": [], **dict.fromkeys(end)}}]
    for index, block in enumerate(blocks):
        empty: Json = {"text": ""} if "text" in block else {"input": {}}
        deltas = [{"type": "text_delta", "text": word} for word in answer.words]
        if "input" in block:
            deltas = [{"type": "input_json_delta", "partial_json": json.dumps(block["input"])}]
        events.append({"type": "content_block_start", "index": index, "content_block": block | empty})
        events += [{"type": "content_block_delta", "index": index, "delta": delta} for delta in deltas]
        events.append({"type": "content_block_stop", "index": index})
    events += [{"type": "message_delta", "delta": end, "usage": usage}, {"type": "message_stop"}]
    return {**head, "content": blocks, **end}, events


FORMATS: Final[dict[str, Callable[[Answer], tuple[Json, list[Json | str]]]]] = {
    "completions": _chat,
    "responses": _responses,
    "messages": _messages,
}
"""By the last part of the path. Each gives the whole answer, and the events of its stream."""


def is_delta(event: Json | str) -> bool:
    """Whether an event of a stream brings a word, or a part of a tool call."""
    return isinstance(event, dict) and ("delta" in event or "choices" in event)
