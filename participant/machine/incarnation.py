"""Moves a participant into a new incarnation, the cluster generation that each rollback starts. No I/O.

Rules (checked exhaustively by the model in `tests/model` as R1, R3 and R5):

* A participant enters an incarnation at most once, and persists its number first. It rejects a `Restore` command for an
  incarnation that a previous process entered, because it cannot know what that process did there.
* A duplicate command is answered again, because the leader that first sent it may be gone.
* A command for a newer incarnation replaces one in progress. Late results of the older one are ignored.

The sequence is `HaltAgents` → `PersistIncarnation` → `RestoreLocal` → `Restored`. Agents start running when the first
topology of the new incarnation arrives.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.machine.events import LocalNotRestored, LocalRestored, RestoreLocal
from protocol.control.messages import Restore, Restored, RestoreFailed

if TYPE_CHECKING:
    from protocol.ids import Session


class IncarnationGate:
    """Tracks the current `Restore` command of one process.

    Attributes:
        entered: Highest incarnation that any process of this participant has entered, according to its disk.
        order: The newest accepted command.
        answer: The response to that command, once it has finished.
    """

    __slots__ = ("answer", "entered", "order")

    def __init__(self, entered: int) -> None:
        self.entered = entered
        self.order: Restore | None = None
        self.answer: Restored | RestoreFailed | None = None

    @property
    def may_start(self) -> bool:
        """Whether a topology may be accepted: the epoch is loaded, or this process joins without a restore."""
        return self.order is None or isinstance(self.answer, Restored)

    def repeated(self, incarnation: int) -> bool:
        """Whether the current command is already for this incarnation."""
        return self.order is not None and self.order.incarnation == incarnation

    def accept(self, command: Restore) -> None:
        """Make this the current command."""
        self.order = command
        self.answer = None

    def persisted(self, incarnation: int) -> RestoreLocal | None:
        """Record that the incarnation is durable. Return the next effect if the command is still current."""
        self.entered = max(self.entered, incarnation)
        command = self.order
        if command is None or command.incarnation != incarnation or self.answer is not None:
            return None
        return RestoreLocal(order=command)

    def restored(self, event: LocalRestored, session: Session) -> Restored | None:
        """Return the response for a successful restore, or None if the result is stale."""
        if not self.repeated(event.incarnation) or self.answer is not None:
            return None
        self.answer = Restored(session=session, incarnation=event.incarnation, state=event.state, took_ns=event.took_ns)
        return self.answer

    def not_restored(self, event: LocalNotRestored, session: Session) -> RestoreFailed | None:
        """Return the response for a failed restore, or None if the result is stale."""
        if not self.repeated(event.incarnation) or self.answer is not None:
            return None
        self.answer = RestoreFailed(
            session=session,
            incarnation=event.incarnation,
            kind=event.kind,
            cause=event.cause[:4096],
            damage=event.damage,
        )
        return self.answer

    def refuse(self, command: Restore) -> RestoreFailed:
        """Build the rejection for an incarnation that a previous process has entered."""
        cause = (
            f"session {command.session} cannot enter incarnation {command.incarnation}: "
            f"incarnation {self.entered} was entered by a previous process of this participant"
        )
        return RestoreFailed(session=command.session, incarnation=command.incarnation, kind="entered", cause=cause)
