"""Cancels one run of a turn. The cancellation is a replay event, so a later run is cancelled at the same point.

A turn can be cancelled while it is not running: it is parked, awaits a retry, or was lost in a crash. It is then
replayed up to where it stopped, so that its handler can clean up. Until the handler receives the cancellation, every
call without a recorded outcome is blocked. After that, only the child tasks and threads that have not received it are
blocked (`participant.runtime.execution.replay.children`).

Blocking an unfinished step also hides its nested steps, but an adapter's cleanup must know about a sub-agent's payment.
So a step with `StepSpec.catches_up` is replayed too, if it is safe to call again.
This also applies to a finished step if the handler received the cancellation instead of its outcome.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.hosting.cancelling import MARK
from participant.runtime.execution.replay.sequencer import Wait

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.runtime.execution.replay.sequencer import Sequencer


class Cancellation(Wait):
    """A cancellation, queued for delivery like the outcome of a call.

    Args:
        sequencer: Delivers it to the handler.
        interrupt: Raises `asyncio.CancelledError` in the handler.
        seen: The handler already received it before the commit that started this turn.
    """

    __slots__ = ("_calls_at_delivery", "_interrupt", "_sequencer", "came_late", "seen", "was_seen")

    def __init__(self, sequencer: Sequencer, interrupt: Callable[[], None], *, seen: bool) -> None:
        super().__init__(MARK)
        self._sequencer = sequencer
        self._interrupt = interrupt
        self._calls_at_delivery = 0
        self.seen = seen
        self.came_late = sequencer.calls_started > 0
        """Whether the run had already started calls, so that not all of them were blocked."""
        self.was_seen = False
        """Whether an earlier run received the cancellation, and may have started its cleanup."""
        self.deliver = self._deliver
        if not seen:
            sequencer.ready(self)

    @property
    def is_cleaning_up(self) -> bool:
        """Whether the handler has started a step, a question or a call since it received the cancellation."""
        return self.seen and self._sequencer.calls_started > self._calls_at_delivery

    def is_known_to(self, task: object) -> bool:
        """Whether this task has received the cancellation."""
        return self.seen and not self._sequencer.children.is_unaware(task)

    def is_unaware(self, wait: Wait) -> bool:
        """Whether the code making this call is still running as if the turn were not cancelled."""
        return not wait.released and not self.is_known_to(wait.task)

    def _deliver(self) -> None:
        sequencer = self._sequencer
        if sequencer.closed:
            return
        self.seen = sequencer.cancelled = True
        self._calls_at_delivery = sequencer.calls_started
        self._interrupt()
