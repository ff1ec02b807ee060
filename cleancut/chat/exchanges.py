"""Groups a transcript into *exchanges*: a user's message and the parts of its reply, as a page shows them. No I/O."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from cleancut.adapters import UNKNOWN
from cleancut.adapters.browser_tools import WANTS_BROWSER
from protocol.calls import chat_message_id
from protocol.following import item_id

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from participant import TranscriptItem

Event: TypeAlias = dict[str, Any]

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
    is_reasoning: bool = False
    step: int = 0
    """How many model responses with tool calls precede it."""
    is_asked: bool = False
    """A question is about this call, although the visitor may not see that question."""
    is_being_checked: bool = False
    """The call has ended, and a hook may still block its result."""
    waiting: bool = False
    """This field and the next ones are those of a `TranscriptItem`."""
    is_json: bool = False
    failed: bool = False
    events: tuple[str, ...] = ()

    @property
    def is_open_call(self) -> bool:
        """Whether it is a call that has not ended, and has no question for the visitor."""
        return bool(self.tool) and self.result is None and not (self.question or self.is_being_checked)

    @property
    def is_for_browser(self) -> bool:
        """Whether it is a call that the page has to run now."""
        return self.question is not None and wants_browser(self.question)

    def events_of(self, prefixes: tuple[str, ...]) -> list[Event]:
        """The events of these types that the tool has attached to its result, or has returned."""
        texts = [*self.events]
        if self.is_json and self.result and '"STATE_' in self.result:
            texts.append(self.result)
        events = (event for event in map(parsed, texts) if isinstance(event, dict))
        return [
            {name: value for name, value in event.items() if value is not None}
            for event in events
            if str(event.get("type")).startswith(prefixes)
        ]

    @property
    def is_bare_question(self) -> bool:
        """Whether it is only a question."""
        return self.question is not None and self.question.id == self.id

    def grows_into(self, other: Part) -> bool:
        """Whether a page can get from this part to the other one without discarding anything."""
        if not self.tool:
            return not other.tool and self.is_reasoning == other.is_reasoning and other.text.startswith(self.text)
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
    finish: str = ""
    """The `TranscriptItem.finish` of the last response."""
    is_running: bool = False

    @property
    def questions(self) -> list[TranscriptItem]:
        """The open questions."""
        return [part.question for part in self.parts if part.question is not None]


def grows(shown: list[Part], wanted: list[Part]) -> bool:
    """Whether a page can get from `shown` to `wanted` by appending."""
    return len(shown) <= len(wanted) and all(map(Part.grows_into, shown, wanted, strict=False))


def parsed(text: str) -> Any:  # noqa: ANN401 - any JSON
    """Parse a call's arguments. A model may have written invalid JSON, which stays a string."""
    try:
        return json.loads(text or "{}", parse_constant=str)
    except ValueError, RecursionError:
        return text


def wants_browser(question: TranscriptItem) -> bool:
    """Whether a question is the call of a browser tool."""
    asked = parsed(question.text)
    return isinstance(asked, dict) and asked.get("wants") == WANTS_BROWSER


def exchanges_of(
    items: Iterable[TranscriptItem], show_tool: Callable[[str], bool], is_visible: Callable[[TranscriptItem], bool]
) -> list[Exchange]:
    """Group items, leaving out the tools, questions, texts and reasoning that the browser may not see."""
    step = 0
    follows_result = False
    exchanges: list[Exchange] = []
    calls: dict[str, Part] = {}
    for item in items:
        is_new_input = not exchanges or item.input not in {"", exchanges[-1].input}
        if is_new_input or item.role == "user":
            name = chat_message_id(item.input) if is_new_input else ""
            exchanges.append(Exchange(item.input, name or item.id))
        exchange = exchanges[-1]
        if item.role in {"assistant", "reasoning", "call"}:
            step += follows_result
            exchange.finish = item.finish
        exchange.finish = item.finish or exchange.finish
        follows_result = item.role == "result"
        match item.role:
            case "user":
                exchange.user = item
            case "assistant" | "reasoning" if is_visible(item):
                exchange.parts.append(Part(item.id, item.text, is_reasoning=item.role == "reasoning", step=step))
            case "call" if show_tool(item.tool) and not item.unchecked:
                calls[item.id] = Part(item.id, item.text, item.tool, step=step, waiting=item.waiting)
                exchange.parts.append(calls[item.id])
            case "result" if item.call_id in calls and item.unchecked:
                calls[item.call_id].is_being_checked = True
            case "result" if item.call_id in calls:
                _set_result(calls[item.call_id], item)
            case "question" if item.call_id in calls:
                calls[item.call_id].is_asked = True
                calls[item.call_id].question = item if is_visible(item) else None
            case "question" if is_visible(item):
                exchange.parts.append(Part(item.id, item.text, "question", question=item))
            case "stopped" | "failed":
                exchange.ending = item.role
            case _:
                pass
        # A page that sees the call reads the answer there.
        if item.answer and item.call_id not in calls:
            exchange.parts.append(Part(item_id(item.id, "answer"), item.answer, step=step))
    return exchanges


def _set_result(call: Part, result: TranscriptItem) -> None:
    # For the model, an interrupted call also lists the calls of its inner agents.
    call.result = UNKNOWN if result.unfinished == "interrupted" else result.text
    call.failed = not result.declined and (result.failed or bool(result.unfinished))
    call.declined = result.declined
    call.is_json = result.is_json
    call.events = result.events
    call.waiting = False
