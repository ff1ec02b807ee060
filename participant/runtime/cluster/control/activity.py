"""Reports turn, byte and output counts to the leader, which uses them to trigger epochs.

`ActivityMeter` decides when a report is due. This module supplies its counters and timer.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.machine.activity import ActivityMeter, Counts
from participant.runtime.base.part import Part

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from participant.machine.events import Delivery
    from participant.runtime.base.clock import Cancellable
    from participant.runtime.network.connection.client import Control
    from participant.runtime.shared.core import Core
    from protocol.control.triggers import Triggers
    from protocol.ids import Epoch


class ActivityReporter(Part):
    """The reports of one participant. The driver calls `received` and `report` only while `on` is set."""

    def __init__(self, core: Core, *, control: Control, turns: Callable[[], int], logged: bool) -> None:
        self._core = core
        self._control = control
        self._turns = turns
        """Returns the number of committed turns."""
        self._logged = logged
        """Turns are logged, so outputs wait for no epoch."""
        self.on = False
        self._meter = ActivityMeter()
        self._bytes = 0
        self._outputs = 0
        self._timer: Cancellable | None = None

    def watch(self, triggers: Triggers | None) -> None:
        self.stop()
        self.on = triggers is not None
        self._meter.watch(triggers)
        self.report()

    def received(self, deliveries: Iterable[Delivery]) -> None:
        """Count the bytes delivered to local agents."""
        self._bytes += sum(len(data) for _, data in deliveries)

    def emitted(self) -> None:
        """A turn has emitted outputs."""
        if not self._logged:
            self._outputs += 1

    def report(self) -> None:
        """Report what the leader does not know yet."""
        if not self.on:
            return
        report = self._meter.poll(self._core.machine.session, self._counts(), self._core.clock.now())
        if report is not None:
            self._control.send(report)
        if self._timer is None and (at := self._meter.next_poll_at) is not None:
            self._timer = self._core.clock.call_at(at, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self.report()

    def _counts(self) -> Counts:
        return Counts(self._turns(), self._bytes, self._outputs)

    def cut(self, epoch: Epoch) -> None:
        self._meter.cut(epoch, self._counts())
        self.report()

    def committed(self, epoch: Epoch) -> None:
        self._meter.committed(epoch)

    def dropped(self, epoch: Epoch) -> None:
        self._meter.dropped(epoch)
        self.report()

    def halt(self) -> None:
        self._meter.halt(self._counts())
        self.report()

    def stop(self) -> None:
        self.on = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
