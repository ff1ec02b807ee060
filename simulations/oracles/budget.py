"""I190: idle on-demand agents that an epoch has saved stay in memory only within the budget.

The oracle knows no weights. Each agent weighs at least 1, so their number is bounded too. Eviction follows a commit and
takes a few steps, so an agent counts only once it has been idle and saved through several epochs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.snapshots.sleepers import is_quiet
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from participant.agents.hosting.host import AgentHost
    from simulations.cluster.participant import ParticipantProcess

_CHANCES: Final = 2
"""The commits after which an agent could have left."""
_BUDGET_PER_STEP_SLOT: Final = 20


class BudgetOracle:
    """The idle agents in the memory of one process."""

    def __init__(self, process: ParticipantProcess) -> None:
        self._process = process
        self._idle: dict[AgentHost, tuple[int, int]] = {}
        """Agent -> its number of turns, and the first epoch that was cut while it was idle after them."""
        self._commits: list[int] = []

    def cut(self, epoch: int) -> None:
        process = self._process
        driver = process.driver
        if driver is None or process.cluster.workload.idle_after is None:
            return
        capturer = driver.epoch_writer.capturer
        hands_over = driver.scheduler.blocker.held or not driver.scheduler.running
        if hands_over or capturer.is_checking or capturer.damaged_packs:
            self._idle = {}  # during a handover or a repair, agents must stay
            return
        before = self._idle
        self._idle = {}
        for host in driver.roster.hosts:
            if host.on_demand and not host.mailbox and is_quiet(host):
                is_unchanged = host in before and before[host][0] == host.turns
                self._idle[host] = before[host] if is_unchanged else (host.turns, epoch)

        # The newest commit is left out, because its evictions may still be under way.
        if len(self._commits) <= _CHANCES:
            return
        saved_by = self._commits[-1 - _CHANCES]
        stayed = sorted(host.id for host, (_, since) in self._idle.items() if since <= saved_by)
        by_steps = _BUDGET_PER_STEP_SLOT * driver.scheduler.admission.flows.max_steps
        budget = process.cluster.limits.resident_budget or by_steps
        if len(stayed) > budget:
            raise Violation("I190", f"{process.name} keeps {stayed} in memory, beyond its budget of {budget}")
        if len(stayed) == budget:
            process.cluster.probes.hit("sleep.budget_full")

    def committed(self, epoch: int) -> None:
        self._commits = [*self._commits[-_CHANCES:], epoch]
