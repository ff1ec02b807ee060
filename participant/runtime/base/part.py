"""The base class of a participant's runtime components ("parts"), with their lifecycle callbacks."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import EnterTopology
    from protocol.control.alerts import Alert
    from protocol.ids import Epoch


class Part:
    """A runtime component. The driver calls each callback on all parts in order, on the event loop."""

    def added(self, hosts: Sequence[AgentHost]) -> None:
        """Called when agents are added to this process. Restored agents start at the next `entered`."""

    def removed(self, hosts: Sequence[AgentHost]) -> None:
        """Called when agents are removed from this process. None of them is running a turn."""

    def entered(self, effect: EnterTopology) -> None:
        """Called when a new topology takes effect. The agents are running, and may include new ones."""

    def cut(self, epoch: Epoch) -> None:
        """Called when agent state is frozen for an epoch. Anything after this call is not in the snapshot."""

    def committed(self, epoch: Epoch) -> None:
        """Called when an epoch has committed."""

    def dropped(self, epoch: Epoch) -> None:
        """Called when an epoch ends without committing. Release anything retained for it."""

    def halt(self) -> None:
        """Called when a rollback starts. All work is discarded until the agents restart."""

    def alerts(self) -> Iterable[Alert]:
        """Return the current alerts, at most one per agent and alert kind. Called for every heartbeat."""
        return ()

    def statistics(self) -> dict[str, int]:
        """Return this part's entries in `Participant.statistics`."""
        return {}

    def stop(self) -> None:
        """Stop all side effects immediately. Another process may already have replaced this participant."""

    async def close(self) -> None:
        """Close files and connections, and end tasks."""
        self.stop()
