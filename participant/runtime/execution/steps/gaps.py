"""Tracks gaps in the effect ledger, and raises an alert for each.

A gap is a period in which steps may have run that no ledger knows of, for example after a restore from a backup
(`protocol.control.gaps`). A shared ledger's server is polled, so that operators learn of a gap before a step hits it.
"""

from __future__ import annotations

import asyncio
import contextvars
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Final

from participant.effects.reach import IN_DATABASE
from participant.runtime.base.part import Part
from protocol.control.alerts import GAP, Alert
from protocol.errors import SnapshotError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import EnterTopology
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.shared.core import Core
    from protocol.control.gaps import Gaps

LOOK_SECONDS: Final = 5.0


class GapWatch(Part):
    """Passes the current gaps to the step dispatcher, and reports them as alerts.

    Args:
        core: See `Core`.
        steps: Runs the steps.
        say_alerts: Sends a heartbeat at once.
        looks: Whether to poll the server. Off in simulations, which must become quiescent.
    """

    def __init__(self, core: Core, steps: StepRunner, say_alerts: Callable[[], None], *, looks: bool) -> None:
        self._core = core
        self._steps = steps
        self._say_alerts = say_alerts
        self._looks = looks
        self._at_the_server: list[Alert] = []
        self._former: set[str] = set()
        self._said: list[Alert] = []
        self._looking: asyncio.Task[None] | None = None

    def told(self, gaps: Gaps) -> None:
        """Apply the leader's list of open and closed gaps."""
        if gaps != self._steps.dispatcher.gaps:
            self._steps.dispatcher.gaps = gaps
            self._steps.extras.close_gaps(gaps.closed)
            if self._looking is not None:
                self._look_now()

    def added(self, hosts: Sequence[AgentHost]) -> None:
        self._note(chain.from_iterable(host.unheard for host in hosts))

    def entered(self, effect: EnterTopology) -> None:
        if effect.first:
            self._former.clear()
            self.added(self._core.roster.hosts)
        self._note(self._core.roster.notes.all)
        if self._looks:
            self._look_now()

    def halt(self) -> None:
        if self._looking is not None:
            self._looking.cancel()
            self._looking = None

    def stop(self) -> None:
        self.halt()

    def alerts(self) -> list[Alert]:
        gaps = self._steps.dispatcher.gaps
        alerts = [] if gaps.open is None else [Alert(kind=GAP, gap=gaps.open.name, detail=gaps.open.why)]
        lost = sorted(self._former.difference(gaps.closed))
        alerts += (Alert(kind=GAP, gap=name, detail="its effect ledger was lost, or is an older copy") for name in lost)
        return [*alerts, *self._at_the_server]

    def _note(self, ledgers: Iterable[str]) -> None:
        """Record which unreachable ledgers are lost. Another host's ledger may still exist, so it is not a gap."""
        self._former.update(name for name in ledgers if name.startswith((f"{self._core.id}/", IN_DATABASE)))

    def _look_now(self) -> None:
        self.halt()
        self._looking = self._core.tasks.spawn(self._look(), name="look for gaps", context=contextvars.Context())

    async def _look(self) -> None:
        losses = self._steps.extras.losses
        while True:
            if losses is not None:
                # Server errors are reported by the steps that need the server. Keep its last response.
                with suppress(SnapshotError):
                    self._at_the_server = await losses(self._core.machine.fence)
            if (alerts := self.alerts()) != self._said:
                self._said = alerts
                self._say_alerts()
            if losses is None:
                return
            await asyncio.sleep(LOOK_SECONDS)
