"""Keeps a conversation's messages as objects from turn to turn, so that a turn encodes only what is new or changed."""

from __future__ import annotations

from operator import is_
from typing import Any

from pydantic_ai import ModelMessage, ModelMessagesTypeAdapter


def _holders(message: ModelMessage) -> list[Any]:
    """Return all lists and attribute dicts inside a message."""
    containers: list[Any] = [vars(message)]
    for holder in containers:
        parts = holder.values() if type(holder) is dict else holder
        containers.extend(inner for part in parts if type(inner := getattr(part, "__dict__", part)) in {dict, list})
    return containers


class Memory:
    """For each message: its JSON, its object, its containers, and shallow copies of those to detect mutation."""

    def __init__(self, texts: list[str]) -> None:
        # Decode before copying. pydantic-ai scans all messages often, which is 10% slower if copies separate them.
        self.texts = [*texts]
        self.messages = [ModelMessagesTypeAdapter.validate_json(text)[0] for text in texts]
        self._containers = [*map(_holders, self.messages)]
        self._snapshots = [[holder.copy() for holder in holders] for holders in self._containers]
        self.columns: tuple[list[Any], ...] = self.texts, self.messages, self._containers, self._snapshots

    def update(self, messages: list[ModelMessage]) -> int:
        """Cache these messages, and return the length of the prefix that is known to be unchanged.

        New messages are encoded and decoded again, so that they are the same as after a restart.
        """
        same = len(self.messages)
        known = {}
        if (
            len(messages) < same
            or not all(map(is_, messages, self.messages, strict=False))
            or self._containers != self._snapshots
        ):
            same = 0
            known = {id(row[1]): row for row in zip(*self.columns, strict=True) if row[2] == row[3]}
        texts = [
            ModelMessagesTypeAdapter.dump_json([message]).decode()
            for message in messages[same:]
            if id(message) not in known
        ]
        new = zip(*Memory(texts).columns, strict=True)
        rows = [known.get(id(message)) or next(new) for message in messages[same:]]
        for index, column in enumerate(self.columns):
            column[same:] = [row[index] for row in rows]
        return same
