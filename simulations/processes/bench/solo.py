"""One participant with a scripted coordinator, which takes a cut whenever a benchmark asks for one.

After a committed epoch, the next snapshot is incremental. After an aborted one, it is a full snapshot again, so full
snapshots can be measured repeatedly without changing the state.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Self

from participant import Participant
from participant.runtime.network.transports.memory import MemoryHub, MemoryTransport
from protocol.control.messages import (
    AbortEpoch,
    EpochCommitted,
    EpochFailed,
    LocalReport,
    Registered,
    StartEpoch,
    TopologyChanged,
)
from protocol.members import Member
from simulations.processes.bench.local import CLUSTER, SECRET

if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import TracebackType

    from participant import Agent
    from participant.runtime.network.connection.client import ControlListener
    from protocol.control.messages import FromParticipant, ToParticipant
    from protocol.ports import ObjectStore

DEADLINE_NS = 600_000_000_000


class SoloControl:
    """A fake coordinator on the participant's event loop. Epochs may overlap, but finish in order."""

    def __init__(self) -> None:
        self._sink: ControlListener | None = None
        self._waiting: dict[int, asyncio.Future[LocalReport]] = {}
        self._outcomes: dict[int, LocalReport | EpochFailed] = {}
        """Outcomes that are held back until all earlier epochs have one."""
        self._newest = 0
        self._ended = 0

    async def start(self, sink: ControlListener) -> None:
        """Register the participant at once. It is alone in the topology."""
        self._sink = sink
        register = sink.register_message()
        self._send_to_participant(
            Registered(term=1, session=1, incarnation=1, lease_ns=DEADLINE_NS, newest_epoch=0, aborted_through=0)
        )
        member = Member(
            id=register.participant, session=1, address=register.address, agents=register.agents, targets=None
        )
        self._send_to_participant(TopologyChanged(term=1, session=1, incarnation=1, version=1, members=(member,)))

    def send(self, message: FromParticipant) -> bool:
        """Receive a message of the participant."""
        if isinstance(message, LocalReport | EpochFailed) and message.epoch in self._waiting:
            self._outcomes[message.epoch] = message
        while (oldest := next(iter(self._waiting), 0)) in self._outcomes:
            report = self._waiting.pop(oldest)
            outcome = self._outcomes.pop(oldest)
            if report.cancelled():
                continue
            if isinstance(outcome, LocalReport):
                report.set_result(outcome)
            else:
                report.set_exception(RuntimeError(f"epoch {oldest} failed in phase {outcome.phase}: {outcome.cause}"))
        return True

    async def close(self) -> None:
        """Close the connection."""
        self._sink = None

    def start_epoch(self) -> asyncio.Future[LocalReport]:
        """Start an epoch. The participant takes the cut in a later turn of the loop, not inside this call."""
        self._newest += 1
        report = self._waiting[self._newest] = asyncio.get_running_loop().create_future()
        self._send_to_participant(
            StartEpoch(term=1, session=1, incarnation=1, epoch=self._newest, topology=1, deadline_ns=DEADLINE_NS)
        )
        return report

    def abort(self) -> None:
        """Abort the oldest open epoch after its report, so that the next cut is a full one."""
        self._ended += 1
        self._send_to_participant(
            AbortEpoch(term=1, session=1, epoch=self._ended, reason="measured", ended_through=self._ended)
        )

    def commit(self) -> None:
        """Commit the oldest open epoch after its report, so that the next one writes only what has changed."""
        self._ended += 1
        self._send_to_participant(
            EpochCommitted(term=1, session=1, epoch=self._ended, manifest="", ended_through=self._ended)
        )

    def _send_to_participant(self, message: ToParticipant) -> None:
        asyncio.get_running_loop().call_soon(self._arrive, message)

    def _arrive(self, message: ToParticipant) -> None:
        if self._sink is not None:
            self._sink.control_received(message)


class SoloParticipant:
    """A participant with these agents; an async context manager."""

    def __init__(self, agents: Sequence[Agent], store: ObjectStore) -> None:
        self.control = SoloControl()
        self.participant = Participant(
            *agents,
            id="solo",
            cluster=CLUSTER,
            transport="memory",
            store=store,
            secret=SECRET,
            control=self.control,
            wire=MemoryTransport("solo", MemoryHub()),
        )

    async def __aenter__(self) -> Self:
        """Start, and wait until the participant is a member and its agents have started."""
        await self.participant.__aenter__()
        await self.participant.wait_member()
        await self.participant.wait_idle()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Stop the participant."""
        await self.participant.__aexit__(kind, error, trace)
