"""A sink in memory, for tests. It outlives the participants that write to it, and can be told to fail."""

from __future__ import annotations

import hmac
from collections.abc import Callable, Sequence
from typing import Any

from participant.machine.outbox import DELIVERED, DUPLICATE, Outcome, Receipt
from participant.sinks.base import SinkError, SinkOutput, sink_name
from protocol.outputs.output import FenceState, FencingToken


class MemorySink:
    """Collects delivered outputs in a list.

    Args:
        name: The sink's name, unique in the cluster.
        refuse: Called with an output's value. Returns a reason to refuse it permanently, or "" to accept it.
    """

    def __init__(self, name: str, *, refuse: Callable[[Any], str] | None = None) -> None:
        self.name = sink_name(name)
        self.outputs: list[SinkOutput] = []
        """Outputs that were taken, in order."""
        self.fence = FenceState()
        self.failures = 0
        """Number of upcoming deliveries that fail before anything is stored."""
        self.failures_after = 0
        """Number of upcoming deliveries that fail after storing everything, as if the response were lost."""
        self.deliveries = 0
        self._refuse = refuse
        self._digests: dict[str, bytes] = {}

    @property
    def values(self) -> list[Any]:
        """Payloads taken, in order, as plain data."""
        return [output.value for output in self.outputs]

    async def open(self, writer: FencingToken) -> None:
        self.fence.admit(writer, f"sink {self.name}")

    async def deliver(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        self.deliveries += 1
        if self.failures:
            self.failures -= 1
            raise SinkError(self.name, "told to fail")
        self.fence.admit(writer, f"sink {self.name}")
        receipts = [self._take(output) for output in outputs]
        if self.failures_after:
            self.failures_after -= 1
            raise SinkError(self.name, "simulated loss of the response")
        return receipts

    def _take(self, output: SinkOutput) -> Receipt:
        before = self._digests.get(output.token)
        if before is not None:
            same = hmac.compare_digest(before, output.digest)
            return DUPLICATE if same else Receipt(Outcome.DIVERGED)
        reason = self._refuse(output.value) if self._refuse is not None else ""
        if reason:
            return Receipt(Outcome.REFUSED, reason)
        self._digests[output.token] = output.digest
        self.outputs.append(output)
        return DELIVERED

    async def raise_fence(self, incarnation: int) -> None:
        self.fence.raise_fence(incarnation)

    async def outputs_after(self, epoch: int) -> list[tuple[str, str, int]]:
        """List the outputs emitted after this epoch's cut, as (token, agent, preceding epoch)."""
        return [(output.token, output.agent, output.after) for output in self.outputs if output.after >= epoch]

    async def close(self) -> None:
        pass
