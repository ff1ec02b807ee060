"""The recovery of strategies with epochs."""

from __future__ import annotations

from collections.abc import Sequence

from simulations.components.strategies.machines.base import (
    Machine,
    Plan,
    Remains,
    Restore,
)


class Coordinated(Machine):
    """Checkpoints have the number of their epoch, and hold the messages that were on their way to them."""

    coordinated = True

    @classmethod
    def recover(cls, remains: Sequence[Remains]) -> Plan:
        """All go back to the newest epoch that all have stored."""
        stored = [{each.number: each for each in own.checkpoints} for own in remains]
        epoch = max(number for number in stored[0] if all(number in own for own in stored))
        line = {who: Restore(own[epoch], own[epoch].state) for who, own in enumerate(stored)}
        return Plan(line, [message for own in stored for message in own[epoch].messages])
