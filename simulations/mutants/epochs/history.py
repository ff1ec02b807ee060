"""Mutants of the stored turn history, which users query for past turns, steps and tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING

import participant.runtime.execution.turn_log.log as turn_log
from participant.agents.steps.table import Facts
from participant.runtime.execution.history import Recorder
from participant.runtime.execution.steps import attempts
from protocol.epochs.course import RAN, Course
from protocol.history import open_work, tasks

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.world.patcher import Patcher


def log_not_read(patcher: Patcher) -> None:
    """A restart from the turn log loses the history records in it."""
    patcher.method(turn_log, "history_in", lambda _: lambda _batches, _after=0: iter(()))


def cut_not_noted(patcher: Patcher) -> None:
    """The history assigns turns after a cut to that cut's epoch."""

    def make(cut):  # type: ignore[no-untyped-def]  # noqa: ANN001, ANN202 - a method
        def mutated(self: Recorder, epoch: int) -> None:
            cut(self, epoch)
            self._after = epoch - 1

        return mutated

    patcher.method(Recorder, "cut", make)


def awaited_for_ever(patcher: Patcher) -> None:
    """No epoch commits while the store refuses the history."""

    async def mutated(self: Recorder, epoch: int, _give_up: Callable[[], int]) -> None:
        await self._wait_uploaded(self._cuts.get(epoch, (0, 0)), 3600)

    patcher.method(Recorder, "wait_stored", lambda _: mutated)


def gap_untold(patcher: Patcher) -> None:
    """No alert says that the store lacks records."""
    patcher.method(Recorder, "alerts", lambda _: lambda _self: [])


def calls_elsewhere_ignored(patcher: Patcher) -> None:
    """A step's execution count is reported as exact after its agent changed effect ledgers."""
    patcher.method(Facts, "may_lack_calls", lambda _: lambda _self: False)


def _recorded_as_run(patcher: Patcher) -> None:
    patcher.method(Course, "seen_in", lambda _: lambda self, incarnation: self)


def _doubt_as_failure(patcher: Patcher) -> None:
    patcher.method(attempts, "IN_DOUBT", lambda _: RAN)


def _resolved_as_run(patcher: Patcher) -> None:
    patcher.method(attempts, "RESOLVED", lambda _: RAN)


def _earlier_claim_ignored(patcher: Patcher) -> None:
    patcher.method(attempts, "merge_claim", lambda _: lambda course, _entry: setattr(course, "exact", True))


def _wait_not_noted(patcher: Patcher) -> None:
    patcher.method(Recorder, "waits", lambda _: lambda *_, **__: None)


def _waits_for_ever(patcher: Patcher) -> None:
    patcher.method(tasks, "decode_done", lambda _: lambda *_: [])


def _open_task_expires(patcher: Patcher) -> None:
    patcher.method(open_work.KeptRecords, "records", lambda _: lambda _self: [])


def _end_expires(patcher: Patcher) -> None:
    patcher.method(open_work, "_essential", lambda essential: lambda records: essential(records)[:1])


BUGS = {
    "recorded-step-shown-as-run": (
        "after a rollback the history lists one payment twice",
        _recorded_as_run,
        "same-way",
    ),
    "doubt-shown-as-failure": ("the history calls a step failed that may have happened", _doubt_as_failure, "same-way"),
    "resolved-step-shown-as-run": (
        "the history takes a resolver's answer for the function's",
        _resolved_as_run,
        "same-way",
    ),
    "calls-before-a-crash-uncounted": (
        "a step's execution count is still reported as exact after a crash",
        _earlier_claim_ignored,
        "same-way",
    ),
    "waiting-task-unlisted": ("a turn that waits for a user is not recorded as waiting", _wait_not_noted, "waiters"),
    "answered-task-still-listed": ("a task stays waiting if its end is in another block", _waits_for_ever, "waiters"),
    "open-task-expires": ("a waiting task leaves the list when its records expire", _open_task_expires, "waiters"),
    "ended-wait-outlasts-its-end": (
        "expiry keeps the note that a turn waits, but not its end",
        _end_expires,
        "waiters",
    ),
}
"""Mutant name -> (description, patch, workload that exposes it)."""
