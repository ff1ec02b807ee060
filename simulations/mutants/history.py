"""Planted bugs of the history of turns."""

from __future__ import annotations

from typing import TYPE_CHECKING

import participant.runtime.turn_log.log as turn_log
from participant.runtime.history import Recorder

if TYPE_CHECKING:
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
