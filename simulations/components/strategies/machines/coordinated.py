"""Recovery shared by the coordinated checkpointing strategies (Chandy-Lamport and aligned)."""

from __future__ import annotations

from collections.abc import Sequence

from simulations.components.strategies.machines.base import (
    Machine,
    Plan,
    Restore,
    SurvivingState,
)


class Coordinated(Machine):
    """A strategy whose checkpoints are numbered by epoch and include the inbound in-flight messages."""

    coordinated = True

    @classmethod
    def recover(cls, remains: Sequence[SurvivingState]) -> Plan:
        """Roll all participants back to the newest epoch that all of them have stored."""
        stored = [{checkpoint.number: checkpoint for checkpoint in node.checkpoints} for node in remains]
        epoch = max(number for number in stored[0] if all(number in by_epoch for by_epoch in stored))
        line = {who: Restore(by_epoch[epoch], by_epoch[epoch].state) for who, by_epoch in enumerate(stored)}
        return Plan(line, [message for by_epoch in stored for message in by_epoch[epoch].messages])
