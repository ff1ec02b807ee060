"""Collects a participant's alerts (`protocol.control.alerts`) for its heartbeats.

Alerts are read from the present state each time. So turns pay nothing for them, and no rollback leaves one behind.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from participant.agents.messaging.message_types import RESERVED_PREFIX
from protocol.control.alerts import (
    DATABASE_AWAY,
    DISK_FULL,
    FAILED_START,
    MISSING_AGENT,
    MISSING_CODE,
    RETRYING,
    Alert,
    Alerts,
    one_line,
)
from protocol.limits import ALERTS_LISTED_MAX, MISSING_AGENT_NS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.machine.machine import ParticipantMachine
    from participant.runtime.base.clock import Clock
    from protocol.system.disk_space import DiskSpace

log = logging.getLogger("cleancut.participant")

_MANY_AGENTS: Final = 1_000
_REUSE_FACTOR: Final = 20
"""With many agents, alerts are used for this many times as long as it took to collect them: 0.1 s if 20,000 fail at once."""


class AlertCollector:
    """Asks each source for its alerts.

    Args:
        hosts: Gives the agents that may have something to report.
        machine: Holds the messages to agents that nobody hosts.
        clock: The driver's clock.
    """

    def __init__(self, hosts: Callable[[], Sequence[AgentHost]], machine: ParticipantMachine, clock: Clock) -> None:
        self._hosts = hosts
        self._clock = clock
        self._last = Alerts()
        self._valid_until = 0
        self.sources: list[Callable[[], Iterable[Alert]]] = [
            lambda: retry_alerts(hosts()),
            lambda: carried_alerts(hosts()),
            MissingAgents(machine, clock).alerts,
        ]
        """Each is called on the event loop for each heartbeat, and gives one alert for each agent and kind."""

    def collect(self) -> Alerts:
        """The alerts of this moment."""
        began = self._clock.now()
        if began >= self._valid_until:
            self._last = Alerts().plus(alert for source in self.sources for alert in source())
            if len(self._hosts()) > _MANY_AGENTS:
                self._valid_until = began + _REUSE_FACTOR * (self._clock.now() - began)
        return self._last


class MissingAgents:
    """Reports agents that nobody hosts, once messages have waited for them for `MISSING_AGENT_NS`."""

    def __init__(self, machine: ParticipantMachine, clock: Clock) -> None:
        self._machine = machine
        self._router = machine.router
        self._clock = clock
        self._since: dict[str, int] = {}
        """Agent -> instant at which messages were first seen to wait for it."""
        self._logged: set[str] = set()

    def alerts(self) -> list[Alert]:
        """One alert for each such agent. New ones are logged, too."""
        router, now = self._router, self._clock.now()
        # Without a topology no agent runs here: all messages wait, whoever hosts their targets.
        backlogs = router.backlogs if self._machine.topology is not None else {}
        self._since = {agent: self._since.get(agent, now) for agent in backlogs}
        found = [self._alert(agent) for agent, since in self._since.items() if now - since >= MISSING_AGENT_NS]
        new = [alert for alert in found if alert.agent not in self._logged]
        self._logged = {alert.agent for alert in found}
        for alert in new[:ALERTS_LISTED_MAX]:
            log.warning("messages wait for %s until a participant hosts it: %s", alert.agent, alert.detail)
        if len(new) > ALERTS_LISTED_MAX:
            log.warning("messages wait for %d more agents that nobody hosts", len(new) - ALERTS_LISTED_MAX)
        return found

    def _alert(self, agent: str) -> Alert:
        senders = self._router.backlogs[agent].senders
        first = next(iter(senders))
        detail = f"sent by {first}" + (f" and {len(senders) - 1} more" if len(senders) > 1 else "")
        if agent in self._router.suspended:
            detail += "; its participant has left"
        elif agent in self._router.moving:
            detail += "; its shard is between two hosts"
        return Alert(kind=MISSING_AGENT, agent=agent, count=senders.total(), sender=first, detail=detail)


def disk_alerts(space: DiskSpace) -> Iterator[Alert]:
    """One alert while a write to the participant's own folder or to its database waits."""
    if why := space.lacking:
        yield Alert(kind=DATABASE_AWAY if why.startswith("postgresql://") else DISK_FULL, detail=why)


def carried_alerts(hosts: Sequence[AgentHost]) -> Iterator[Alert]:
    """Agents with work that waits because the code here cannot run them."""
    for host in hosts:
        if host.carried is not None:
            detail = host.carried.problem or f"it needs code with state_version {host.carried.version}"
            yield Alert(kind=MISSING_CODE, agent=host.id, detail=one_line(detail))


def retry_alerts(hosts: Sequence[AgentHost]) -> Iterator[Alert]:
    """Agents with messages that have failed and are tried again."""
    for host in hosts:
        if host.parked is not None or host.lacks_code or not (host.wait_until or host.retries or host.mailbox):
            continue
        failed = [(each.message, each.reason) for each in host.retrying()]
        # The alert must last while the next attempt runs, which may take as long as a time-out. But an attempt that has
        # come to a question may rightly wait for days, and is listed with the questions.
        if host.mailbox and (head := host.mailbox[0][0]).attempts and not host.wait_until and not host.dead:
            asks = any(each.message_id == head.turn_id for each in host.questions.values())
            failed += [] if asks else [(head, "the next attempt is running")]
        if not failed:
            continue
        message, reason = failed[0]
        how = f"failed at attempt {message.attempts}: {reason}"
        if message.type.startswith(RESERVED_PREFIX):
            hook = "its migration" if host.migrating else f"on_{message.type.removeprefix(RESERVED_PREFIX)}"
            yield Alert(kind=FAILED_START, agent=host.id, detail=f"{hook} {how}")
        else:
            detail = f"{message.type} from {message.source} {how}"
            yield Alert(kind=RETRYING, agent=host.id, count=len(failed), detail=detail)
