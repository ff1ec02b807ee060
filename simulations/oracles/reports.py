"""Checks that a leader does not overlook the snapshot reports that it is batching (promise P4).

The oracle watches the events and effects of the leader's state machine. A member that has reported must not be blamed
for an abort. Its report must be proposed within the time limit, and before any abort of its epoch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.leader.events import BecameLeader, CommandApplied, MessageArrived, Propose, Send, TimerFired
from coordinator.ledger import AbortCommand, MarkLostCommand, ReportsCommand, SealCommand
from protocol.control.messages import LocalReport, Registered
from protocol.limits import LEDGER_RESULTS_REMEMBERED_MAX, REPORT_WAIT_NS
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from coordinator.leader.events import Effect, Event
    from coordinator.ledger import Command, CommandId, Ledger


class ReportOracle:
    """The reports that one coordinator has received in its latest term."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._connections: dict[int, int] = {}
        """Session -> the connection on which it has registered."""
        self._received: set[tuple[int, str]] = set()
        self._unproposed: dict[tuple[int, str], int] = {}
        self._pending: set[CommandId] = set()
        """Reports may have to wait for the outcome of these commands."""
        self._newest = 0

    def stepped(self, event: Event, effects: Sequence[Effect], now: int, *, leads: bool) -> None:
        """Track and check one step of the state machine."""
        if not leads or type(event) is BecameLeader:
            for collection in (self._connections, self._received, self._unproposed, self._pending):
                collection.clear()
            return
        if type(event) is CommandApplied:
            self._pending.discard(event.id)
        elif type(event) is MessageArrived and type(event.message) is LocalReport:
            self._arrived(event.connection, event.message, now)
        for effect in effects:
            if type(effect) is Propose and effect.command.id[1] > self._newest:
                self._newest = effect.command.id[1]
                self._proposed(effect.command)
            elif type(effect) is Send and type(effect.message) is Registered:
                self._connections[effect.message.session] = effect.connection
        if type(event) is TimerFired and not self._pending:
            for (epoch, name), since in self._unproposed.items():
                record = self._ledger.epochs.get(epoch)
                if now > since + REPORT_WAIT_NS and record is not None and record.open:
                    raise Violation("P4", f"the report of {name} for epoch {epoch} has waited for {now - since} ns")

    def _arrived(self, connection: int, report: LocalReport, now: int) -> None:
        record = self._ledger.epochs.get(report.epoch)
        if record is None or not record.open or self._connections.get(report.session) != connection:
            return
        for name, member in record.members.items():
            if member.session == report.session and not member.snapshot and (report.epoch, name) not in self._received:
                self._received.add((report.epoch, name))
                self._unproposed[report.epoch, name] = now

    def _proposed(self, command: Command) -> None:
        self._pending.add(command.id)
        # Otherwise the command was created earlier and queued, so it may predate a report.
        made_now = command.id[1] - command.done <= LEDGER_RESULTS_REMEMBERED_MAX
        if isinstance(command, ReportsCommand | SealCommand):
            for report in command.reports or ():
                self._unproposed.pop((report.epoch, report.participant), None)
        elif isinstance(command, AbortCommand | MarkLostCommand) and made_now:
            for note in command.waiting:
                if (command.epoch, note.participant) in self._received:
                    raise Violation("P4", f"{note.participant} has reported for epoch {command.epoch}, and is blamed")
            for epoch, name in self._unproposed:
                if epoch == command.epoch:
                    raise Violation("P4", f"epoch {epoch} aborts without the report of {name}")
