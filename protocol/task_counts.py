"""The number of a task's messages in each state, as both its status and its history report them."""

from collections.abc import Iterable

import msgspec

from protocol.json_struct import JsonStruct


class TaskCounts(JsonStruct, kw_only=True):
    """The messages of a task. The counts are exact once it has finished.

    Until then they omit messages in flight, and those that end while the counts are collected.
    """

    done: int = 0
    """Handled. This and ``cancelled`` come from the history."""
    failed: int = 0
    """Dead letters, rejected messages, and those that have stopped their agent."""
    cancelled: int = 0
    """Dropped or interrupted by a cancellation."""
    running: int = 0
    """In a turn, which may be paused, or wait for something other than a limit."""
    queued: int = 0
    """Waiting for their turn, for a limit, or for their next attempt."""
    timers: int = 0
    """Timers that have not fired. Those of sleeping agents are counted from an epoch, once no other work is left."""

    @property
    def pending(self) -> int:
        """How many messages are still to be handled."""
        return self.running + self.queued + self.timers


def sum_counts(parts: Iterable[TaskCounts]) -> TaskCounts:
    """Add up counts, field by field."""
    totals = map(sum, zip(*map(msgspec.structs.astuple, parts), strict=True))
    return TaskCounts(**dict(zip(TaskCounts.__struct_fields__, totals, strict=False)))
