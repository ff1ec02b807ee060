"""The dependencies that all runtime components share: the protocol state machine, clock, tasks and agent roster."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from protocol.restore.ancestry import identity_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.machine.events import Event
    from participant.machine.machine import ParticipantMachine
    from participant.runtime.base.clock import Clock
    from participant.runtime.base.repeated_errors import RepeatedErrors
    from participant.runtime.base.tasks import TaskSet
    from participant.runtime.shared.lifetime import Lifetime
    from participant.runtime.shared.roster import Roster
    from protocol.errors import SnapshotError
    from protocol.ids import ClusterIdentity, ParticipantId


@dataclass(frozen=True, kw_only=True, eq=False)
class Core:
    """Holds no components. One that needs another takes it in its constructor, which keeps dependencies visible."""

    id: ParticipantId
    cluster: str
    """The cluster's name."""
    machine: ParticipantMachine
    clock: Clock
    tasks: TaskSet
    roster: Roster
    lifetime: Lifetime
    errors: RepeatedErrors
    feed: Callable[[Event], None]
    """Passes an event to the state machine and executes the resulting effects."""
    wake: Callable[[], None]
    """Schedules ready turns and outgoing messages for this loop iteration or the next."""
    end: Callable[[SnapshotError | None], None]
    """Shuts the participant down. With an error, all side effects stop immediately."""

    def minted_identity(self) -> str:
        """Return the cluster's randomly generated identity, or "" if it is identified only by its name."""
        return "" if self.machine.ancestry is None else self.machine.ancestry.identity

    def cluster_identity(self) -> ClusterIdentity:
        """Return the cluster's identity, which is known once the participant has joined."""
        return identity_of(self.machine.ancestry, self.cluster)
