"""Detects quiescence from an epoch. With no pending work in the cut, only external input or a timer can create more."""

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
    """The pending work in an epoch."""

    epoch: int
    left: list[str]
    """Descriptions of the first few pending items."""
    inputs: int = 0
    """It changes whenever outside input reaches an agent."""


def work_in(store: ObjectStore, outline: Manifest, *, timers: bool) -> Work:
    """Find the pending work in an epoch. With `timers`, timers that are not yet due count too. Blocks."""
    stored = StoredEpoch(store, outline, sleepers=timers, only_work=True)
    left = list(islice(_pending_work(stored, EpochReader(store, outline), timers=timers), WORK_NAMED_MAX))
    inputs = sum(stored.without_sleepers(name).input_position or 0 for name in stored.rows)
    return Work(outline.epoch, left, inputs)


def _pending_work(stored: StoredEpoch, reader: EpochReader, *, timers: bool) -> Iterator[str]:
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
        for turn in (turn for turn in stored.sleeping(name) if turn.agent not in named):
            yield f"{turn.agent} waits for the answer to a question" if turn.token else f"{turn.agent} is in a turn"
        yield from (
            f"messages are on their way from {channel.source} to {name}"
            for channel in part.incoming
            if channel.messages
        )
        if part.backlog_count and (not row.left or reader.backlog(name)):
            yield f"{name} has a backlog of messages"
        if part.unrouted_count and (not row.left or reader.unrouted(name)):
            yield f"{name} holds messages for agents without a host"
