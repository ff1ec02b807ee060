"""The base class of the parts of a participant's driver: what they learn of agents, epochs, rollbacks and the end."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import EnterTopology
    from protocol.control.alerts import Alert
    from protocol.ids import Epoch


class Part:
    """A part of the driver. It overrides methods that concern it. The driver calls all parts in order, on the event loop."""

    def added(self, hosts: Sequence[AgentHost]) -> None:
        """The roster has these agents now. If a restore has brought them, they start with the next `entered`."""

    def removed(self, hosts: Sequence[AgentHost]) -> None:
        """The roster does not have these agents any more. None of them runs a turn."""

    def entered(self, effect: EnterTopology) -> None:
        """A topology begins. The agents run, and some may have come."""

    def cut(self, epoch: Epoch) -> None:
        """The agents' state is being frozen for this epoch. What happens after this call is not in it."""

    def committed(self, epoch: Epoch) -> None:
        """The epoch is committed."""

    def dropped(self, epoch: Epoch) -> None:
        """The epoch has ended without being committed. Free what was kept for it."""

    def halt(self) -> None:
        """A rollback begins. Nothing counts until the agents start again."""

    def alerts(self) -> Iterable[Alert]:
        """What an operator should know of now: one alert for each agent and kind. Each heartbeat asks."""
        return ()

    def statistics(self) -> dict[str, int]:
        """Its share of `Participant.statistics`."""
        return {}

    def stop(self) -> None:
        """Have no effect from now on. The participant ends, perhaps because another process has taken its place."""

    async def close(self) -> None:
        """Close files and connections, and end tasks."""
        self.stop()
