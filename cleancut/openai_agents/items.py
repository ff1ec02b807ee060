"""Reads and builds items of OpenAI's Responses API as plain data. No I/O."""

# ruff: noqa: ANN401 - any item

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, Final

from openai.types.responses import Response, ResponseStreamEvent

from cleancut.adapters import Attachment, Say
from cleancut.openai_agents.pinned import construct_type

_LOCAL: Final = frozenset({"function_call", "custom_tool_call", "shell_call", "local_shell_call", "apply_patch_call"})
"""The calls that need an output."""
_WORDS: Final = {
    "output_text": ("output_text", "text"),
    "refusal": ("refusal", "refusal"),
    "reasoning_text": ("reasoning_text", "text"),
    "summary_text": ("reasoning_summary_text", "text"),
    "function_call": ("function_call_arguments", "arguments"),
    "custom_tool_call": ("custom_tool_call_input", "input"),
}
"""For each streamed item or part type: the prefix of its events, and the field that holds the complete text."""


def dumped(value: Any) -> Any:
    """An object of OpenAI's client as plain data."""
    return value.model_dump(mode="json", by_alias=True, exclude_unset=True) if hasattr(value, "model_dump") else value


def message_of(say: Say) -> dict[str, Any]:
    """The user's message."""

    def part(given: str | Attachment) -> dict[str, Any]:
        if isinstance(given, str):
            return {"type": "input_text", "text": given}
        picture = given.media_type.startswith("image/")
        inline = given.url.startswith("data:")
        if given.file_id:
            source = {"file_id": given.file_id}
        elif picture:
            source = {"image_url": given.url}
        else:
            source = {"file_data" if inline else "file_url": given.url}
        if picture:
            return {"type": "input_image", **source, "detail": given.detail or "auto"}
        return {"type": "input_file", **source, **({"filename": given.name or "file"} if inline else {})}

    return {"role": "user", "content": [part(content) for content in say.content] if say.parts else say.text}


def call_of(item: dict[str, Any]) -> tuple[str, str, str]:
    """A call's id, its tool, and its arguments as JSON."""
    arguments: object = next((item[key] for key in ("action", "operation", "operations", "input") if key in item), {})
    tool = item.get("name") or item["type"].removesuffix("_call" if item["type"] in _LOCAL else "")
    return item.get("call_id") or item.get("id") or "", tool, item.get("arguments") or json.dumps(arguments)


def text_of(item: dict[str, Any]) -> str:
    """Return the text of a tool call's output item."""
    output = item.get("output") or item.get("status") or ""
    if isinstance(output, str):
        return output
    return " ".join(
        part.get("text") or part.get("stdout", "") + part.get("stderr", "") or f"[{part.get('type', 'no output')}]"
        for part in output
    )


def reasoning_in(items: list[dict[str, Any]]) -> str:
    """The reasoning that a response discloses."""
    thoughts = (item.get("summary") or item.get("content") or () for item in items if item["type"] == "reasoning")
    return "".join(part.get("text", "") for parts in thoughts for part in parts)


def waits(call: dict[str, Any], answer: list[dict[str, Any]]) -> bool:
    """Whether a response item still needs an output. A hosted tool's output is already in the response."""
    return call["type"] in _LOCAL and not any(
        item["type"].endswith("_output") and item.get("call_id") == call["call_id"] for item in answer
    )


def output_for(call: dict[str, Any], text: str, *, ended: bool) -> dict[str, Any]:
    """Build a call's output item with this text. `ended` says whether the tool really finished."""
    output: dict[str, Any] = {"type": f"{call['type']}_output", "call_id": call["call_id"], "output": text}
    if call["type"] == "shell_call":
        output["output"] = [{"stdout": text, "stderr": "", "outcome": {"type": "exit", "exit_code": int(not ended)}}]
    return output | ({"status": "completed" if ended else "failed"} if call["type"] == "apply_patch_call" else {})


def events_of(response: Response) -> list[Any]:
    """Build the stream events for a recorded response, with each text as a single delta."""

    def of(whole: dict[str, Any], name: str, key: str, **position: Any) -> Iterator[tuple[str, dict[str, Any]]]:
        event_prefix, text_field = _WORDS.get(whole["type"], ("", ""))
        empty = {field: whole[field][:0] for field in (text_field, "summary", "content") if whole.get(field)}
        yield f"{name}.added", {**position, key: whole | empty}
        for field, inner in (("summary", "reasoning_summary_part"), ("content", "content_part")):
            for index, part in enumerate(whole.get(field) or () if whole["type"] in {"message", "reasoning"} else ()):
                yield from of(part, inner, "part", **position, **{f"{field}_index": index})
        if event_prefix:
            yield f"{event_prefix}.delta", {**position, "delta": whole[text_field]}
            yield f"{event_prefix}.done", {**position, text_field: whole[text_field]}
        yield f"{name}.done", {**position, key: whole}

    record = dumped(response)
    events = [("created", {"response": {"id": response.id, "output": []}})]
    for index, item in enumerate(record["output"]):
        events += of(item, "output_item", "item", output_index=index, item_id=item.get("id"))
    return [
        construct_type(
            type_=ResponseStreamEvent, value={"type": f"response.{name}", "sequence_number": number, **fields}
        )
        for number, (name, fields) in enumerate([*events, ("completed", {"response": record})])
    ]
