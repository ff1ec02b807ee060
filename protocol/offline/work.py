"""Finds in a cut what the team has left to do. If there is nothing, only outside input or a timer can bring new work."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from protocol.epochs.stored import StoredEpoch
from protocol.limits import WORK_NAMED_MAX
from protocol.offline.reader import EpochReader

if TYPE_CHECKING:
    from collections.abc import Iterator

    from protocol.epochs.manifest import Manifest
    from protocol.ports import ObjectStore


class Work(NamedTuple):
    """What a cut shows."""

    epoch: int
    left: list[str]
    """The first pieces of work, in words."""
    inputs: int = 0
    """It changes whenever outside input reaches an agent."""


def work_in(store: ObjectStore, outline: Manifest, *, timers: bool) -> Work:
    """The work in an epoch. With `timers`, also timers count that are not due. Blocks."""
    stored = StoredEpoch(store, outline, sleepers=timers)
    left = list(islice(_left(stored, EpochReader(store, outline), timers=timers), WORK_NAMED_MAX))
    inputs = sum(stored.without_sleepers(name).input_position or 0 for name in stored.rows)
    return Work(outline.epoch, left, inputs)


def _left(stored: StoredEpoch, reader: EpochReader, *, timers: bool) -> Iterator[str]:
    for name, row in stored.rows.items():
        part = reader.snapshot(name) if row.left else stored.snapshot(name)
        for agent in part.agents:
            if agent.questions_count:
                yield f"{agent.id} waits for the answer to a question"
            elif agent.running:
                yield f"{agent.id} is in a turn"
            elif agent.mailbox_count:
                yield f"{agent.id} has {'stopped with ' * agent.dead}messages in its mailbox"
            elif agent.timers_count and (timers or (agent.timers_at and agent.next_timer <= part.timers_age(agent))):
                yield f"{agent.id} has a timer"
        named = {agent.id for agent in part.agents}
        for each in (each for each in stored.sleeping(name) if each.agent not in named):
            yield f"{each.agent} waits for the answer to a question" if each.token else f"{each.agent} is in a turn"
        yield from (
            f"messages are on their way from {each.source} to {name}" for each in part.incoming if each.messages
        )
        if part.unrouted_count and (not row.left or reader.unrouted(name)):
            yield f"{name} holds messages for agents without a host"
