"""Looks for changes that a program makes outside of turns to agents with their own `capture`.

Each turn checks its own agent first. This part covers idle agents: a few at each epoch, and each when
it leaves memory.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

from participant.runtime.base.part import Part

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.state.cells import WholeCell
    from protocol.ids import Epoch

_CHECKED_PER_EPOCH: Final = 8
"""Each check is a `capture()` on the event loop, and an epoch's cost must not grow with the number of idle agents."""


class OutsideChanges(Part):
    """Calls `WholeCell.check_unchanged` for the agents in memory."""

    def __init__(self) -> None:
        self._cells: dict[str, WholeCell] = {}
        """By agent. The next to check comes first."""

    def added(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            if host.capture_cell is not None:
                self._cells[host.id] = host.capture_cell

    def removed(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            if (cell := self._cells.pop(host.id, None)) is not None:
                cell.check_unchanged()

    def committed(self, epoch: Epoch) -> None:
        for agent in list(islice(self._cells, _CHECKED_PER_EPOCH)):
            cell = self._cells.pop(agent)
            self._cells[agent] = cell
            cell.check_unchanged()

    def halt(self) -> None:
        for cell in self._cells.values():
            cell.check_unchanged()

    async def close(self) -> None:
        self.halt()
