"""Converts a page's answer to the form that its question takes. A field that would be ignored is refused. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from cleancut.chat.errors import RequestError
from cleancut.chat.exchanges import parsed

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant import TranscriptItem


def answer_for(question: TranscriptItem, given: object) -> object:
    """Convert a yes or no, with its ``reason`` and ``editedArgs``. Any other answer is passed on unchanged.

    Raises:
        RequestError: The answer has a field that the question does not take.
    """
    fields = _fields_of(question.answer_schema or {}, question.answer_schema or {})
    if isinstance(given, bool):
        given = {"approved": given}
    if not isinstance(given, dict):
        return given
    if not isinstance(given.get("approved"), bool):
        _refuse(given.keys() - fields if fields else ())
        return given
    answer = {name: value for name, value in given.items() if value is not None or name not in {"reason", "editedArgs"}}
    match parsed(question.text):
        case {"action_requests": [*_]} as request:
            return _decisions(request, answer)
        case {"tool": _, "arguments": arguments} if "arguments" in fields:
            # The arguments are a text if they were too long to be shown in full.
            if "editedArgs" in answer and isinstance(arguments, dict):
                answer["arguments"] = answer.pop("editedArgs")
        case _:
            pass
    others = answer.keys() - {"approved", "reason"}
    if "approved" in fields:
        _refuse(others - fields)
        return answer
    if not others:
        return answer["approved"]  # code such as `if interrupt(...):` would take any object for a yes
    _refuse(others & {"editedArgs"})
    return given


def _refuse(fields: Iterable[str]) -> None:
    if names := sorted(fields):
        raise RequestError(422, f"This question cannot take {names[0][:60]!r}. Answer without it, or decline.")


def _fields_of(schema: dict[str, Any], root: dict[str, Any]) -> set[str]:
    """The properties of the objects that a schema accepts."""
    if "$ref" in schema:
        schema = root.get("$defs", {}).get(schema["$ref"].rpartition("/")[2], {})
    choices = (_fields_of(choice, root) for choice in schema.get("anyOf", ()))
    return set(schema.get("properties", ())).union(*choices)


def _decisions(request: Any, answer: dict[str, Any]) -> object:  # noqa: ANN401 - JSON
    """The answer for LangChain's ``HumanInTheLoopMiddleware``, which asks one question for all parallel calls."""
    _refuse(answer.keys() - {"approved", "reason", "editedArgs"})
    actions = request["action_requests"]
    decision: dict[str, Any] = {"type": "approve" if answer["approved"] else "reject"}
    if not answer["approved"] and answer.get("reason"):
        decision["message"] = str(answer["reason"])
    if answer["approved"] and "editedArgs" in answer:
        may_edit = all("edit" in config.get("allowed_decisions", ()) for config in request.get("review_configs", ()))
        if len(actions) != 1 or not may_edit or not isinstance(answer["editedArgs"], dict):
            _refuse(["editedArgs"])
        decision = {"type": "edit", "edited_action": {"name": actions[0]["name"], "args": answer["editedArgs"]}}
    return {"decisions": [decision] * len(actions)}
