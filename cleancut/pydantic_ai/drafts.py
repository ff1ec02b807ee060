"""Removes the answers that a validator or a hook has refused from a run's messages. No I/O."""

from __future__ import annotations

from collections.abc import Container, Sequence
from itertools import pairwise
from typing import Any

from pydantic_ai import ModelMessage, ModelResponse, TextPart, ThinkingPart, ToolCallPart

from cleancut.adapters.transcript import WITHHELD


def refusals_in(message: ModelMessage, output_tools: Container[str]) -> list[Any]:
    """The parts of a request that ask for another answer. A retry of an ordinary tool is none."""
    refusals = []
    for part in message.parts:
        # Older versions have only "retry-prompt".
        is_retry = part.part_kind in {"retry-prompt", "retry-feedback"} or getattr(part, "outcome", "") == "retried"
        tool = getattr(part, "tool_name", None)
        if is_retry and (tool is None or tool in output_tools):
            refusals.append(part)
    return refusals


def withhold_drafts(messages: Sequence[ModelMessage], output_tools: Container[str]) -> None:
    """Blank each refused response in place. So is the reason for its refusal, which often quotes it."""
    for response, request in pairwise(messages):
        refusals = refusals_in(request, output_tools)
        if refusals and response.kind == "response":
            withhold(response, output_tools)
            for refusal in refusals:
                refusal.content = WITHHELD


def withhold(response: ModelResponse, output_tools: Container[str]) -> None:
    """Remove a response's text and structured output in place. Its tool calls stay."""
    kept = []
    for part in response.parts:
        if isinstance(part, TextPart):
            continue
        # Providers refuse a tool call without the reasoning that has led to it.
        if isinstance(part, ThinkingPart) and not response.tool_calls:
            continue
        if isinstance(part, ToolCallPart) and part.tool_name in output_tools:
            part.args = "{}"
        kept.append(part)
    response.parts = kept or [TextPart(WITHHELD)]
