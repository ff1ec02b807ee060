"""Planted bugs of the history of turns."""

from __future__ import annotations

from typing import TYPE_CHECKING

import participant.runtime.turn_log.log as turn_log
from participant.runtime.history import Recorder

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.mutants.planted import Patcher


def log_not_read(patcher: Patcher) -> None:
    """A process that goes on from a log does not take up the records in it."""
    patcher.method(turn_log, "history_in", lambda _: lambda _batches, _after=0: iter(()))


def cut_not_noted(patcher: Patcher) -> None:
    """Turns after a cut count as part of its epoch."""

    def make(cut):  # type: ignore[no-untyped-def]  # noqa: ANN001, ANN202 - a method
        def planted(self: Recorder, epoch: int) -> None:
            cut(self, epoch)
            self._after = epoch - 1

        return planted

    patcher.method(Recorder, "cut", make)


def awaited_for_ever(patcher: Patcher) -> None:
    """An epoch waits for its history for as long as it lasts."""

    async def planted(self: Recorder, epoch: int, _give_up: Callable[[], int]) -> None:
        await self._comes(self._cuts.get(epoch, (0, 0)), 3600)

    patcher.method(Recorder, "wait_stored", lambda _: planted)


def gap_untold(patcher: Patcher) -> None:
    """No alert says that the store lacks records."""
    patcher.method(Recorder, "alerts", lambda _: lambda _self: [])
