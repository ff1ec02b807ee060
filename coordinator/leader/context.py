"""State shared by the components of the leader's state machine: ledger, proposals, leases and pending effects."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordinator.leader.ages import Ages, Spacing
from coordinator.leader.events import Answer, CloseConnection, Effect, EpochTriggered, RestoreRequested, Send
from coordinator.leader.leases import Leases
from coordinator.leader.proposals import Proposals, Slot
from coordinator.ledger import AbortCommand, Command, Ledger, MarkLostCommand, RollbackCommand

if TYPE_CHECKING:
    from collections.abc import Callable

    from protocol.control.messages import FromLeader


class LeaderContext:
    """Shared by `Leader`, `Members` and `Epochs` of one coordinator."""

    def __init__(
        self, ledger: Ledger, *, client: str, lease_ns: int, ages: Ages | None = None, in_database: bool = False
    ) -> None:
        self.in_database = in_database
        """Whether the ledger and all participants' logs share one database."""
        self.ledger = ledger
        """For reading only."""
        self.ages = ages if ages is not None else Ages()
        self.proposals = Proposals(client)
        self.leases = Leases(ledger, lease_ns)
        self.term = 0
        """This leader's term, or 0 while it is not leading."""
        self.wall_offset = 0
        """The wall clock minus the clock of limits. Stored usage needs times that mean the same after a reboot."""
        self.out: list[Effect] = []
        self.is_adopting: Callable[[], bool] = lambda: False
        """Whether agents are being placed for a rollback, whose target epoch must then stay the same."""
        self.before_abort: Callable[[], None] = lambda: None
        """Proposes buffered reports. Called before any command that may abort an epoch, so its record has them."""

    def set_wall_offset(self, offset: int) -> None:
        """Follow an adjustment of the wall clock. Jitter is ignored, or stored usage would seem to keep changing."""
        if abs(offset - self.wall_offset) > 1_000_000_000:
            self.wall_offset = offset

    def take_effects(self) -> tuple[Effect, ...]:
        """Return and clear the effects of the current step."""
        effects = tuple(self.out)
        self.out.clear()
        return effects

    def propose(
        self,
        slot: Slot,
        command: Command,
        *,
        request: str = "",
        spacing: Spacing | None = None,
        again: EpochTriggered | RestoreRequested | None = None,
    ) -> None:
        """Propose a command in this leader's term. No other proposal with the key `slot` may be pending."""
        if isinstance(command, AbortCommand | MarkLostCommand | RollbackCommand):
            self.before_abort()
        self.out.extend(
            self.proposals.put(slot, command, term=self.term, request=request, spacing=spacing, again=again)
        )

    def send(self, session: int, message: FromLeader) -> None:
        """Send to a session if it is connected. Otherwise it catches up when it registers again."""
        lease = self.leases.lease(session)
        if lease is not None and lease.connection is not None:
            self.out.append(Send(connection=lease.connection, message=message))

    def send_to(self, connection: int, message: FromLeader) -> None:
        """Send on a connection on which nobody has registered."""
        self.out.append(Send(connection=connection, message=message))

    def close(self, connection: int, reason: str) -> None:
        """End a connection."""
        self.out.append(CloseConnection(connection=connection, reason=reason))

    def answer(self, request: str, **result: Any) -> None:  # noqa: ANN401 - JSON values
        """Answer a request with a result."""
        self.out.append(Answer(request=request, result=result))

    def refuse(self, request: str, code: str, text: str) -> None:
        """Answer a request with a refusal."""
        self.answer(request, ok=False, code=code, sentence=text)
