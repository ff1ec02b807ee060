"""Messages that were saved or loaded lately, so that a turn of a long conversation serializes only the new ones.

A node may change any message in place, and LangGraph's own checkpointers save that. So all are compared, in loops of C.
"""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

import gc
import marshal
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import chain, repeat
from operator import is_
from types import NoneType
from typing import Any, Final

from langchain_core.messages import AIMessage, HumanMessage, SystemMessage, ToolMessage

from cleancut.langgraph import pinned

PLAIN_MESSAGES: Final = {cls: set(cls.model_fields) for cls in (AIMessage, HumanMessage, SystemMessage, ToolMessage)}
"""With their fields. A message that was loaded has set them all, so all such messages share that set."""
_EMPTY: Final[dict[type, object]] = {dict: {}, list: []}
_MEMO_BYTES: Final = 64 << 20
_BLOCK: Final = 32
"""So many messages are compared at once, and stay in the processor's cache meanwhile. A multiple of `_RUN` in `values`."""


class _Memo:
    """The fields of messages. Comparing and copying them is faster than serializing.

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
        parts = {key: each for key, each in vars(message).items() if type(each) not in {str, NoneType}}
        empty = tuple((key, type(each)) for key, each in parts.items() if type(each) in _EMPTY and not each)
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
            self.by_id, self.by_ref, self.size = {}, {}, 0
        self.by_id[message.id] = fields, ref
        self.by_ref[ref] = type(message), fields, self._shapes.setdefault(empty, empty), nested
        self.size += size + 1024

    def message(self, ref: bytes) -> Any:
        if (found := self.by_ref.get(ref)) is None:
            return None
        cls, fields, empty, nested = found
        fields = fields | marshal.loads(nested) if nested else fields.copy()  # noqa: S302 - made in `note`
        for key, make in empty:
            fields[key] = make()
        made, put = cls.__new__(cls), object.__setattr__
        put(made, "__dict__", fields)
        put(made, "__pydantic_fields_set__", PLAIN_MESSAGES[cls])
        put(made, "__pydantic_extra__", {})
        put(made, "__pydantic_private__", None)
        return made


MEMO: Final = _Memo()


@dataclass(slots=True)
class _Block:
    """Some messages in a row, as they were saved."""

    messages: list[Any] = field(default_factory=list)
    refs: list[bytes] = field(default_factory=list)
    runs: list[bytes] = field(default_factory=list)
    holders: list[object] = field(default_factory=list)
    """The messages, their dicts of fields, and their empty lists and dicts."""
    parts: list[object] = field(default_factory=list)
    """What these held."""
    nested: list[object] = field(default_factory=list)
    """The other lists and dicts, which may change further down."""
    copies: list[object] = field(default_factory=list)
    is_plain: bool = True
    """Otherwise a change of one of them could stay unseen."""

    def add(self, message: Any, ref: bytes) -> None:
        self.messages.append(message)
        self.refs.append(ref)
        noted = MEMO.by_ref.get(ref)
        if noted is None or type(message) is not noted[0]:
            self.is_plain = False
            return
        now, (_, fields, empty, nested) = vars(message), noted
        holders = [message, now, message.__pydantic_extra__, *[now[key] for key, _ in empty]]
        self.holders += holders
        self.parts += gc.get_referents(*holders)
        for key in fields.keys() - dict(empty) if nested else ():
            if type(fields[key]) not in {str, NoneType}:
                self.nested.append(now[key])
                self.copies.append(fields[key])

    def is_unchanged(self) -> bool:
        return (
            self.is_plain and _equal(gc.get_referents(*self.holders), self.parts) and _equal(self.nested, self.copies)
        )


class Recent:
    """The long list of messages that one thread has saved last. Its next run gets those objects that nobody has changed."""

    def __init__(self) -> None:
        self.untouched = False
        """No code of the program has run since the state was loaded."""
        self.ref = b""
        """Of the list. Empty: nothing here counts."""
        self._messages: list[Any] = []
        self._blocks: list[_Block] = []
        self._by_id: dict[str, Any] = {}
        self._index: Any = None

    def save(
        self, messages: list[Any], item: Callable[[Any], bytes], runs: Callable[[list[bytes]], list[bytes]]
    ) -> list[bytes]:
        """Hold this list from now on, and return its runs of refs. `item` and `runs` are only asked for what has changed."""
        known, before = (self._blocks, self._messages) if self.ref else ([], [])
        self.ref, self._blocks = b"", []
        has_grown = bool(before) and _equal(messages[: len(before)], before)
        is_checked = self.untouched and has_grown and messages[0] is before[0]
        for start, old in zip(range(0, len(messages), _BLOCK), chain(known, repeat(None)), strict=False):
            block = old or _Block()
            is_there = has_grown or _equal(messages[start : start + len(block.messages)], block.messages)
            if not (is_there and (is_checked or block.is_unchanged())):
                block, has_grown = _Block(), False
            if new := messages[start + len(block.messages) : start + _BLOCK]:
                for each in new:
                    block.add(each, item(each))
                block.runs = runs(block.refs)
            self._blocks.append(block)
        if has_grown:
            self._by_id |= _by_id(new := messages[len(before) :])
            self._messages += new
        else:
            # Where the list has got an equal copy of a message, the block still watches the first object.
            self._messages = [each for block in self._blocks for each in block.messages]
            self._by_id, self._index = _by_id(self._messages), None
        return [run for block in self._blocks for run in block.runs]

    def load(self, item: Callable[[bytes], Any]) -> list[Any]:
        """The list as it was saved. `item` gives a message that may have changed since."""
        for number, block in enumerate(self._blocks):
            if not block.is_unchanged():
                new = _Block(runs=block.runs)
                for ref in block.refs:
                    new.add(item(ref), ref)
                self._blocks[number], self._messages[number * _BLOCK : (number + 1) * _BLOCK] = new, new.messages
                self._by_id, self._index = self._by_id | _by_id(new.messages), None
        return [*self._messages]

    def by_id(self, messages: list[Any]) -> Mapping[str, Any]:
        """Those that have an id. For this list, none is looked at."""
        return self._by_id if self.ref and _equal(messages, self._messages) else _by_id(messages)

    def share_index(self, channel: Any) -> None:
        """Give the channel of a new run the index of the last one. ``add_messages`` would make it anew, of all messages."""
        if pinned.message_index(channel) is None or not channel.is_available():
            return
        now, then = channel.get(), self.ref and self._index and self._index.snapshot
        if then and type(now) is list and len(now) == len(then) and all(map(is_, now, then)):
            pinned.set_message_index(channel, self._index)
        self._index = pinned.message_index(channel)


def _by_id(messages: list[Any]) -> dict[str, Any]:
    return {each.id: each for each in messages if getattr(each, "id", None)}


def _equal(one: list[Any], other: list[Any]) -> bool:
    try:
        return one == other
    except ValueError:  # a message has got an array
        return False
