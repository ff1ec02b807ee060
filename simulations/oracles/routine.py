"""P16 for the workload `routine`: routine operations need no operator.

The oracle compares three sources: which orders were acknowledged, which payments were made, and the agents' states.
Nobody settles a step or retries a dead letter in this workload, so whatever needs an operator fails the run.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from protocol.offline.reader import EpochReader
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster

FULL_REFUND: Final = 900
PARTIAL_REFUND: Final = 5


class RoutineOracle:
    """The oracle of one run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._additions = cluster.options.additions
        self.step_counts: dict[str, int] = {}
        """The number of payments of each order that was submitted."""
        self.acknowledged: set[str] = set()
        self.last_payment_at = 0
        self._payments: dict[str, list[int]] = {}
        """The amount of each call of each payment."""
        self._finished: dict[str, bool] = {}
        """The finished orders in the newest epoch, and whether the new release finished them."""
        self._handled: Counter[str] = Counter()
        """The follow-up messages that were handled in the newest epoch."""

    def payment_started(self, payment: str, cents: int) -> None:
        """Record a call of a step's function. It is checked later, because raising here would only fail the step."""
        self._payments.setdefault(payment, []).append(cents)
        self.last_payment_at = self._cluster.world.now
        self._cluster.trace.note(self._cluster.world.now, "bank", "Payment", f"{payment} {cents}")

    def check_no_rollback(self) -> None:
        """Raise `Violation` if the cluster has been rolled back."""
        leader = self._cluster.log.leader
        if leader is not None and leader.ledger.state.rollback is not None:
            raise Violation("P16", f"the cluster was rolled back: {leader.ledger.state.rollback.cause}")

    def check_epoch(self, epoch: int) -> None:
        """Read an epoch, including the agents that are between two workers, and compare it with the payments.

        Raises:
            Violation: P16 if a state field was lost or a message was half read, P7 if something happened twice.
        """
        reader = EpochReader.open(self._cluster.store.as_written, epoch)
        self._finished = {}
        self._handled = Counter()
        for agent in reader.agents():
            state = reader.state(agent).fields
            orders = state.get("orders", {})
            self._finished.update(orders)
            self._handled.update(state.get("handled", {}))
            points = state.get("points", 0)
            if "state-field" in self._additions and points != sum(orders.values()):
                raise Violation("P16", f"a new state field was lost: {agent} has {points} points for {orders}")
        repeated = [name for name, count in self._handled.items() if count > 1]
        repeated += [name for name, calls in self._payments.items() if len(calls) > 1]
        if repeated:
            raise Violation("P7", f"these happened more than once: {repeated}")
        for order, by_new_release in self._finished.items():
            self._check_payments(order, by_new_release=by_new_release)

    def _check_payments(self, order: str, *, by_new_release: bool) -> None:
        due = [f"{order}/{index}" for index in range(self.step_counts[order])]
        refund = f"{order}/refund"
        if refund in self._handled:
            due.append(refund)
        for payment in due:
            if payment not in self._payments:
                raise Violation("P7", f"the turn of payment {payment} has committed, but it was never made")
        asked = PARTIAL_REFUND if by_new_release and "message-field" in self._additions else FULL_REFUND
        for paid in self._payments.get(refund, ()):
            if paid != asked:
                raise Violation("P16", f"a message was half read: {refund} asked for {asked}, and {paid} was paid")

    def unfinished(self, *, with_new_code: bool) -> list[str]:
        """The work that the newest epoch lacks. Without `with_new_code`, only what the old release can do."""
        started = {payment.partition("/")[0] for payment in self._payments}
        missing = sorted((self.acknowledged | started) - self._finished.keys())
        for order, by_new_release in self._finished.items():
            additions = self._additions if by_new_release else ()
            due = []
            if with_new_code or "message-field" not in additions:
                due.append(f"{order}/refund")
            if with_new_code and "handler" in additions:
                due.append(f"{order}/voucher")
            if with_new_code and "kind" in additions:
                due.append(f"{order}/audit")
            if with_new_code and "state-version" in additions:
                due.append(f"{order}/tally")
            missing += [name for name in due if name not in self._handled]
        return missing
