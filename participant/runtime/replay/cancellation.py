"""The cancellation of one run of a turn. It is a sight of the trail, so a later run is cancelled at the same place (P11).

A turn may be cancelled while it does not run: it is parked, waits for its retry, or was undone by a crash. It then runs
again as far as it had come, so that its handler can tidy up. Until the handler has seen the cancellation, all that has
no recorded end is held back.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.cancelling import MARK
from participant.runtime.replay.order import Wait

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from participant.runtime.replay.order import Order
    from protocol.epochs.journal import Position


class Cancellation(Wait):
    """See the module.

    Args:
        order: Hands it to the handler.
        ended: The steps, questions and calls that have a recorded end.
        interrupt: Raises `asyncio.CancelledError` in the handler.
        seen: The handler has seen it before the commit that began this turn.
    """

    __slots__ = ("_begun", "_ended", "_held", "_interrupt", "_order", "seen")

    def __init__(self, order: Order, ended: set[Position], interrupt: Callable[[], None], *, seen: bool) -> None:
        super().__init__(MARK)
        self._order = order
        self._ended = ended
        self._interrupt = interrupt
        self._held: list[asyncio.Future[None]] = []
        self._begun = 0
        self.seen = seen
        self.give = self._give
        if not seen:
            order.ready(self)

    @property
    def tidies_up(self) -> bool:
        """Whether the handler has begun a step, a question or a call since it saw the cancellation."""
        return self.seen and self._order.begun > self._begun

    def holds(self, wait: Wait) -> bool:
        """Whether a step, question or call must not go on yet."""
        assert self._order.trail is not None, "a call waits until it is read"
        return not (self.seen or wait.of in self._ended or wait.of in self._order.trail.ahead)

    def hold(self, wait: Wait) -> asyncio.Future[None]:
        """Ends if the handler still waits for this after it has seen the cancellation, as through ``asyncio.shield``."""
        wait.parks = True
        self._held.append(self._order.loop.create_future())
        return self._held[-1]

    def _give(self) -> None:
        order = self._order
        if order.closed:
            return
        self.seen, self._begun = True, order.begun
        order.stalled.update(dict.fromkeys(self._held, lambda: True))
        self._interrupt()
