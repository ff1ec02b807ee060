"""Keeps a conversation's messages as objects from turn to turn, so that a turn encodes only what is new or changed.

A run goes through all messages and their parts dozens of times, so its time depends on how much memory they are spread over.
Validation scatters them, and gives each a ``__dict__``, as a call of `vars` would. So they are copied in one pass after it,
and are then read only by their attributes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import fields
from functools import cache, partial
from itertools import chain
from operator import attrgetter, call, eq, is_
from typing import Any, TypeVar

from pydantic_ai import ModelMessage, ModelMessagesTypeAdapter

T = TypeVar("T")


def _anew(record: T) -> T:
    made = object.__new__(type(record))
    for name, value in vars(record).items():
        object.__setattr__(made, name, value)
    return made


def compact(message: ModelMessage) -> ModelMessage:
    """An equal message that takes as little memory as one from its constructor."""
    made = _anew(message)
    made.parts = list[Any](map(_anew, message.parts))
    return made


@cache
def _fields_of(cls: Any) -> Callable[[object], Any]:  # noqa: ANN401 - of a message or a part
    return attrgetter(*(each.name for each in fields(cls)))


def _readers(message: ModelMessage) -> list[Callable[[], Any]]:
    """For each object in a message that holds others, a function that says what it holds now."""
    records: list[Any] = [message, *message.parts]
    found: list[Callable[[], Any]] = [partial(_fields_of(each.__class__), each) for each in records]
    for reader in found:
        for each in held.values() if type(held := reader()) is dict else held:
            inner: Any = getattr(each, "__dict__", each)
            if each is not message.parts and type(inner) in {dict, list}:
                found.append(inner.copy)
    return [*found, partial(tuple, message.parts)]


def _unchanged(readers: Iterable[Callable[[], Any]], then: Iterable[object]) -> bool:
    return all(map(eq, map(call, readers), then))


class Memory:
    """For each message: its text, its object, its readers, and what these have first read, which shows a change in place."""

    def __init__(self, texts: list[str]) -> None:
        validated = [ModelMessagesTypeAdapter.validate_json(each)[0] for each in texts]
        self.texts, self.messages = [*texts], [*map(compact, validated)]
        self._readers = [*map(_readers, self.messages)]
        self._then = [[*map(call, each)] for each in self._readers]
        self.columns: tuple[list[Any], ...] = self.texts, self.messages, self._readers, self._then

    def become(self, messages: list[ModelMessage]) -> int:
        """Hold these from now on, and say how many at the start are known to have stayed. New ones are read back, as after a restart."""
        same, known = len(self.messages), {}
        goes_on = len(messages) >= same and all(map(is_, messages, self.messages))
        if not (goes_on and _unchanged(chain.from_iterable(self._readers), chain.from_iterable(self._then))):
            same, known = 0, {id(row[1]): row for row in zip(*self.columns, strict=True) if _unchanged(*row[2:])}
        texts = [
            ModelMessagesTypeAdapter.dump_json([each]).decode() for each in messages[same:] if id(each) not in known
        ]
        new = zip(*Memory(texts).columns, strict=True)
        rows = [known.get(id(each)) or next(new) for each in messages[same:]]
        for at, column in enumerate(self.columns):
            column[same:] = [row[at] for row in rows]
        return same
