"""Presents a conversation's lines as the items that its followers get (`protocol.following`)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Literal

from msgspec import Struct

from cleancut.adapters.messages import Attachment, Line
from protocol.following import TranscriptItem, item_id

if TYPE_CHECKING:
    from cleancut.adapters.transcript import Transcript


class LineDetails(Struct, frozen=True, omit_defaults=True):
    """What followers need to know about a line, and `History` leaves out. Few lines have any."""

    text: str = ""
    """A user's text without the names of the `files`."""
    files: tuple[Attachment, ...] = ()
    ending: Literal["", "stopped", "failed"] = ""
    """Set on the last line of a reply that did not finish."""


def items_of(lines: Iterable[Line], details: Mapping[str, LineDetails]) -> list[TranscriptItem]:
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
        if extra.ending:
            items.append(TranscriptItem(item_id(name, "ending"), extra.ending, input=line.input))
    return items


def urls_in(details: Mapping[str, LineDetails], item: str) -> list[str]:
    """The URLs of an item's files."""
    return [file.url for file in details.get(item, LineDetails()).files]


class RunningExchange:
    """The live items of a turn. `Context.transcript` holds it."""

    def __init__(self, transcript: Transcript, *, streams: bool) -> None:
        self.transcript: Transcript | None = transcript
        self.written: list[Line] = []
        """Lines that have moved into the state, where followers see them only after the commit."""
        self.details: dict[str, LineDetails] = {}
        self._streams = streams

    def items(self) -> list[TranscriptItem]:
        """The turn's items so far."""
        lines = [] if self.transcript is None else self.transcript.lines(live=True)
        if not self._streams:  # a guardrail may still change the text
            lines = [line for line in lines if line.role != "assistant"]
        return items_of([*self.written, *lines], self.details)

    def urls_of(self, item: str) -> list[str]:
        """See `urls_in`."""
        return urls_in(self.details, item)
