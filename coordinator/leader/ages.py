"""How long ago something happened in the ledger, even if wall clocks were set since.

The times in the ledger come from the wall clocks of leaders, and are for people. Decisions that depend on how much time has
passed use these notes. Every coordinator makes them as it applies entries, even while another one leads. So it has them when
it becomes the leader. The driver keeps them for the next process, for as long as the machine is up.

A coordinator that was away estimates by its wall clock when the missed entries were made. It does so once, when it finds
them, so clocks that are set later change nothing.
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
"""With more notes than this, those are dropped whose epoch or rollback the ledger has forgotten."""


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
    """How long ago earlier entries were made. The ledger counts those within a window, by the times in them.

    Attributes:
        window_ns: The ledger's window.
        earlier: For each entry its time in the ledger, and the nanoseconds that have really passed since; oldest first.
    """

    window_ns: int
    earlier: tuple[tuple[int, int], ...]

    def at(self, wall: int) -> int:
        """The time to put into the new entry.

        It is the wall clock, if the ledger then counts the right entries. If a clock was set meanwhile, it may not.
        Then it is the newest entry's time plus what has really passed since.
        """
        if all((abs(wall - then) <= self.window_ns) == (passed <= self.window_ns) for then, passed in self.earlier):
            return wall
        then, passed = self.earlier[-1]
        return then + passed


class Ages:
    """Notes of one coordinator.

    Args:
        since: Notes of this coordinator's earlier processes: name of what happened -> when, in the driver's time.
    """

    def __init__(self, since: Mapping[str, int] | None = None) -> None:
        self.since = dict(since or {})
        self._state: LedgerState | None = None
        """The state whose epochs and rollbacks all have a note."""

    def applied(self, result: Result, state: LedgerState, now: Instant, *, wall: int, old: bool = False) -> bool:
        """Note what an entry did. Returns whether there was anything to note.

        An entry that is applied again gives its first result again, so only the first note counts.

        Args:
            result: Of the entry.
            state: After it.
            now: Driver time.
            wall: Wall clock.
            old: The entry was in the log before this process came.
        """
        before = len(self.since)
        what = _began(result)
        if what and not old:
            self.since.setdefault(what, now)
        if state is not self._state:
            # A snapshot has come in place of entries.
            self._state = state
            self._estimate(state, sorted(state.epochs), sorted(state.rollbacks), now, wall)
        elif what and old:
            self._estimate(state, [state.epoch], [state.incarnation], now, wall)
        if len(self.since) > _FORGET_BEYOND:
            self._forget(state)
        return len(self.since) != before

    def _estimate(
        self, state: LedgerState, epochs: Sequence[int], incarnations: Sequence[int], now: Instant, wall: int
    ) -> None:
        """Note what has no note yet, by wall clocks. No epoch is noted as earlier than the one before it."""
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
        numbers.update((each.epoch for each in state.savepoints.values()), (part.epoch for part in state.suspended))
        known = {name for number in numbers for name in (epoch_started(number), epoch_sealed(number))}
        known |= {rollback_begun(incarnation) for incarnation in state.rollbacks}
        self.since = {name: at for name, at in self.since.items() if name in known}

    def of(self, what: str, now: Instant) -> int | None:
        """Nanoseconds since this happened; None: there is no note."""
        at = self.since.get(what)
        return None if at is None else max(0, now - at)


def _began(result: Result) -> str:
    """The name of what an entry with this result began; "": nothing that is noted."""
    if not result["ok"]:
        return ""
    if result.get("outcome") == "begun":
        return rollback_begun(result["incarnation"])
    if result.get("outcome") == "sealed":
        return epoch_sealed(result["epoch"])
    return epoch_started(result["epoch"]) if "topology" in result else ""
