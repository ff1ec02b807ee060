"""Applies `participant.agents.failures.undone_first`, and reports the undone side effects that stay unreached."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from participant.agents.failures.undone_first import WAIT_NS, SetAside, UndoneWork
from participant.effects.entries import shown_call
from protocol import checks
from protocol.control.alerts import UNDONE_EFFECTS, Alert
from protocol.limits import UNDONE_CALLS_ALERT_NS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.effects.entries import Entry
    from participant.effects.recovery_history import RecoveryHistory
    from participant.effects.undone import UndoneEffects
    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from protocol.restore.ancestry import Ancestry

log = logging.getLogger("cleancut.participant.steps")

_RECENT_NS: Final = 600_000_000_000
"""The replay of a step this young may have been interrupted by a second crash or a move."""
_REFRESH_NS: Final = 5_000_000_000
"""Finding the alerts visits every resident agent, which is too much for each heartbeat."""


class UndoneWatch:
    """The undone side effects of one participant's agents. `hosts` is a live view of the resident ones."""

    def __init__(
        self,
        ledger: LedgerClient,
        hosts: Iterable[AgentHost],
        is_here: Callable[[str], bool],
    ) -> None:
        self._ledger = ledger
        self._hosts = hosts
        self._is_here = is_here
        self._work: dict[str, UndoneWork] = {}
        self._alerts: dict[str, Alert] = {}
        self._refresh_at = 0

    def reset(self) -> None:
        """Forget everything, because another rollback begins."""
        self._work = {}
        self._alerts = {}

    def learn(
        self,
        agents: Mapping[str, UndoneEffects],
        entries: Iterable[Entry],
        history: RecoveryHistory,
        base: int | None,
        *,
        has_all_steps: bool,
    ) -> None:
        """Take the entries that were loaded for these agents. `base` is the epoch, if this load follows a rollback.

        Without `has_all_steps`, the agents come from a host with another ledger, and may have reached the steps there.
        """
        by_agent: dict[str, list[Entry]] = {}
        ages: dict[str, int] = {}
        wall_now = self._ledger.wall_ns()
        # A restart keeps the order of turns, unless the ledger is stored elsewhere and may be ahead of the log.
        log_has_order = self._ledger.input_durable is None
        for entry in entries:
            if history.owner_of(entry) is not None or (log_has_order and history.just_lost(entry)):
                continue
            # The ledger also has what old rollbacks have left, which must not raise an alert at each later start.
            age = _time_since_undone(entry, history.ancestry, base, wall_now)
            if age is not None and age < UNDONE_CALLS_ALERT_NS:
                agent = history.agent_of(entry)
                by_agent.setdefault(agent, []).append(entry)
                ages[agent] = min(age, ages.get(agent, age))
        for agent, undone in by_agent.items():
            if agent not in agents:
                continue
            work = UndoneWork(agents[agent], undone, self._ledger.now(), ages[agent])
            if has_all_steps:
                self._work[agent] = work
            elif steps := work.unreached(None):
                log.warning(
                    "agent %s: a rollback has undone %.200s here, and this host's effect ledger cannot tell whether "
                    "another host has booked that since. Compare the agent's state with the service",
                    agent,
                    _names_of(steps),
                )

    def before_new_effect(self, context: Context) -> None:
        """Raise `SetAside` if the turn must let undone side effects go first."""
        host = context.host
        work = self._work.get(host.id)
        if work is None or work.undone is not host.undone_effects or host.turn is None or context.closed:
            return
        now = self._ledger.now()
        if (deadline := work.deadline_for(host.turn, now)) is not None:
            raise SetAside(host.id, deadline)
        if overtaken := work.overtaken_by(host.turn):
            names = ", ".join(overtaken)
            finding = f"agent {host.id} acts on a state that lacks what it did before a rollback: {names:.200}"
            log.warning("%s", checks.UNDONE_FIRST.describe(finding))

    def turn_ended(self, host: AgentHost) -> None:
        """End the wait of the turns that were set aside, if nothing is left to wait for."""
        if (work := self._work.get(host.id)) is not None:
            work.review(host, self._ledger.now())

    def alerts(self) -> list[Alert]:
        """Return an alert for each agent with unreached side effects, and log the new ones."""
        now = self._ledger.now()
        if self._work and now >= self._refresh_at:
            self._refresh_at = now + _REFRESH_NS
            self._refresh(now)
        return list(self._alerts.values())

    def _refresh(self, now: int) -> None:
        # An agent that has moved is watched by its new host, which alone sees it reach its steps.
        self._work = {
            agent: work
            for agent, work in self._work.items()
            if now < work.since + UNDONE_CALLS_ALERT_NS and not work.undone.empty and self._is_here(agent)
        }
        hosts: dict[str, AgentHost] = {host.id: host for host in self._hosts if host.id in self._work}
        logged = self._alerts
        self._alerts = {}
        for agent, work in self._work.items():
            if now < work.loaded_at + WAIT_NS or not (steps := work.unreached(hosts.get(agent))):
                continue
            more = f", and {len(steps) - 1} more" if len(steps) > 1 else ""
            doubt = "" if steps[0].ended else " (outcome unknown)"
            detail = f"step {steps[0].token}{doubt}: {shown_call(steps[0].name, steps[0].shown):.200}{more}"
            self._alerts[agent] = Alert(kind=UNDONE_EFFECTS, agent=agent, count=len(steps), detail=detail)
            if agent not in logged:
                log.warning("agent %s: its state lacks what it did before a rollback: %.200s", agent, _names_of(steps))


def _time_since_undone(entry: Entry, ancestry: Ancestry, base: int | None, wall_now: int) -> int | None:
    """How long ago a rollback undid the entry's turn: 0 if its replay is still to come, None if that is not known."""
    place = entry.assignments[-1]
    is_newly_undone = base is not None and place.after >= base
    if is_newly_undone or entry.claimed_at >= wall_now - _RECENT_NS:
        return 0
    undone_at = ancestry.undone_at(place.incarnation, place.after)
    return None if undone_at is None else max(0, wall_now - undone_at)


def _names_of(steps: Iterable[Entry]) -> str:
    return ", ".join(dict.fromkeys(step.name for step in steps))
