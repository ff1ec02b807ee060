"""Planted bugs in own checkpoints."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from simulations.mutants.planted import Patcher


def without_unacknowledged(patcher: Patcher) -> None:
    """A checkpoint leaves out what is on its way, as an epoch may."""
    from protocol.channels.fifo import SendingEnd

    patcher.method(SendingEnd, "unacknowledged_items", lambda _: lambda self: ())


def ahead_of_log(patcher: Patcher) -> None:
    """A checkpoint does not wait for the log."""
    from participant.runtime.turn_log.log import TurnLog

    async def at_once(self: TurnLog) -> None:
        del self

    patcher.method(TurnLog, "wait_flushed", lambda _: at_once)


def of_any_base(patcher: Patcher) -> None:
    """A checkpoint outlives epochs and rollbacks."""
    from participant.runtime.turn_log import checkpoint_files, log

    for module in (checkpoint_files, log):
        patcher.method(module, "base_prefix", lambda _: lambda base: "any-")


def unread(patcher: Patcher) -> None:
    """A restart replays the whole log."""
    from participant.runtime.turn_log.checkpoint_files import CheckpointFiles

    patcher.method(CheckpointFiles, "read", lambda _: lambda self, base: None)


def without_steps(patcher: Patcher) -> None:
    """A checkpoint does not say which turns have made steps."""
    from participant.runtime.turn_log.log import TurnLog

    patcher.method(TurnLog, "_note_stepped", lambda _: lambda self, message: None)


def built_upon(patcher: Patcher) -> None:
    """The next epoch builds on a checkpoint, whose chunks are not in the store."""
    from participant.snapshots.capture import Capturer

    patcher.method(
        Capturer, "dropped", lambda drop: lambda self, epoch: drop(self, epoch) if epoch else self.committed(0)
    )
