"""Warns about an on-demand kind that declares a schedule but has no agent to run it."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from participant.runtime.base.part import Part
from protocol import checks
from protocol.control.alerts import PROGRAM_MISTAKE, Alert

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.program import Program
    from protocol.ids import Epoch

log = logging.getLogger("cleancut.participant")


class UnusedSchedules(Part):
    """Checks each kind once. Only the host of its first shard does, so that a fleet logs one warning."""

    def __init__(self, core: Core, program: Program, sleepers: Sleepers) -> None:
        self._core = core
        self._sleepers = sleepers
        self._alerts: dict[str, Alert] = {}
        """By kind, until its first agent is here."""
        self._unchecked = [cls for cls in program.classes if cls.__cleancut_schedules__ and cls.kind in program.hosted]

    def cut(self, epoch: Epoch) -> None:
        for cls in tuple(self._unchecked):
            if 0 not in self._core.machine.router.shards.numbers(cls.kind):
                continue
            self._unchecked.remove(cls)
            if not any(map(self._has_agent, cls.__cleancut_kinds__)):
                mistake = (
                    f"the kind {cls.kind} has a schedule, but no agent on {self._core.id} to run it: an agent in "
                    "hosts= exists only from its first message. Send it one, or declare it instead: "
                    f'Participant({cls.__name__}("main"))'
                )
                log.warning("%s", mistake)
                self._alerts[cls.kind] = Alert(kind=PROGRAM_MISTAKE, detail=checks.UNUSED_SCHEDULE.describe(mistake))

    def added(self, hosts: Sequence[AgentHost]) -> None:
        if self._alerts:
            for host in hosts:
                self._alerts.pop(host.agent.kind, None)

    def alerts(self) -> list[Alert]:
        return list(self._alerts.values())

    def _has_agent(self, kind: str) -> bool:
        prefix = f"{kind}/"
        roster = self._core.roster
        asleep = self._sleepers.asleep
        first_filed = next(asleep.filed.after(prefix), "")
        agents = (*roster.by_id, *roster.backlog.by_agent, *asleep.recent, first_filed)
        return any(agent.startswith(prefix) for agent in agents)
