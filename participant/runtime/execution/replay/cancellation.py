"""The cancellation of one run of a turn. It is a sight of the trail, so a later run is cancelled at the same place (P11).

A turn may be cancelled while it does not run: it is parked, waits for its retry, or was undone by a crash. It then runs
again as far as it had come, so that its handler can tidy up. Until the handler has seen the cancellation, all that has
no recorded end is held back. After that, this holds for the strands that have not seen it
(`participant.runtime.execution.replay.strands`).

A step without an end is held back with all that it has done inside. But an adapter's tidying must know of a sub-agent's
payment. So a method of an object with ``__cleancut_catches_up__`` also runs as far as it had come, if it may be called again.
It does so even if it has an end, where the handler has got the cancellation in place of that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.hosting.cancelling import MARK
from participant.runtime.execution.replay.order import Wait

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.runtime.execution.replay.order import Order


class Cancellation(Wait):
    """It waits in the order, as the end of a call does.

    Args:
        order: Hands it to the handler.
        interrupt: Raises `asyncio.CancelledError` in the handler.
        seen: The handler has seen it before the commit that began this turn.
    """

    __slots__ = ("_begun", "_interrupt", "_order", "came_late", "seen", "was_seen")

    def __init__(self, order: Order, interrupt: Callable[[], None], *, seen: bool) -> None:
        super().__init__(MARK)
        self._order = order
        self._interrupt = interrupt
        self._begun = 0
        self.seen = seen
        self.came_late = order.begun > 0
        """The run had made calls before, so not all of them were held back."""
        self.was_seen = False
        """An earlier run has seen it, and may have begun to tidy up."""
        self.give = self._give
        if not seen:
            order.ready(self)

    @property
    def tidies_up(self) -> bool:
        """Whether the handler has begun a step, a question or a call since it saw the cancellation."""
        return self.seen and self._order.begun > self._begun

    def is_known_to(self, task: object) -> bool:
        """Whether a strand has seen it."""
        return self.seen and not self._order.strands.is_unaware(task)

    def is_unaware(self, wait: Wait) -> bool:
        """Whether the code that makes a call goes on as if the turn were not cancelled."""
        return not wait.released and not self.is_known_to(wait.task)

    def _give(self) -> None:
        order = self._order
        if order.closed:
            return
        self.seen = order.cancelled = True
        self._begun = order.begun
        self._interrupt()
