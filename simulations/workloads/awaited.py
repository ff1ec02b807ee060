"""Base classes for workloads whose handlers await."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from simulations.workloads.base import Workload
from simulations.world.state_forms import AwaitingForms, StateForms, agent_fields

if TYPE_CHECKING:
    from participant.agents.agent import Agent
    from protocol.envelope import Envelope
    from simulations.options import Options


_encode = msgspec.msgpack.encode


class PlainForms(AwaitingForms):
    """A cheap state encoding for the oracles, computed on every turn. It suits plain fields that need no sorting."""

    def stored(self, fields: dict[str, Any]) -> bytes:
        return StateForms.stored(self, fields)

    def of(self, agent: Agent) -> bytes:
        return _encode(agent_fields(agent))


class AwaitedWorkload(Workload):
    """A workload in which cuts may come while turns are running."""

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self.forms = PlainForms()


class WorkloadWithoutTotal(AwaitedWorkload):
    """A workload with no conserved total, e.g. because it drops dead letters. Its oracle tracks each message."""

    def initial_amount(self, agent: str) -> int:
        return 0

    def share(self, participant: str) -> int:
        return 0

    def held(self, fields: dict[str, Any]) -> int:
        return 0

    def carried(self, envelope: Envelope) -> int:
        return 0

    def held_bytes(self, state: bytes) -> int:
        return 0
