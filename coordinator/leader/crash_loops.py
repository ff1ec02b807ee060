"""Adapts timing to a crash loop: a *series* of automatic rollbacks within the policy's window.

* Each rollback halves the epoch interval, so that the next one undoes less. It grows back while nothing crashes.
* A rollback backs off only if no epoch was committed since the previous one, which therefore did not help. Any other
  delay would only add to the work that is undone.
* The backoff counts from the previous rollback, so a crash long after a series is handled immediately.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING

from coordinator.leader.ages import rollback_begun
from protocol.ids import Instant
from protocol.limits import ROLLBACK_PAUSE_NS, ROLLBACK_PAUSE_NS_MAX, SERIES_INTERVAL_NS_MIN, SERIES_QUIET_EPOCHS

if TYPE_CHECKING:
    from coordinator.leader.context import LeaderContext
    from coordinator.ledger import RollbackRecord


def rollback_not_before(context: LeaderContext) -> Instant:
    """The earliest instant for the next automatic rollback."""
    newest, began = _newest(context)
    if newest is None or newest.epoch != context.ledger.lineage.recovery_epoch:
        return Instant(0)
    series = context.ledger.rollbacks.series(newest.started_at)
    repeats = sum(before.epoch == after.epoch for before, after in pairwise(series))
    if not repeats:
        return Instant(0)
    return Instant(began + min(newest.took_ns + (ROLLBACK_PAUSE_NS << (repeats - 1)), ROLLBACK_PAUSE_NS_MAX))


def epoch_due(context: LeaderContext, *, last_started: Instant, by_policy: Instant) -> Instant:
    """When the next periodic epoch is due: earlier than by the policy, if there is a series."""
    newest, began = _newest(context)
    ledger = context.ledger
    grown_ns = (last_started - began) // SERIES_QUIET_EPOCHS
    if newest is None or grown_ns >= ledger.policy.interval_ns or ledger.state.failures:
        return by_policy
    halved_ns = ledger.policy.interval_ns >> (ledger.rollbacks.in_a_row(newest.started_at) - 1)
    since = max(last_started, began + newest.took_ns)
    return Instant(min(by_policy, since + max(halved_ns, grown_ns, SERIES_INTERVAL_NS_MIN)))


def _newest(context: LeaderContext) -> tuple[RollbackRecord | None, int]:
    """The rollback that began this incarnation, if it was automatic, and when it began."""
    record = context.ledger.state.rollback
    if record is None or not record.automatic:
        return None, 0
    began = context.ages.since.get(rollback_begun(record.incarnation))
    return (None, 0) if began is None else (record, began)
