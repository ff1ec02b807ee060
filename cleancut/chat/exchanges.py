"""Groups a transcript into *exchanges*: a user's message and the parts of its reply, as a page shows them. No I/O."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from cleancut.adapters import UNKNOWN
from protocol.calls import chat_message_id

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from participant import TranscriptItem

FAILED: Final = "This message could not be answered."
"""All that a browser learns about a failure. An error's own text may name paths, hosts or keys."""


@dataclass
class Part:
    """A text, a tool call with its arguments as `text`, or a question that is not about a visible call."""

    id: str
    text: str
    tool: str = ""
    result: str | None = None
    question: TranscriptItem | None = None
    declined: bool = False

    @property
    def is_bare_question(self) -> bool:
        """Whether it is only a question."""
        return self.question is not None and self.question.id == self.id

    def grows_into(self, other: Part) -> bool:
        """Whether a page can get from this part to the other one without discarding anything."""
        if not self.tool:
            return not other.tool and other.text.startswith(self.text)
        is_same_call = (self.id, self.tool, parsed(self.text)) == (other.id, other.tool, parsed(other.text))
        return is_same_call and self.result in {None, other.result}


@dataclass
class Exchange:
    """What one input has added to the conversation."""

    input: str
    id: str
    """The id of the user's message in the browser."""
    user: TranscriptItem | None = None
    parts: list[Part] = field(default_factory=list)
    ending: str = ""
    """``stopped`` or ``failed`` if the reply did not finish."""

    @property
    def questions(self) -> list[TranscriptItem]:
        """The open questions."""
        return [part.question for part in self.parts if part.question is not None]


def grows(shown: list[Part], wanted: list[Part]) -> bool:
    """Whether a page can get from `shown` to `wanted` by appending."""
    return len(shown) <= len(wanted) and all(map(Part.grows_into, shown, wanted))


def parsed(text: str) -> Any:  # noqa: ANN401 - any JSON
    """Parse a call's arguments. A model may have written invalid JSON, which stays a string."""
    try:
        return json.loads(text or "{}", parse_constant=str)
    except (ValueError, RecursionError):
        return text


def exchanges_of(items: Iterable[TranscriptItem], show_tool: Callable[[str], bool]) -> list[Exchange]:
    """Group items, leaving out the tools that the browser may not see."""
    exchanges: list[Exchange] = []
    calls: dict[str, Part] = {}
    for item in items:
        is_new_input = not exchanges or item.input not in {"", exchanges[-1].input}
        if is_new_input or item.role == "user":
            name = chat_message_id(item.input) if is_new_input else ""
            exchanges.append(Exchange(item.input, name or item.id))
        exchange = exchanges[-1]
        match item.role:
            case "user":
                exchange.user = item
            case "assistant":
                exchange.parts.append(Part(item.id, item.text))
            case "call" if show_tool(item.tool):
                calls[item.id] = Part(item.id, item.text, item.tool)
                exchange.parts.append(calls[item.id])
            case "result" if item.call_id in calls:
                # For the model, an interrupted call also lists the calls of its inner agents.
                calls[item.call_id].result = UNKNOWN if item.text.startswith(UNKNOWN) else item.text
                calls[item.call_id].declined = item.declined
            case "question" if item.call_id in calls:
                calls[item.call_id].question = item
            case "question":
                exchange.parts.append(Part(item.id, item.text, "question", question=item))
            case "stopped" | "failed":
                exchange.ending = item.role
            case _:
                pass
    return exchanges


def answer_for(question: TranscriptItem, given: object) -> object:
    """Convert a yes or no to the form that the question takes. Any other answer is passed on unchanged."""
    match given:
        case bool(approved):
            reason = ""
        case {"approved": bool(approved), **rest} if rest.keys() <= {"reason"}:
            reason = str(rest.get("reason") or "")
        case _:
            return given
    match parsed(question.text):
        case {"action_requests": [*actions]}:  # LangChain's HumanInTheLoopMiddleware
            decision = {"type": "approve" if approved else "reject"}
            if reason and not approved:
                decision["message"] = reason
            return {"decisions": [decision] * len(actions)}
        case _:
            pass
    if '"approved"' in json.dumps(question.answer_schema):
        return {"approved": approved, "reason": reason} if reason else {"approved": approved}
    # Code such as `if interrupt(...):` would take any object for a yes.
    return approved
