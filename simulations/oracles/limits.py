"""Checks a limit from the outside, as the limited service would. It never reads the allocator.

* I90: no step starts beyond the concurrency, the request rate or the token rate.
* I91: no permit leaks. Once the work is done, the whole concurrency can be used at once.
* I92: no tenant and no priority starves.
* I130: no change of leader renews a budget.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

BUDGET: Final = 3
"""The requests of the tenant `PAYER` in a whole run."""
PAYER: Final = "payer"
_TENANT_PASSES: Final = 5
_PRIORITY_PASSES: Final = 9
"""How many steps may start on a waiting step's worker before its tenant or its priority is served, besides those that
already had their permits."""


@dataclass(eq=False)
class LimitedCall:
    """One step, from when its handler awaits it."""

    process: ParticipantProcess
    tenant: str
    priority: int
    tokens: int
    started_at: int = 0
    term: int = 0
    passed_by_tenants: int = 0
    passed_by_priority: int = 0


class LimitOracle:
    """The service, which allows `requests` and `tokens` in any `period_ns`."""

    def __init__(self, cluster: SimulatedCluster, concurrency: int, requests: int, tokens: int, period_ns: int) -> None:
        self._cluster = cluster
        self.concurrency = concurrency
        self._requests = requests
        self._tokens = tokens
        self._period_ns = period_ns
        self.waiting: dict[LimitedCall, None] = {}
        self.running: dict[LimitedCall, None] = {}
        self._recent: list[LimitedCall] = []
        self._term = 0
        self.last_start = 0
        self.peak = 0
        self.spent = 0

    def started(self, call: LimitedCall) -> None:
        """Check a request that arrives. A violation ends the run, without passing through the step."""
        self.waiting.pop(call, None)
        call.started_at = self.last_start = self._cluster.world.now
        call.term = max([self._term, *(process.ledger.state.term for process in self._cluster.coordinators())])
        try:
            self._check_concurrency(call)
            self._check_rates(call)
            self._check_budget(call)
            self._check_fairness(call)
        except Violation as violation:
            call.process.loop.fail(violation)
        self._term = call.term

    def check_no_leak(self) -> None:
        """Call this after as many long steps as the limit allows were started together."""
        if self.peak < self.concurrency:
            raise LivenessViolation("I91", f"only {self.peak} of {self.concurrency} permits can still be used")

    def _is_lost(self, process: ParticipantProcess) -> bool:
        """Whether a process has died, or the cluster has ended its session."""
        session = process.machine.session
        for coordinator in self._cluster.coordinators():
            record = coordinator.ledger.participants.by_session(session)
            if coordinator.ledger.state.session >= session and (record is None or not record.live):
                return True
        return not process.alive

    def _check_concurrency(self, call: LimitedCall) -> None:
        # Nobody can stop the steps that a partitioned worker is running, so they stop counting when it is declared
        # lost. A step that it *starts* is checked like any other.
        counted = 1 + sum(not self._is_lost(other.process) for other in self.running)
        self.running[call] = None
        self.peak = max(self.peak, counted)
        if counted > self.concurrency:
            raise Violation("I90", f"{call.process.name} starts step {counted} of at most {self.concurrency} at once")

    def _check_rates(self, call: LimitedCall) -> None:
        self._recent = [other for other in self._recent if other.started_at > call.started_at - self._period_ns]
        counted = [call, *self._recent]
        self._recent.append(call)
        if len(counted) > self._requests:
            raise Violation("I90", f"{call.process.name} sends request {len(counted)} of {self._requests} in a period")
        tokens = sum(other.tokens for other in counted)
        if tokens > self._tokens:
            raise Violation("I90", f"{call.process.name} brings the period to {tokens} of {self._tokens} tokens")

    def _check_budget(self, call: LimitedCall) -> None:
        self.spent += call.tenant == PAYER
        if self.spent > BUDGET:
            raise Violation("I130", f"{call.process.name} sends request {self.spent} of a budget of {BUDGET}")

    def _check_fairness(self, call: LimitedCall) -> None:
        """Count only starts on the waiting step's own worker, since these show that it can reach the leader."""
        served = {other.tenant for other in self.running if other.process.alive}
        for waiter in self.waiting:
            if call.term != self._term:
                waiter.passed_by_tenants = waiter.passed_by_priority = 0
            is_neighbour = waiter.process is call.process
            if call.priority > waiter.priority:
                waiter.passed_by_priority += is_neighbour
            elif call.priority == waiter.priority:
                waiter.passed_by_priority = 0
                waiter.passed_by_tenants = 0 if waiter.tenant in served else waiter.passed_by_tenants + is_neighbour
            if waiter.passed_by_tenants > _TENANT_PASSES + self.concurrency:
                raise Violation("I92", f"tenant {waiter.tenant} was passed over {waiter.passed_by_tenants} times")
            if waiter.passed_by_priority > 2 * _PRIORITY_PASSES + self.concurrency:
                raise Violation("I92", f"priority {waiter.priority} was passed over {waiter.passed_by_priority} times")
