"""Presents a conversation's lines as the items that its followers get (`protocol.following`)."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from cleancut.adapters.messages import Attachment, Line
from cleancut.adapters.results import ToolResult
from cleancut.adapters.tools import unfinished_in
from protocol.following import TranscriptItem, item_id

if TYPE_CHECKING:
    from cleancut.adapters.transcript import Shown, Transcript

_RECENT_STREAMS_MAX: Final = 16
"""Enough for an answer and the requests of the guardrails that judge it."""


class LineDetails(Struct, frozen=True, omit_defaults=True):
    """What followers need to know about a line, and `History` leaves out. Few lines have any."""

    text: str = ""
    """A user's text without the names of the `files`."""
    files: tuple[Attachment, ...] = ()
    ending: Literal["", "stopped", "failed"] = ""
    """Set on the last line of a reply that did not finish."""
    result: ToolResult | None = None
    """Set if a result is more than its line's text. An empty `ToolResult.text` stands for that text."""
    reasoning: str = ""
    """What the model thought after this line. The line that it leads to may not exist yet, or ever."""
    finish: str = ""
    waiting: bool = False
    unchecked: bool = False
    """This field and the next are those of a `TranscriptItem`."""
    answer: str = ""
    is_verbatim: bool = False
    """The result is the tool's own, although it has the words that stand in for a missing one."""


def _detailed(item: TranscriptItem, extra: LineDetails) -> list[TranscriptItem]:
    item = replace(item, finish=extra.finish, waiting=extra.waiting, unchecked=extra.unchecked, answer=extra.answer)
    if (result := extra.result) is not None:
        text = result.text or item.text
        item = replace(item, text=text, is_json=result.is_json, failed=result.failed, events=result.events)
    if item.role == "result" and not extra.is_verbatim:
        item = replace(item, unfinished=unfinished_in(item.text))
    if not extra.reasoning:
        return [item]
    return [item, TranscriptItem(item_id(item.id, "reasoning"), "reasoning", extra.reasoning, item.input)]


def _without_result(item: TranscriptItem) -> TranscriptItem:
    return replace(item, text="", is_json=False, failed=False, events=(), unfinished="", unchecked=True)


def items_of(
    lines: Iterable[Line], details: Mapping[str, LineDetails], *, detailed: bool = False
) -> list[TranscriptItem]:
    """Convert lines. Those of older releases have no ids, so they are identified and paired by position."""
    items = []
    unpaired: dict[str, list[str]] = {}
    for index, line in enumerate(lines):
        name = line.id or item_id("line", index)
        call_id = line.call_id
        if line.role == "call":
            call_id = name
            unpaired.setdefault(line.tool, []).append(name)
        elif line.role == "result" and (calls := unpaired.get(line.tool)):
            oldest = calls.pop(0)
            call_id = call_id or oldest
        extra = details[name] if name in details else LineDetails()
        files = tuple((file.name, file.media_type) for file in extra.files)
        text = extra.text if files else line.text
        items.append(
            TranscriptItem(
                name,
                line.role,
                text,
                line.input,
                line.speaker,
                line.tool,
                call_id,
                line.inner,
                files,
                declined=line.declined,
            )
        )
        if detailed:
            items += _detailed(items.pop(), extra)
        if extra.ending:
            items.append(TranscriptItem(item_id(name, "ending"), extra.ending, input=line.input))
    return items


def urls_in(details: Mapping[str, LineDetails], item: str) -> list[str]:
    """The URLs of an item's files."""
    return [file.url for file in details.get(item, LineDetails()).files]


class RunningExchange:
    """The live items of a turn. `Context.transcript` holds it."""

    def __init__(self, transcript: Transcript, *, streams: bool, checks_results_late: bool) -> None:
        self.transcript: Transcript | None = transcript
        self.written: list[Line] = []
        """Lines that have moved into the state, where followers see them only after the commit."""
        self.details: dict[str, LineDetails] = {}
        self.recent_streams: deque[Shown] = deque(maxlen=_RECENT_STREAMS_MAX)
        """The requests whose text can still be retracted."""
        self.pending_marks: set[str] = set()
        """See `cleancut.adapters.blocked`."""
        self.streams = streams
        """Whether the model's text is shown before the run has accepted it. A run may turn this off."""
        self.checks_results_late = checks_results_late
        """Whether a hook can block a tool's result after its call has ended. A run may turn this on."""

    @property
    def holds_results(self) -> bool:
        """Whether a result is shown only once the model has responded to it, or the run has returned."""
        return self.checks_results_late and not self.streams

    def items(self, *, details: bool = False) -> list[TranscriptItem]:
        """The turn's items so far."""
        lines: list[Line] = []
        extras = dict(self.details)
        if self.transcript is not None:
            transcript = self.transcript if self.streams else self.transcript.unchecked_removed()
            lines = transcript.describe(extras, live=True) if details else transcript.lines(live=True)
        if not self.streams:  # a guardrail may still change the text
            lines = [line for line in lines if line.role != "assistant"]
            extras = {name: replace(extra, reasoning="") for name, extra in extras.items()}
        items = items_of([*self.written, *lines], extras, detailed=details)
        if self.transcript is None or not self.holds_results:
            return items
        held = self.transcript.unread_result_ids()
        if not details:
            return [item for item in items if item.id not in held]
        return [_without_result(item) if item.id in held else item for item in items]

    def urls_of(self, item: str) -> list[str]:
        """See `urls_in`."""
        return urls_in(self.details, item)
