"""Reads and writes the items of the Responses API, as plain data. Pure."""

# ruff: noqa: ANN401 - any item

from __future__ import annotations

import json
from typing import Any, Final

from cleancut.adapters import Attachment, Say

_LOCAL: Final = frozenset({"function_call", "custom_tool_call", "shell_call", "local_shell_call", "apply_patch_call"})
"""The calls that need an output."""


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
