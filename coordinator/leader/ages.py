"""Tracks how long ago ledger events happened, in a way that survives wall clock adjustments.

Ledger timestamps come from the leaders' wall clocks and are meant for display. Decisions that depend on elapsed time
use the monotonic timestamps recorded here. Followers record them too, so they are ready after an election. The driver
persists them across process restarts, until the host reboots.

A coordinator that was down estimates the age of missed entries from its wall clock. It does so once, when it applies
them, so later clock adjustments have no effect.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from protocol.limits import EPOCH_HISTORY_MAX

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from coordinator.ledger import LedgerState, Result
    from protocol.ids import Instant

_FORGET_BEYOND: Final = 4096
"""Above this many timestamps, those of epochs and rollbacks that are no longer needed are dropped."""


def epoch_started(number: int) -> str:
    """The name of an epoch's start."""
    return f"epoch {number} started"


def epoch_sealed(number: int) -> str:
    """The name of an epoch's seal."""
    return f"epoch {number} sealed"


def rollback_begun(incarnation: int) -> str:
    """The name of a rollback's beginning."""
    return f"incarnation {incarnation} begun"


class Spacing(msgspec.Struct, frozen=True, kw_only=True):
    """The true ages of earlier entries, used to timestamp a new one so that the ledger's window count stays right.

    Attributes:
        window_ns: The ledger's window.
        earlier: (ledger timestamp, nanoseconds actually elapsed since) for each entry, oldest first.
    """

    window_ns: int
    earlier: tuple[tuple[int, int], ...]

    def at(self, wall: int) -> int:
        """The time to put into the new entry.

        This is the wall clock, unless a clock adjustment would put the wrong entries inside the window. In that case
        it is the newest entry's timestamp plus the time actually elapsed.
        """
        if all((abs(wall - stamp) <= self.window_ns) == (passed <= self.window_ns) for stamp, passed in self.earlier):
            return wall
        stamp, passed = self.earlier[-1]
        return stamp + passed


class Ages:
    """One coordinator's monotonic timestamps of ledger events.

    Args:
        since: Event name -> driver time, as saved by this coordinator's earlier processes.
    """

    def __init__(self, since: Mapping[str, int] | None = None) -> None:
        self.since = dict(since or {})
        self._state: LedgerState | None = None
        """The state whose epochs and rollbacks all have a timestamp."""

    def applied(self, result: Result, state: LedgerState, now: Instant, *, wall: int, old: bool = False) -> bool:
        """Timestamp the event that an entry caused, and return whether anything changed.

        A duplicate entry repeats its first result, so only the first timestamp counts.

        Args:
            result: The entry's result.
            state: The ledger state after the entry.
            now: Driver time.
            wall: Wall clock.
            old: The entry was already in the log when this process started.
        """
        before = len(self.since)
        event = _began(result)
        if event and not old:
            self.since.setdefault(event, now)
        if state is not self._state:
            # The state was replaced by a snapshot, so its entries were never applied here.
            self._state = state
            self._estimate(state, sorted(state.epochs), sorted(state.rollbacks), now, wall)
        elif event and old:
            self._estimate(state, [state.epoch], [state.incarnation], now, wall)
        if len(self.since) > _FORGET_BEYOND:
            self._forget(state)
        return len(self.since) != before

    def _estimate(
        self, state: LedgerState, epochs: Sequence[int], incarnations: Sequence[int], now: Instant, wall: int
    ) -> None:
        """Estimate missing timestamps from the wall clock. An epoch is never dated before its predecessor."""
        for number in epochs:
            record = state.epochs.get(number)
            if record is not None:
                at = now - max(0, wall - record.started_at)
                self.since.setdefault(epoch_started(number), max(at, self.since.get(epoch_started(number - 1), at)))
        for incarnation in incarnations:
            rollback = state.rollbacks.get(incarnation)
            if rollback is not None:
                self.since.setdefault(rollback_begun(incarnation), now - max(0, wall - rollback.started_at))

    def _forget(self, state: LedgerState) -> None:
        # Retention may keep thousands of epochs. The age of older ones is taken from wall clocks.
        numbers = {*sorted(state.epochs)[-EPOCH_HISTORY_MAX:], state.base, state.committed}
        numbers.update(
            (savepoint.epoch for savepoint in state.savepoints.values()), (part.epoch for part in state.suspended)
        )
        known = {name for number in numbers for name in (epoch_started(number), epoch_sealed(number))}
        known |= {rollback_begun(incarnation) for incarnation in state.rollbacks}
        self.since = {name: at for name, at in self.since.items() if name in known}

    def of(self, event: str, now: Instant) -> int | None:
        """Return the nanoseconds since an event, or None if it has no timestamp."""
        at = self.since.get(event)
        return None if at is None else max(0, now - at)


def _began(result: Result) -> str:
    """Return the name of the event that this result stands for, or "" if it is not tracked."""
    if not result["ok"]:
        return ""
    if result.get("outcome") == "begun":
        return rollback_begun(result["incarnation"])
    if result.get("outcome") == "sealed":
        return epoch_sealed(result["epoch"])
    return epoch_started(result["epoch"]) if "topology" in result else ""
