"""Workload `refused-outputs`: extends `orders` with an archive that refuses whole batches.

It refuses a batch that is too large, or that has the receipt of an unlucky order, and never says which. Exactly the
unlucky receipts must become dead letters, and all others must arrive. At the end the archive accepts everything, and
an operator's retry must deliver the rest (P7, P10).

In some runs it also has a rate limit, and fails after the first two outputs of each batch.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
from blake3 import blake3

from participant.agents.failures.refused_outputs import OUTPUT_TYPE
from participant.sinks.base import BatchRefused, SinkError
from protocol.errors import SnapshotError
from simulations.workloads.external.bank import Archive
from simulations.workloads.orders import Desk, Orders
from simulations.world.event_queue import SECOND
from simulations.world.prng import stream
from simulations.world.state_forms import agent_fields
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.machine.outbox import Receipt
    from participant.sinks.base import SinkOutput
    from protocol.outputs.output import FencingToken
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

_UNLUCKY_ONE_OF: Final = 12
_RATE_LIMIT: Final = 2
_PATIENCE_SECONDS: Final = 60


def _is_unlucky(order: str) -> bool:
    return blake3(order.encode()).digest()[0] % _UNLUCKY_ONE_OF == 0


class PickyArchive(Archive):
    """An archive that refuses whole batches. In some runs, it first takes the outputs before the unlucky one."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        super().__init__(cluster)
        random = stream(cluster.options.seed, "picky archive")
        self._batch_max = random.pick((3, 256))
        self._takes_a_part = bool(random.chance(1, 2))
        self._has_rate_limit = bool(random.chance(1, 3))
        self.refuses_unlucky = True

    def take(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        self.open(writer)
        if len(outputs) > self._batch_max:
            self._cluster.probes.hit("batch.too_large")
            raise BatchRefused(self.name, "too large")
        for index, output in enumerate(outputs):
            if self._has_rate_limit and index == _RATE_LIMIT:
                self._cluster.probes.hit("batch.failed_in_part")
                raise SinkError(self.name, "quota exceeded", self._take_part(writer, outputs[:index]))
            if self.refuses_unlucky and _is_unlucky(output.value["order"]):
                taken = outputs[:index] if self._takes_a_part else ()
                self._cluster.probes.hit("batch.refused_in_part" if taken else "batch.refused")
                raise BatchRefused(self.name, "unlucky", self._take_part(writer, taken))
        return super().take(writer, outputs)

    def _take_part(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> dict[str, Receipt]:
        receipts = super().take(writer, outputs)
        return {output.token: receipt for output, receipt in zip(outputs, receipts, strict=True)}


class RefusedOutputs(Orders):
    """`orders`, with the picky archive."""

    def connected(self, cluster: SimulatedCluster) -> None:
        super().connected(cluster)
        self.outside.archive = self._archive = PickyArchive(cluster)

    def check_final_state(self, cluster: SimulatedCluster) -> None:
        """Check what was set aside, retry it, and then check everything that `orders` does.

        Raises:
            Violation: P10, a receipt that the archive would accept is a dead letter.
            LivenessViolation: P10, a receipt is neither in the archive nor a dead letter.
        """
        if not _run_until(cluster, lambda: not self._unaccounted(cluster)):
            missing = sorted(self._unaccounted(cluster))
            raise LivenessViolation("P10", f"receipts that are neither archived nor dead letters: {missing[:4]}")
        if innocent := sorted(order for order in _set_aside(cluster) if not _is_unlucky(order)):
            raise Violation("P10", f"receipts that the archive would accept are dead letters: {innocent[:4]}")
        self._archive.refuses_unlucky = False

        def all_are_retried() -> bool:
            for process in cluster.processes.values():
                if process.member and any(len(host.dead_letters) for host in process.hosts):
                    cluster.probes.hit("output.retried")
                    process.run(_retry(process), name="operator")
            return not _set_aside(cluster) and not self._unaccounted(cluster)

        _run_until(cluster, all_are_retried)
        super().check_final_state(cluster)

    def _unaccounted(self, cluster: SimulatedCluster) -> set[str]:
        """Return the handled orders whose receipt is neither in the archive nor a dead letter."""
        handled = {order for desk in _desks(cluster) for order in dict(agent_fields(desk.agent).get("handled", {}))}
        archived = {msgspec.msgpack.decode(payload)["order"] for payload in self._archive.kept.values()}
        return handled - archived - _set_aside(cluster)


def _desks(cluster: SimulatedCluster) -> Iterator[AgentHost]:
    members = (process for process in cluster.processes.values() if process.member)
    return (host for process in members for host in process.hosts if host.id.startswith(f"{Desk.kind}/"))


def _set_aside(cluster: SimulatedCluster) -> set[str]:
    messages = (letter.message for desk in _desks(cluster) for letter in desk.dead_letters.all())
    outputs = (message for message in messages if message.type == OUTPUT_TYPE)
    return {msgspec.msgpack.decode(output.body)["payload"]["order"] for output in outputs}


def _run_until(cluster: SimulatedCluster, condition: Callable[[], bool]) -> bool:
    for _ in range(_PATIENCE_SECONDS):
        if condition():
            return True
        cluster.world.run(cluster.world.now + SECOND)
    return False


async def _retry(process: ParticipantProcess) -> None:
    with suppress(SnapshotError):  # it is asked again a second later
        await process.participant.retry_dead_letters(timeout=1)
