"""A request to a model and its answer as people read them in the history, whichever API it is."""

# ruff: noqa: ANN401 - any JSON

from __future__ import annotations

from typing import Any, Final

import msgspec

from cleancut.adapters.recording import answers

_WORDS: Final = frozenset({"content", "text", "response", "arguments", "partial_json"})


def asked(request: Any) -> str:
    """The words of the last message in a request's body."""
    fields = request if isinstance(request, dict) else {}
    said = next(filter(None, map(fields.get, ("messages", "input", "contents", "prompt"))), "")
    last = said[-1] if isinstance(said, list) else said
    return " ".join(_words(last.get("output", last) if isinstance(last, dict) else last, "text", [])).strip()


def answer(recorded: Any) -> Any:
    """Its words, and the names and arguments of its tool calls. An answer that has neither is shown whole.

    The events of a stream are put together, since a secret may lie in several of them.
    """
    found = answers.events(recorded["headers"].get("content-type", ""), recorded["body"]) or []
    events = [each for each in found if each is not answers.DONE]
    match events[-1]:
        case {"output": list(output)} | {"response": {"output": list(output)}} if output:
            events = [output]  # the Responses API repeats the request, and the last event repeats the others
    return "".join(_words(events, "", [])).strip() or (events[0] if len(events) == 1 else events)


def _words(part: Any, key: str, found: list[str]) -> list[str]:
    if isinstance(part, list):
        for each in part:
            _words(each, key, found)
    elif isinstance(part, dict) and key in {"input", "args"}:
        found.append(msgspec.json.encode(part).decode() if part else "")
    elif isinstance(part, dict):
        if isinstance(name := part.get("name"), str) and name:
            found.append(f"\n{name} ")
        for inner, each in part.items():
            if inner in _WORDS or type(each) in {list, dict}:
                _words(each, inner, found)
    elif isinstance(part, str) and key in _WORDS:
        found.append(part)
    return found
