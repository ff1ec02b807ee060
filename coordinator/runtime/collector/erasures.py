"""Reminders in the store, with which the collector finishes an erasure when the agent's epochs have expired.

An ordinary round leaves unused chunks in packs that are mostly live. A *reminder* is an object whose key names a range
of epochs that hold an erased agent's data. The round that keeps none of them is thorough. It deletes the reminder last,
so an interrupted round is repeated.
"""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING

from protocol.offline.erased_agents import REMINDER_KEY, REMINDERS_PREFIX, put_erased

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from protocol.ports import ObjectStore


def put_reminders(store: ObjectStore, kept: list[int], holders: Iterable[int], agents: Collection[str]) -> None:
    """Store a reminder for each unbroken range of `holders` among the sorted `kept` epochs. Blocks."""
    for holds, group in groupby(kept, set(holders).__contains__):
        if holds:
            epochs = list(group)
            reminder = f"{REMINDERS_PREFIX}{epochs[0]}-{epochs[-1]}"
            put_erased(store, reminder, agents)
            store.put(reminder, b"{}")


def due_reminders(keys: Iterable[str], kept: Collection[int]) -> tuple[str, ...]:
    """Return the reminders among `keys` whose epochs have all expired."""
    reminders = filter(None, map(REMINDER_KEY.fullmatch, keys))
    return tuple(match[0] for match in reminders if not any(int(match[1]) <= epoch <= int(match[2]) for epoch in kept))
