"""Caches recently saved or loaded messages, so that a turn of a long conversation serializes only the new ones.

A node may mutate any message, and LangGraph's own checkpointers would save that. So every message is checked for
changes, using list comparisons that run in C. A *ref* is a value's content address (`cleancut.langgraph.values`).
"""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

import gc
import marshal
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain, repeat
from operator import is_
from types import NoneType
from typing import Any, Final

from langchain_core.messages import AIMessage, HumanMessage, SystemMessage, ToolMessage

from cleancut.langgraph import pinned

PLAIN_MESSAGES: Final = {cls: set(cls.model_fields) for cls in (AIMessage, HumanMessage, SystemMessage, ToolMessage)}
"""The cacheable message classes, with their field names. Loaded messages share this set as their "fields set"."""
_EMPTY: Final[dict[type, object]] = {dict: {}, list: []}
_MEMO_BYTES: Final = 64 << 20
_BLOCK: Final = 32
"""How many messages are compared at once, so that they fit the CPU cache. A multiple of `_RUN` in `values`."""


class _Memo:
    """A process-wide cache of message fields. Comparing and copying them is faster than serializing.

    The objects themselves are not kept, because nodes change messages in place.
    """

    def __init__(self) -> None:
        self.by_id: dict[str | None, tuple[dict[str, Any], bytes]] = {}
        self.by_ref: dict[bytes, tuple[Any, dict[str, Any], tuple[tuple[str, Any], ...], bytes]] = {}
        self._shapes: dict[Any, Any] = {}
        self.size = 0

    def note(self, message: Any, ref: bytes, size: int) -> None:
        if type(message) not in PLAIN_MESSAGES or message.__pydantic_extra__:
            return
        parts = {key: value for key, value in vars(message).items() if type(value) not in {str, NoneType}}
        empty = tuple((key, type(value)) for key, value in parts.items() if type(value) in _EMPTY and not value)
        for key, _ in empty:
            del parts[key]
        try:
            nested = marshal.dumps(parts) if parts else b""
            fields = vars(message) | {key: _EMPTY[cls] for key, cls in empty}
            fields.update(marshal.loads(nested) if nested else ())  # noqa: S302 - made just above
            if fields != vars(message):
                return
        except ValueError:  # it holds more than plain data
            return
        if self.size > _MEMO_BYTES:
            self.by_id = {}
            self.by_ref = {}
            self.size = 0
        self.by_id[message.id] = fields, ref
        self.by_ref[ref] = type(message), fields, self._shapes.setdefault(empty, empty), nested
        self.size += size + 1024

    def message(self, ref: bytes) -> Any:
        if (cached := self.by_ref.get(ref)) is None:
            return None
        cls, fields, empty, nested = cached
        fields = fields | marshal.loads(nested) if nested else fields.copy()  # noqa: S302 - made in `note`
        for key, make in empty:
            fields[key] = make()
        message = cls.__new__(cls)
        set_attribute = object.__setattr__
        set_attribute(message, "__dict__", fields)
        set_attribute(message, "__pydantic_fields_set__", PLAIN_MESSAGES[cls])
        set_attribute(message, "__pydantic_extra__", {})
        set_attribute(message, "__pydantic_private__", None)
        return message


MEMO: Final = _Memo()


@dataclass(slots=True)
class Block:
    """Consecutive messages, with a snapshot of their contents at the time they were saved."""

    messages: list[Any] = field(default_factory=list)
    refs: list[bytes] = field(default_factory=list)
    runs: list[bytes] = field(default_factory=list)
    saved: list[dict[str, Any]] = field(default_factory=list)
    """The fields of each message as it was saved. They belong to `MEMO`, and must not be changed."""
    holders: list[object] = field(default_factory=list)
    """The messages, their dicts of fields, and their empty lists and dicts."""
    parts: list[object] = field(default_factory=list)
    """The objects that `holders` referred to when they were saved."""
    nested: list[object] = field(default_factory=list)
    """The non-empty lists and dicts, which need a deep comparison with `copies`."""
    copies: list[object] = field(default_factory=list)
    is_plain: bool = True
    """All messages are cacheable. Otherwise the block always counts as changed."""

    def add(self, message: Any, ref: bytes) -> None:
        self.messages.append(message)
        self.refs.append(ref)
        noted = MEMO.by_ref.get(ref)
        if noted is None or type(message) is not noted[0]:
            self.is_plain = False
            return
        now = vars(message)
        (_, fields, empty, nested) = noted
        self.saved.append(fields)
        holders = [message, now, message.__pydantic_extra__, *[now[key] for key, _ in empty]]
        self.holders += holders
        self.parts += gc.get_referents(*holders)
        if not nested:
            return
        for key in fields.keys() - dict(empty):
            if type(fields[key]) not in {str, NoneType}:
                self.nested.append(now[key])
                self.copies.append(fields[key])

    def is_unchanged(self) -> bool:
        return (
            self.is_plain and _equal(gc.get_referents(*self.holders), self.parts) and _equal(self.nested, self.copies)
        )


class Recent:
    """The message list that one LangGraph thread saved last. Its next run reuses the unchanged message objects."""

    def __init__(self) -> None:
        self.untouched = False
        """No code of the program has run since the state was loaded."""
        self.ref = b""
        """The list's ref. If it is empty, the cache is invalid."""
        self._messages: list[Any] = []
        self._blocks: list[Block] = []
        self._by_id: dict[str, Any] = {}
        self._index: Any = None

    def save(
        self, messages: list[Any], item: Callable[[Any], bytes], runs: Callable[[list[bytes]], list[bytes]]
    ) -> list[bytes]:
        """Cache a list and return its grouped refs. `item` stores a changed message, and `runs` groups refs."""
        known, before = (self._blocks, self._messages) if self.ref else ([], [])
        self.ref = b""
        self._blocks = []
        has_grown = bool(before) and _equal(messages[: len(before)], before)
        is_checked = self.untouched and has_grown and messages[0] is before[0]
        for start, old in zip(range(0, len(messages), _BLOCK), chain(known, repeat(None)), strict=False):
            block = old or Block()
            has_same_messages = has_grown or _equal(messages[start : start + len(block.messages)], block.messages)
            if not (has_same_messages and (is_checked or block.is_unchanged())):
                block = Block()
                has_grown = False
            if new := messages[start + len(block.messages) : start + _BLOCK]:
                for message in new:
                    block.add(message, item(message))
                block.runs = runs(block.refs)
            self._blocks.append(block)
        if has_grown:
            self._by_id |= _by_id(new := messages[len(before) :])
            self._messages += new
        else:
            # If a message was replaced by an equal copy, the block still watches the original object.
            self._messages = [message for block in self._blocks for message in block.messages]
            self._by_id = _by_id(self._messages)
            self._index = None
        return [run for block in self._blocks for run in block.runs]

    def load(self, item: Callable[[bytes], Any]) -> list[Any]:
        """Return the list as it was saved. `item` reloads a message that may have been mutated since."""
        for number, block in enumerate(self._blocks):
            if not block.is_unchanged():
                new = Block(runs=block.runs)
                for ref in block.refs:
                    new.add(item(ref), ref)
                self._blocks[number] = new
                self._messages[number * _BLOCK : (number + 1) * _BLOCK] = new.messages
                self._by_id = self._by_id | _by_id(new.messages)
                self._index = None
        return [*self._messages]

    def blocks_in(self, messages: list[Any]) -> Iterator[tuple[int, Block]]:
        """Yield the unchanged blocks whose very messages a list has at their place, each with its first index."""
        for number, block in enumerate(self._blocks):
            start = number * _BLOCK
            part = messages[start : start + len(block.messages)]
            if len(part) < len(block.messages) or not all(map(is_, part, block.messages, strict=False)):
                return
            if block.is_unchanged():
                yield start, block

    def by_id(self, messages: list[Any]) -> Mapping[str, Any]:
        """Index messages by id. For the cached list, the existing index is reused."""
        return self._by_id if self.ref and _equal(messages, self._messages) else _by_id(messages)

    def share_index(self, channel: Any) -> None:
        """Reuse the previous run's message index, which ``add_messages`` would otherwise rebuild."""
        if pinned.message_index(channel) is None or not channel.is_available():
            return
        messages = channel.get()
        indexed = self.ref and self._index and self._index.snapshot
        if (
            indexed
            and type(messages) is list
            and len(messages) == len(indexed)
            and all(map(is_, messages, indexed, strict=False))
        ):
            pinned.set_message_index(channel, self._index)
        self._index = pinned.message_index(channel)


def _by_id(messages: list[Any]) -> dict[str, Any]:
    return {message.id: message for message in messages if getattr(message, "id", None)}


def _equal(one: list[Any], other: list[Any]) -> bool:
    try:
        return one == other
    except ValueError:  # a message contains an array, whose comparison is ambiguous
        return False
