"""What the parts of a driver have in common: the machine, time, tasks and the roster."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from protocol.restore.ancestry import identity_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.machine.events import Event
    from participant.machine.machine import ParticipantMachine
    from participant.runtime.base.clock import Clock
    from participant.runtime.base.tasks import TaskSet
    from participant.runtime.shared.lifetime import Lifetime
    from participant.runtime.shared.roster import Roster
    from protocol.errors import SnapshotError
    from protocol.ids import ClusterIdentity, ParticipantId


@dataclass(frozen=True, kw_only=True, eq=False)
class Core:
    """It leads to no part. A part that needs another one names it in its constructor, so the dependency can be seen."""

    id: ParticipantId
    cluster: str
    """The cluster's name."""
    machine: ParticipantMachine
    clock: Clock
    tasks: TaskSet
    roster: Roster
    lifetime: Lifetime
    feed: Callable[[Event], None]
    """Gives the machine an event, and carries out its effects."""
    wake: Callable[[], None]
    """Lets turns run, and what was sent leave, in this turn of the event loop or the next."""
    end: Callable[[SnapshotError | None], None]
    """Ends the participant. With an error, nothing has an effect from that moment on."""

    def minted_identity(self) -> str:
        """The cluster's identity; "": it has only a name."""
        return "" if self.machine.ancestry is None else self.machine.ancestry.identity

    def cluster_identity(self) -> ClusterIdentity:
        """The cluster's identity. It is known once this is a member."""
        return identity_of(self.machine.ancestry, self.cluster)
