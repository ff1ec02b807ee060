"""Keeps a conversation's messages as objects from turn to turn, so that a turn encodes only what is new or changed."""

from __future__ import annotations

from operator import is_
from typing import Any

from pydantic_ai import ModelMessage, ModelMessagesTypeAdapter


def _holders(message: ModelMessage) -> list[Any]:
    found: list[Any] = [vars(message)]
    for holder in found:
        parts = holder.values() if type(holder) is dict else holder
        found.extend(inner for each in parts if type(inner := getattr(each, "__dict__", each)) in {dict, list})
    return found


class Memory:
    """For each message: its text, its object, its lists and dicts, and shallow copies of these, which show a change in place."""

    def __init__(self, texts: list[str]) -> None:
        # pydantic-ai goes through all messages many times in a run. That is a tenth slower if the copies lie between them.
        self.texts, self.messages = [*texts], [ModelMessagesTypeAdapter.validate_json(each)[0] for each in texts]
        self._now = [*map(_holders, self.messages)]
        self._then = [[each.copy() for each in holders] for holders in self._now]
        self.columns: tuple[list[Any], ...] = self.texts, self.messages, self._now, self._then

    def become(self, messages: list[ModelMessage]) -> int:
        """Hold these from now on, and say how many at the start are known to have stayed. New ones are read back, as after a restart."""
        same, known = len(self.messages), {}
        if len(messages) < same or not all(map(is_, messages, self.messages)) or self._now != self._then:
            same, known = 0, {id(row[1]): row for row in zip(*self.columns, strict=True) if row[2] == row[3]}
        texts = [
            ModelMessagesTypeAdapter.dump_json([each]).decode() for each in messages[same:] if id(each) not in known
        ]
        new = zip(*Memory(texts).columns, strict=True)
        rows = [known.get(id(each)) or next(new) for each in messages[same:]]
        for at, column in enumerate(self.columns):
            column[same:] = [row[at] for row in rows]
        return same
