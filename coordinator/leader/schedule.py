"""Decides when the next epoch is due under the current policy.

Under the ``event`` and ``adaptive`` policies, members report their activity. An epoch is skipped only if every member
has reported no change since the newest committed one. A lost report or a new leader can thus only add an epoch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from coordinator.leader import crash_loops
from coordinator.leader.adaptive import Interval, choose_interval
from coordinator.leader.ages import rollback_begun
from coordinator.ledger.records import COMMITTED
from coordinator.policy import MILLISECOND_NS, earliest_start, exceeds_tolerable_failures, interval_after, next_start
from protocol.ids import Instant

if TYPE_CHECKING:
    from coordinator.leader.context import LeaderContext
    from protocol.control.messages import Activity

MEASURED_EPOCHS: Final = 9
"""An epoch's cost is the median of this many, so that one slow epoch does not set the interval."""
FAILURES_WINDOW_NS: Final = 24 * 3_600_000 * MILLISECOND_NS
_RETRY_PAUSE_NS: Final = 200 * MILLISECOND_NS


class Schedule:
    """The schedule of one leader."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self.last_started = Instant(0)
        """When this leader saw the newest epoch start, or began to lead."""
        self._unchanged: dict[int, int] = {}
        """Session -> the epoch since whose cut nothing has happened there."""
        self._due: dict[int, str] = {}
        """Session -> the limit that it has reached."""
        self._chosen: tuple[object, Interval] | None = None

    def begin(self, now: Instant) -> None:
        """Reset at the start of a term or an epoch. Members report their activity again after either."""
        self.last_started = now
        self._unchanged.clear()
        self._due.clear()

    def reported(self, participant: str, activity: Activity) -> None:
        """Take a member's report in place of its last one."""
        self._unchanged.pop(activity.session, None)
        self._due.pop(activity.session, None)
        if not activity.changed:
            self._unchanged[activity.session] = activity.epoch
        if activity.due:
            self._due[activity.session] = f"{activity.due} at {participant}"

    def due_at(self, last_ended: Instant | None) -> Instant | None:
        """When the next epoch should start; None: the policy wants none now."""
        state = self._context.ledger.state
        policy = state.policy
        if policy is None or self.idle:
            return None
        chosen = msgspec.structs.replace(policy, interval_ns=self.interval().ns)
        due = next_start(chosen, last_started=self.last_started, last_ended=last_ended, failures=0)
        if due is None:
            return None
        due = crash_loops.epoch_due(self._context, last_started=self.last_started, by_policy=due)
        if self._event():
            # A limit stays reached while epochs fail, so it must not start them in a tight loop.
            due = min(due, Instant((last_ended or 0) + state.failures * _RETRY_PAUSE_NS))
        return max(due, earliest_start(policy, last_ended=last_ended))

    @property
    def reason(self) -> str:
        """The reason of an epoch that the policy starts now."""
        kind = self._context.ledger.policy.kind
        return f"event: {self._event() or 'the interval is over'}" if kind == "event" else kind

    @property
    def idle(self) -> bool:
        """Whether the policy waits for a change, because the newest epoch holds everything."""
        ledger = self._context.ledger
        state = ledger.state
        if not self._unchanged or ledger.policy.triggers is None:
            return False
        newest = ledger.epochs.get(state.epoch)
        return (
            newest is not None
            and (newest.open or newest.state == COMMITTED)
            and newest.topology == state.topology.version
            and len(self._unchanged) >= len(state.topology.members)
            and all(self._unchanged.get(member.session) == newest.epoch for member in state.topology.members)
        )

    def interval(self) -> Interval:
        """The interval in force."""
        state = self._context.ledger.state
        inputs = (state.policy, state.ended_through, state.incarnation, state.failures, self.last_started)
        if self._chosen is None or self._chosen[0] != inputs:
            self._chosen = inputs, self._choose()
        return self._chosen[1]

    def document(self) -> dict[str, object] | None:
        """What the policy has chosen, for the API; None: it starts no epochs."""
        if self._context.ledger.policy.kind == "manual":
            return None
        ns, why = self.interval()
        by_policy = Instant(self.last_started + ns)
        due = crash_loops.epoch_due(self._context, last_started=self.last_started, by_policy=by_policy)
        if due < by_policy:
            ns = due - self.last_started
            why = "it is shorter for a while, after a crash"
        return {"interval_ms": ns // MILLISECOND_NS, "why": why, "idle": self.idle}

    def _event(self) -> str:
        ledger = self._context.ledger
        if not self._due or ledger.policy.kind != "event" or ledger.epochs.open():
            return ""
        return (
            "" if exceeds_tolerable_failures(ledger.policy, ledger.state.failures) else next(iter(self._due.values()))
        )

    def _choose(self) -> Interval:
        policy = self._context.ledger.policy
        failures = self._context.ledger.state.failures
        if policy.kind == "adaptive":
            chosen = choose_interval(policy, cost_ns=self._cost_ns(), mtbf_ns=self._mtbf_ns())
        else:
            chosen = Interval(policy.interval_ns, "as set")
        if not exceeds_tolerable_failures(policy, failures):
            return chosen
        slower = interval_after(msgspec.structs.replace(policy, interval_ns=chosen.ns), failures)
        return Interval(slower, f"it is longer, because {failures} epochs in a row have failed")

    def _cost_ns(self) -> int | None:
        ledger = self._context.ledger
        newest = ledger.lineage.recovery_epoch
        records = map(ledger.epochs.get, range(newest - MEASURED_EPOCHS + 1, newest + 1))
        took = [record.took_ns for record in records if record is not None and record.state == COMMITTED]
        return sorted(took)[(len(took) - 1) // 2] if took else None

    def _mtbf_ns(self) -> int | None:
        """The time since the first automatic rollback of the last day, divided by their number."""
        ledger = self._context.ledger
        all_ages = (
            self._context.ages.of(rollback_begun(record.incarnation), self.last_started)
            for record in ledger.state.rollbacks.values()
            if record.automatic
        )
        ages = [age for age in all_ages if age is not None and age < FAILURES_WINDOW_NS]
        # One crash a second ago does not mean a crash every second.
        return max(*ages, ledger.policy.rollback_window_ns) // len(ages) if ages else None
