"""Reads and writes the items of the Responses API, as plain data. Pure."""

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
"""For the items and parts that come in pieces: the name of their events, and the field with the whole text."""


def dumped(value: Any) -> Any:
    """An object of OpenAI's client as plain data."""
    return value.model_dump(mode="json", by_alias=True, exclude_unset=True) if hasattr(value, "model_dump") else value


def message_of(say: Say) -> dict[str, Any]:
    """The user's message."""

    def part(given: str | Attachment) -> dict[str, Any]:
        if isinstance(given, str):
            return {"type": "input_text", "text": given}
        picture, inline = given.media_type.startswith("image/"), given.url.startswith("data:")
        source = {"file_id": given.file_id} if given.file_id else {"image_url" if picture else "file_data" if inline else "file_url": given.url}  # fmt: skip
        if picture:
            return {"type": "input_image", **source, "detail": given.detail or "auto"}
        return {"type": "input_file", **source, **({"filename": given.name or "file"} if inline else {})}

    return {"role": "user", "content": [part(each) for each in say.content] if say.parts else say.text}


def call_of(item: dict[str, Any]) -> tuple[str, str, str]:
    """A call's id, its tool, and its arguments as JSON."""
    given: object = next((item[key] for key in ("action", "operation", "operations", "input") if key in item), {})
    tool = item.get("name") or item["type"].removesuffix("_call" if item["type"] in _LOCAL else "")
    return item.get("call_id") or item.get("id") or "", tool, item.get("arguments") or json.dumps(given)


def text_of(item: dict[str, Any]) -> str:
    """Of a call's output."""
    output = item.get("output") or item.get("status") or ""
    if isinstance(output, str):
        return output
    return " ".join(each.get("text") or each.get("stdout", "") + each.get("stderr", "") or f"[{each.get('type', 'no output')}]" for each in output)  # fmt: skip


def waits(call: dict[str, Any], answer: list[dict[str, Any]]) -> bool:
    """Whether an item of a model's answer needs an output. That of a hosted tool is in the answer."""
    return call["type"] in _LOCAL and not any(each["type"].endswith("_output") and each.get("call_id") == call["call_id"] for each in answer)  # fmt: skip


def output_for(call: dict[str, Any], text: str, *, ended: bool) -> dict[str, Any]:
    """The output that gives a call this text. `ended`: the tool has returned it."""
    output: dict[str, Any] = {"type": f"{call['type']}_output", "call_id": call["call_id"], "output": text}
    if call["type"] == "shell_call":
        output["output"] = [{"stdout": text, "stderr": "", "outcome": {"type": "exit", "exit_code": int(not ended)}}]
    return output | ({"status": "completed" if ended else "failed"} if call["type"] == "apply_patch_call" else {})


def events_of(response: Response) -> list[Any]:
    """A stream that gives this recorded answer, with each text in one piece."""

    def of(whole: dict[str, Any], name: str, key: str, **place: Any) -> Iterator[tuple[str, dict[str, Any]]]:
        words, text = _WORDS.get(whole["type"], ("", ""))
        empty = {field: whole[field][:0] for field in (text, "summary", "content") if whole.get(field)}
        yield f"{name}.added", {**place, key: whole | empty}
        for field, inner in (("summary", "reasoning_summary_part"), ("content", "content_part")):
            for at, part in enumerate(whole.get(field) or () if whole["type"] in {"message", "reasoning"} else ()):
                yield from of(part, inner, "part", **place, **{f"{field}_index": at})
        if words:
            yield f"{words}.delta", {**place, "delta": whole[text]}
            yield f"{words}.done", {**place, text: whole[text]}
        yield f"{name}.done", {**place, key: whole}

    record = dumped(response)
    events = [("created", {"response": {"id": response.id, "output": []}})]
    for at, item in enumerate(record["output"]):
        events += of(item, "output_item", "item", output_index=at, item_id=item.get("id"))
    return [
        construct_type(type_=ResponseStreamEvent, value={"type": f"response.{name}", "sequence_number": at, **fields})
        for at, (name, fields) in enumerate([*events, ("completed", {"response": record})])
    ]
