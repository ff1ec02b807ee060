"""Mutants of what the outbox does with a refused batch. The `refused-outputs` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("refused-batch-set-aside", caught_by="P10", blind=False, workload="refused-outputs")
def batch_set_aside(patcher: Patcher) -> None:
    """All outputs of a refused batch are set aside."""
    from participant.machine.outbox import Outbox, Outcome, Receipt

    def rejected(self: Any, event: Any, now: Any, out: Any) -> None:  # noqa: ANN401 - mirrors the patched method
        queue = self._queues[event.sink]
        if event.batch == queue.batch and queue.in_flight:
            receipts = [receipt or Receipt(Outcome.REFUSED, event.reason) for receipt in event.receipts]
            self._acknowledge(queue, receipts, out)
            self._deliver(now, out)

    patcher.method(Outbox, "_rejected", lambda _: rejected)


@mutant("refused-batch-not-halved", caught_by="P10", blind=False, workload="refused-outputs")
def batch_not_halved(patcher: Patcher) -> None:
    """A refused batch is sent again as it is."""
    from participant.machine.outbox import Outbox

    patcher.method(Outbox, "_rejected", lambda _: lambda self, event, now, out: self._failed(event, now, out))


@mutant("receipts-dropped", caught_by="P10", blind=False, workload="refused-outputs")
def receipts_dropped(patcher: Patcher) -> None:
    """A batch that has failed in its middle is sent again from its start."""
    from participant.machine.outbox import BatchFailed, Outbox

    def make(original: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
        def failed(self: Any, event: Any, now: Any, out: Any) -> None:  # noqa: ANN401 - as above
            original(self, BatchFailed(sink=event.sink, batch=event.batch, reason=event.reason), now, out)

        return failed

    patcher.method(Outbox, "_failed", make)
