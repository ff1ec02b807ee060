"""Following a transcript: its items, a follower's position, and the update from one to the other. No I/O.

A transcript has *saved* items, which only an undo or a rollback changes, and then the *live* items of the running turn.
A position describes what a follower has: one checksum for the saved items, and the id, length and checksum of each live
one. Any host can compute the next update from that alone, so crashes and handovers need no rules of their own.
"""

# ruff: noqa: RUF012 - msgspec copies empty defaults

import re
from collections.abc import Sequence
from typing import Any, Final, Literal, TypeAlias
from zlib import crc32

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from protocol.calls import FOLLOW_TYPE
from protocol.json_struct import FrozenJsonStruct
from protocol.limits import FOLLOW_PAGE_CHARS

_POSITION: Final = re.compile(r"\d{1,10}\.\d{1,10}\.\d{1,10}(~[0-9a-z]{1,64}\.\d{1,10}\.\d{1,10}\.[01])*")


Unfinished: TypeAlias = Literal["", "interrupted", "not-made"]


class TranscriptItem(FrozenJsonStruct, frozen=True, omit_defaults=True):
    """One entry of a transcript, as ``follow`` delivers it."""

    id: str
    """The same while it is streamed, once it is saved, and after a crash. For a question, the id that answers it."""
    role: Literal["user", "assistant", "call", "result", "question", "progress", "reasoning", "stopped", "failed"]
    """``progress`` is text that a conversation streams but does not save. The last two end an unfinished reply."""
    text: str = ""
    """For a call, its arguments as JSON. For a question, the question as JSON."""
    input: str = ""
    """The token of the input that caused it, as ``undo`` takes it."""
    speaker: str = ""
    """The framework's agent or node that produced the text, if known."""
    tool: str = ""
    call_id: str = ""
    """The `id` of the tool call that this item is, or is the result of, or asks about."""
    inner: bool = False
    """It comes from an agent that runs inside a tool, or that this agent has called."""
    files: tuple[tuple[str, str], ...] = ()
    """The name and media type of each file that a chat endpoint has attached to a user's message."""
    answer_schema: dict[str, Any] | None = None
    """For a question, the JSON Schema of its answer, if it has one."""
    declined: bool = False
    """For a result: the call was not made, because its approval was declined."""
    is_json: bool = False
    """For a result: `text` is the JSON of a value. This field and the next ones need ``details=True``."""
    failed: bool = False
    """For a result: `text` describes an error."""
    events: tuple[str, ...] = ()
    """For a result: the JSON of the events that the tool has attached for a page."""
    waiting: bool = False
    """For a call: its tool has not started yet."""
    finish: str = ""
    """``length``, ``content-filter`` or ``other`` if the model's response was cut short here."""
    unchecked: bool = False
    """In a conversation that does not stream: a model's text or a typed answer's call is not the answer that the run
    has accepted, or a result is left out because a hook may still block it."""
    answer: str = ""
    """On the last item of a reply: the run's answer, if that is not a model's text. A typed one is JSON."""
    unfinished: Unfinished = ""
    """For a result: the tool has not returned `text`, because its call was ``interrupted`` or ``not-made``."""


class TranscriptUpdate(FrozenJsonStruct, frozen=True, omit_defaults=True):
    """What has changed in a transcript. `apply` shows how to use it."""

    position: str
    """Pass it as ``after=`` to continue from here, in any process."""
    reset: bool = False
    """Discard all items, because an undo or a rollback has changed saved ones."""
    discard: tuple[str, ...] = ()
    """The ids of items to discard: text that a crash has voided, or questions that are no longer open."""
    appended: dict[str, str] = {}
    """More text for known items, by id."""
    added: tuple[tuple[int, TranscriptItem], ...] = ()
    """New items, each with its index in the transcript."""
    pending: tuple[str, ...] = ()
    """The tokens of the inputs that the agent has not finished, starting with the running one."""
    more: bool = False
    """The transcript is long, and its next part follows at once."""
    live_only: bool = False
    """With ``details=True``: the agent is not a conversation, so it saves no items."""

    def apply(self, items: list[TranscriptItem]) -> None:
        """Bring a list that has all earlier updates up to date."""
        if self.reset:
            items.clear()
        discarded = set(self.discard)
        items[:] = [item for item in items if item.id not in discarded]
        for index, item in enumerate(items):
            if item.id in self.appended:
                items[index] = replace(item, text=item.text + self.appended[item.id])
        for index, item in self.added:
            items.insert(index, item)


class Follow(msgspec.Struct, frozen=True):
    """A read that every agent answers with an encoded `TranscriptUpdate`."""

    __cleancut_message__ = (FOLLOW_TYPE, 1, ())
    after: str = ""
    inner: bool = False
    wait: bool = False
    """Delay the answer for a few seconds, or until something changes."""
    files_of: str = ""
    """Instead, return the URLs of the files of the item with this id."""
    details: bool = False
    reply_to: str = ""
    """Instead, return the state, the reply and the streamed text of the call with this token, as JSON."""


def item_id(*parts: object) -> str:
    """Derive an item's id from values that are the same on every replay."""
    return blake3(msgspec.msgpack.encode(parts)).hexdigest(length=8)


def check_position(position: str) -> None:
    """Raise `ValueError` unless this is empty or a `TranscriptUpdate.position`."""
    if position and not _POSITION.fullmatch(position):
        raise ValueError(f"{position[:60]!a} is not a transcript position. Pass the position of an update, or ''")


def _checksum(item: TranscriptItem, length: int | None = None, start: int = 0) -> int:
    # A question loses the link to its call while its turn sleeps. That is not a change.
    tool = "" if item.role == "question" else item.tool
    details = (item.is_json, item.failed, item.waiting, item.finish, item.events, item.unchecked, item.answer)
    if any(details):
        start = crc32(ascii(details).encode(), start)
    return crc32(f"{item.id} {tool} {item.speaker} {item.text[:length]}".encode(errors="replace"), start)


class SavedItems:
    """A transcript's saved items, indexed so that an update need not read them all."""

    def __init__(self, items: Sequence[TranscriptItem]) -> None:
        self.items = items
        self.ids = {item.id for item in items}
        self.checksums = [0]
        """The checksum of each prefix, by its length."""
        for item in items:
            self.checksums.append(_checksum(item, start=self.checksums[-1]))

    def page_end(self, start: int) -> int:
        """The index after the last item that fits into one update."""
        size = 0
        for index in range(start, len(self.items)):
            size += len(self.items[index].text) + 200
            if size > FOLLOW_PAGE_CHARS and index > start:
                return index
        return len(self.items)


class _Known(msgspec.Struct):
    """A live item that the follower has."""

    length: int
    checksum: int
    is_question: int

    def grows_into(self, item: TranscriptItem) -> bool:
        may_grow = item.role in {"assistant", "progress", "reasoning"}
        return _checksum(item, self.length if may_grow else None) == self.checksum


def _parse(position: str) -> tuple[list[int], dict[str, _Known]]:
    check_position(position)
    head, *entries = (position or "0.0.0").split("~")
    known = {}
    for entry in entries:
        name, *numbers = entry.split(".")
        known[name] = _Known(*map(int, numbers))
    return [*map(int, head.split("."))], known


def _format(head: Sequence[int], known: dict[str, _Known]) -> str:
    entries = (f"~{name}.{entry.length}.{entry.checksum}.{entry.is_question:d}" for name, entry in known.items())
    return ".".join(map(str, head)) + "".join(entries)


def update_after(
    position: str, saved: SavedItems, live: Sequence[TranscriptItem], pending: tuple[str, ...]
) -> TranscriptUpdate:
    """Return the update that takes a follower from `position` to this transcript."""
    old_head, known = _parse(position)
    start, checksum, _ = old_head
    reset = saved.checksums[start : start + 1] != [checksum]
    if reset:
        start = 0
        known = {}
    end = saved.page_end(start)
    more = end < len(saved.items)
    live = [] if more else [item for item in live if item.id not in saved.ids]
    head = [end, saved.checksums[end], crc32("\n".join(pending).encode())]

    order = {name: rank for rank, name in enumerate(known)}
    last_rank = -1
    kept = set()
    appended = {}
    added = []
    for index, item in enumerate([*saved.items[start:end], *live], start):
        # An item that has moved is discarded and added again.
        if order.get(item.id, -1) > last_rank and known[item.id].grows_into(item):
            last_rank = order[item.id]
            kept.add(item.id)
            if rest := item.text[known[item.id].length :]:
                appended[item.id] = rest
        else:
            added.append((index, item))
    discard = tuple(name for name in known if name not in kept)

    if pending and head == old_head and not added and not appended:
        # A turn that is asleep or replaying has fewer items than it had. Discarding the rest before it has anything
        # new would blank the follower's screen. Only a closed question must go at once.
        discard = tuple(name for name in discard if known[name].is_question)
        known = {name: entry for name, entry in known.items() if name not in discard}
    else:
        known = {item.id: _Known(len(item.text), _checksum(item), item.role == "question") for item in live}
    return TranscriptUpdate(_format(head, known), reset, discard, appended, tuple(added), pending, more)
