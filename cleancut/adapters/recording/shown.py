"""Extracts readable text from the requests and responses of any model API, for display in the history."""

# ruff: noqa: ANN401 - any JSON

from __future__ import annotations

from typing import Any, Final

import msgspec

from cleancut.adapters.recording import answers

_WORDS: Final = frozenset({"content", "text", "response", "arguments", "partial_json"})


def asked(request: Any) -> str:
    """Return the text of the last message in a request body."""
    fields = request if isinstance(request, dict) else {}
    messages = next(filter(None, map(fields.get, ("messages", "input", "contents", "prompt"))), "")
    last = messages[-1] if isinstance(messages, list) else messages
    return " ".join(_words(last.get("output", last) if isinstance(last, dict) else last, "text", [])).strip()


def answer(recorded: Any) -> Any:
    """Return a response's text and its tool calls. A response with neither is returned as it is.

    Stream events are joined, because redaction would miss a secret that spans several of them.
    """
    documents = answers.events(recorded["headers"].get("content-type", ""), recorded["body"]) or []
    events = [event for event in documents if event is not answers.DONE]
    match events[-1]:
        case {"output": list(output)} | {"response": {"output": list(output)}} if output:
            events = [output]  # the Responses API repeats the request, and the last event repeats the others
    return "".join(_words(events, "", [])).strip() or (events[0] if len(events) == 1 else events)


def _words(part: Any, key: str, texts: list[str]) -> list[str]:
    if isinstance(part, list):
        for child in part:
            _words(child, key, texts)
    elif isinstance(part, dict) and key in {"input", "args"}:
        texts.append(msgspec.json.encode(part).decode() if part else "")
    elif isinstance(part, dict):
        if isinstance(name := part.get("name"), str) and name:
            texts.append(f"\n{name} ")
        for inner, child in part.items():
            if inner in _WORDS or type(child) in {list, dict}:
                _words(child, inner, texts)
    elif isinstance(part, str) and key in _WORDS:
        texts.append(part)
    return texts
