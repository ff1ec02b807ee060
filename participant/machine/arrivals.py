"""How suspended agents (`protocol.epochs.suspension`) come to a running participant. Pure.

Steps: `Resume` → `LoadSuspended` → `SuspendedLoaded` → `ResumeReady` → a topology with the order's ticket → `ResumeAgents`.
Until that topology the loaded agents are in no cut and run no turn, since the leader may still give them to another member.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.machine.events import LoadSuspended, ResumeAgents, SendControl
from protocol.control.messages import ResumeReady

if TYPE_CHECKING:
    from participant.machine.events import Effect, SuspendedLoaded
    from participant.machine.router import Router
    from protocol.control.messages import Resume


class Arrivals:
    """The orders to resume agents, for one process and incarnation.

    Attributes:
        order: The order that is being carried out.
    """

    def __init__(self, router: Router) -> None:
        self._router = router
        self.order: Resume | None = None
        self._loaded: SuspendedLoaded | None = None
        self._done = ""
        """Ticket of the last order whose agents have arrived."""

    def ordered(self, order: Resume, out: list[Effect]) -> None:
        """Obey an order in place of the one before, or answer it again."""
        if order.ticket == self._done:
            return
        if self.order is None or self.order.ticket != order.ticket:
            self.order, self._loaded = order, None
            out.append(LoadSuspended(order=order))
        elif self._loaded is not None:
            self.loaded(self._loaded, out)

    def loaded(self, event: SuspendedLoaded, out: list[Effect]) -> None:
        """Tell the leader how the loading has ended, unless another order has come."""
        order = self.order
        if order is not None and order.ticket == event.ticket:
            self._loaded = event
            answer = ResumeReady(
                session=order.session, ticket=order.ticket, failure=event.failure[:4096], declined=event.declined
            )
            out.append(SendControl(message=answer))

    def loaded_before(self, order: Resume, event: SuspendedLoaded) -> None:
        """An earlier process has answered this order, and this one has loaded its agents again."""
        self.order, self._loaded = order, event

    def enter(self, ticket: str, out: list[Effect]) -> None:
        """Let the loaded agents arrive if a topology has their ticket. Call this before messages are routed by it."""
        order, loaded = self.order, self._loaded
        if order is None or order.ticket != ticket:
            return
        assert loaded is not None, "agents are placed only after they were loaded"
        self.order, self._loaded, self._done = None, None, ticket
        self._router.wait_first(loaded.unrouted)
        self._router.inputs.merge(loaded.inputs)
        out.append(ResumeAgents(order=order, unrouted=loaded.unrouted))
