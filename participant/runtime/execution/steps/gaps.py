"""Tracks gaps (periods whose step records may be missing from the effect ledger), and raises an alert for each.

A gap is a period in which steps may have run that no ledger knows of, for example after a restore from a backup
(`protocol.control.gaps`). A shared ledger's server is polled, so that operators learn of a gap before a step hits it.
"""

from __future__ import annotations

import asyncio
import contextvars
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Final

from participant.effects.coverage import IN_DATABASE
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

POLL_SECONDS: Final = 5.0


class GapWatch(Part):
    """Passes the current gaps to the step dispatcher, and reports them as alerts.

    Args:
        core: See `Core`.
        steps: Runs the steps.
        report_alerts: Sends a heartbeat at once.
        polls: Whether to poll the server. Off in simulations, which must become quiescent.
    """

    def __init__(self, core: Core, steps: StepRunner, report_alerts: Callable[[], None], *, polls: bool) -> None:
        self._core = core
        self._steps = steps
        self._send_alerts = report_alerts
        self._polls = polls
        self._server_alerts: list[Alert] = []
        self._lost_ledgers: set[str] = set()
        self._reported: list[Alert] = []
        self._poller: asyncio.Task[None] | None = None

    def update(self, gaps: Gaps) -> None:
        """Apply the leader's list of open and closed gaps."""
        if gaps != self._steps.dispatcher.gaps:
            self._steps.dispatcher.gaps = gaps
            self._steps.extras.close_gaps(gaps.closed)
            if self._poller is not None:
                self._restart_polling()

    def added(self, hosts: Sequence[AgentHost]) -> None:
        self._record_lost(chain.from_iterable(host.unreachable_ledgers for host in hosts))

    def entered(self, effect: EnterTopology) -> None:
        if effect.first:
            self._lost_ledgers.clear()
            self.added(self._core.roster.hosts)
        self._record_lost(self._core.roster.notes.all)
        if self._polls:
            self._restart_polling()

    def halt(self) -> None:
        if self._poller is not None:
            self._poller.cancel()
            self._poller = None

    def stop(self) -> None:
        self.halt()

    def alerts(self) -> list[Alert]:
        gaps = self._steps.dispatcher.gaps
        alerts = [] if gaps.open is None else [Alert(kind=GAP, gap=gaps.open.name, detail=gaps.open.why)]
        lost = sorted(self._lost_ledgers.difference(gaps.closed))
        alerts += (Alert(kind=GAP, gap=name, detail="its effect ledger was lost, or is an older copy") for name in lost)
        return [*alerts, *self._server_alerts]

    def _record_lost(self, ledgers: Iterable[str]) -> None:
        """Record which unreachable ledgers are lost. Another host's ledger may still exist, so it is not a gap."""
        self._lost_ledgers.update(name for name in ledgers if name.startswith((f"{self._core.id}/", IN_DATABASE)))

    def _restart_polling(self) -> None:
        self.halt()
        self._poller = self._core.tasks.spawn(self._poll(), name="look for gaps", context=contextvars.Context())

    async def _poll(self) -> None:
        losses = self._steps.extras.losses
        while True:
            if losses is not None:
                # Server errors are reported by the steps that need the server. Keep its last response.
                with suppress(SnapshotError):
                    self._server_alerts = await losses(self._core.machine.fence)
            if (alerts := self.alerts()) != self._reported:
                self._reported = alerts
                self._send_alerts()
            if losses is None:
                return
            await asyncio.sleep(POLL_SECONDS)
