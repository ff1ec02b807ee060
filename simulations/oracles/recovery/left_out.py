"""Checks restores that skip input: a skipped input never runs again, and no other is lost (invariant I70).

A restore normally replays the input accepted after its epoch. An operator may skip all of it, or only the inputs with
given idempotency keys. Time is measured in incarnations: each restore starts the next one.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping


@dataclass(slots=True)
class SubmittedInput:
    """One input, its receiving participant and agent, and the incarnation of each event (0 if it never happened)."""

    receiver: str
    agent: str
    sent_in: int
    acknowledged_in: int = 0
    last_run_in: int = 0
    response: str = ""
    """The final response to its caller."""


@dataclass(slots=True)
class SkippingRestore:
    """A restore request that skips input."""

    held: Collection[str]
    """The inputs already contained in the restored epoch."""
    tokens: tuple[str, ...] = ()
    """Idempotency keys of the inputs to skip. Empty means all input after the epoch."""
    incarnation: int = 0
    """The incarnation that the restore started, or 0 if it did not take effect."""

    def skips(self, name: str, taken_in: int) -> bool:
        """Whether this restore skips an input that was accepted in incarnation `taken_in`."""
        if self.tokens:
            return bool(self.incarnation) and name in self.tokens
        return name not in self.held and 0 < taken_in < self.incarnation


def check_left_out(
    given: Mapping[str, SubmittedInput], restores: Collection[SkippingRestore], handled: Mapping[str, int]
) -> None:
    """Check the end of a run. `handled` says how often each input has changed state.

    Raises:
        Violation: I70.
    """
    for name, record in given.items():
        count = handled.get(name, 0)
        problem = ""
        # The input was accepted at some point between sending and acknowledgement. A restore after the acknowledgement
        # must skip it; a restore after only the send may or may not.
        skipped_in = min(
            (restore.incarnation for restore in restores if restore.skips(name, record.acknowledged_in)), default=0
        )
        if skipped_in and (count or record.last_run_in >= skipped_in):
            problem = f"is left out since incarnation {skipped_in}, and was handled in {record.last_run_in}"
        elif count > 1 or (
            record.acknowledged_in
            and not count
            and not any(restore.skips(name, record.sent_in) for restore in restores)
        ):
            problem = f"is not left out, and is handled {count} times"
        elif record.acknowledged_in and ("answered" if count else "left out by the restore") not in record.response:
            problem = f"is handled {count} times, and its caller is told {record.response!r}"
        if problem:
            raise Violation("I70", f"{name} {problem}")
