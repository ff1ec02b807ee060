"""Resumes suspended agents (`protocol.epochs.suspension`) on a running participant during a handover. No I/O.

The leader's `Resume` command is identified by a *ticket*. The sequence is:
`Resume` → `LoadSuspended` → `SuspendedLoaded` → `ResumeReady` → a topology with that ticket → `ResumeAgents`.

Until that topology arrives, the loaded agents are in no cut and run no turn, because the leader may still assign them
to another member.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.machine.events import Effect, LoadSuspended, ResumeAgents, SendControl, SuspendedLoaded
from protocol.control.messages import Resume, ResumeReady

if TYPE_CHECKING:
    from participant.machine.router import Router


class Arrivals:
    """Tracks `Resume` commands for one process and incarnation.

    Attributes:
        order: The command in progress.
    """

    def __init__(self, router: Router) -> None:
        self._router = router
        self.order: Resume | None = None
        self._loaded: SuspendedLoaded | None = None
        self._done = ""
        """Ticket of the last completed command."""

    def command_received(self, command: Resume, out: list[Effect]) -> None:
        """Start a new command, replacing the previous one, or resend the response to a duplicate."""
        if command.ticket == self._done:
            return
        if self.order is None or self.order.ticket != command.ticket:
            self.order = command
            self._loaded = None
            out.append(LoadSuspended(order=command))
        elif self._loaded is not None:
            self.loaded(self._loaded, out)

    def loaded(self, event: SuspendedLoaded, out: list[Effect]) -> None:
        """Report the result of loading to the leader, unless the command has been superseded."""
        command = self.order
        if command is not None and command.ticket == event.ticket:
            self._loaded = event
            answer = ResumeReady(
                session=command.session, ticket=command.ticket, failure=event.failure[:4096], declined=event.declined
            )
            out.append(SendControl(message=answer))

    def loaded_before(self, command: Resume, event: SuspendedLoaded) -> None:
        """Adopt a command that a previous process answered and whose agents this process has reloaded."""
        self.order = command
        self._loaded = event

    def enter(self, ticket: str, out: list[Effect]) -> None:
        """Activate the loaded agents if the new topology has their ticket. Call before routing with that topology."""
        command = self.order
        loaded = self._loaded
        if command is None or command.ticket != ticket:
            return
        assert loaded is not None, "agents are placed only after they were loaded"
        self.order = None
        self._loaded = None
        self._done = ticket
        self._router.wait_first(loaded.unrouted)
        if loaded.inputs is not None:
            self._router.inputs.adopt(loaded.inputs)
        out.append(ResumeAgents(order=command, unrouted=loaded.unrouted))
