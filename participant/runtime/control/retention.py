"""A participant's side of retention: tells the leader which epochs it still needs, and forgets steps that none can bring back."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.runtime.base.part import Part

if TYPE_CHECKING:
    from participant.runtime.core import Core
    from participant.runtime.outside.output_delivery import OutputDelivery
    from participant.runtime.steps.runner import StepRunner
    from participant.runtime.turn_log.log import TurnLog
    from protocol.control.messages import EpochCommitted
    from protocol.ids import Epoch

EXPIRY_PAUSE_NS: Final = 5_000_000_000
"""To find old entries takes a look at all of them, so it is not done for each epoch."""


class Retention(Part):
    """Follows the epochs of one participant."""

    def __init__(
        self,
        core: Core,
        *,
        output_delivery: OutputDelivery,
        steps: StepRunner | None,
        turn_log: TurnLog | None,
        expire_keys: bool,
    ) -> None:
        self._core = core
        self._output_delivery = output_delivery
        self._steps = steps
        self._turn_log = turn_log
        self._expire_keys = expire_keys
        self._began = 0
        self._committed = 0
        self._open: dict[int, int] = {}
        """Open epoch -> the committed one whose chunks it names."""
        self._expired_before = 0
        self._expires_at = 0

    @property
    def base(self) -> int:
        """See `protocol.control.messages.Heartbeat.base`."""
        turn_log = self._turn_log
        logged = self._committed if turn_log is None else turn_log.base_epoch
        return max(self._began, min(self._committed, logged, *self._open.values()))

    def begin(self, epoch: int) -> None:
        """The agents start, and need nothing older than this epoch."""
        self._began = epoch

    def cut(self, epoch: Epoch) -> None:
        """See `Part`."""
        self._open[epoch] = self._committed

    def committed(self, epoch: Epoch) -> None:
        """See `Part`."""
        if self._open.pop(epoch, None) is not None:
            self._committed = max(self._committed, epoch)

    def dropped(self, epoch: Epoch) -> None:
        """See `Part`."""
        self._open.pop(epoch, None)

    def halt(self) -> None:
        """See `Part`."""
        self._open.clear()
        self._began = self._committed = 0

    def told(self, message: EpochCommitted) -> None:
        """The machine has had this message. It counts if the agents that run now were in its epoch."""
        horizon = message.horizon
        ancestry, now = self._core.machine.ancestry, self._core.clock.now()
        if message.epoch != self._committed or ancestry is None:
            return
        self._output_delivery.expiry.advance(horizon, ancestry)
        if self._steps is not None and horizon and horizon > self._expired_before and now >= self._expires_at:
            self._expired_before, self._expires_at = horizon, now + EXPIRY_PAUSE_NS
            self._steps.expire(horizon, keys=self._expire_keys)
