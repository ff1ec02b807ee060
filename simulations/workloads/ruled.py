"""Workload `rules`: extends `orders` with a rule that gates the receipts, and that often fails or raises.

An output may be delivered only after the rule has held in an epoch that contains it (invariant I53).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from participant.rules.rule import rule
from protocol.control.rules import savepoint_of
from protocol.offline.reader import EpochReader
from protocol.outputs.output import output_token
from simulations.workloads.external.bank import Archive
from simulations.workloads.orders import Orders
from simulations.world.prng import stream
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant.machine.outbox import Receipt
    from participant.rules.cut import EpochView
    from participant.sinks.base import SinkOutput
    from protocol.outputs.output import FencingToken
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.options import Options


class GuardedArchive(Archive):
    """An archive that accepts only outputs from epochs in which the rule held."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        super().__init__(cluster)
        self.cleared: set[str] = set()
        """The ids of those outputs. Never iterate over this set: its order is not deterministic."""

    def take(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        """Store the outputs. Raises `Violation` (I53) if the rule has not cleared one of them."""
        for output in outputs:
            if output.token not in self.cleared:
                text = f"{writer} delivered output {output.token}, but the rule held in no epoch that contains it"
                raise Violation("I53", text)
        return super().take(writer, outputs)


class Ruled(Orders):
    """Every participant declares the rule. Its verdict is random until agents stop starting work; then it holds."""

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self.settings = {"rules": [rule(name="gate", otherwise="hold", timeout=2)(self._gate)]}
        self._in_a_row = stream(options.seed, "verdicts in a row").pick((1, 2, 5))
        self._held: set[int] = set()
        self._wrong_sum = ""

    def connected(self, cluster: SimulatedCluster) -> None:
        super().connected(cluster)
        self.outside.archive = self._archive = GuardedArchive(cluster)

    def _gate(self, cut: EpochView) -> bool:
        cluster = self.outside.cluster
        reader = EpochReader.open(cluster.store.as_written, cut.number)
        incremental = cut.total(_orders)
        recomputed = sum(_orders(agent, reader.state(agent).fields) for agent in reader.agents())
        if incremental != recomputed:
            self._wrong_sum = f"epoch {cut.number}: the rule's sum is {incremental}, and the agents have {recomputed}"
        random = stream(self.options.seed, f"verdict {cut.number // self._in_a_row}")
        verdict = random.pick(("held", "held", "broken", "raises")) if self.switch.on else "held"
        cluster.probes.hit(f"rule.{verdict}")
        if verdict == "raises":
            raise LookupError(cut.number)
        if verdict == "held":
            self._held.add(cut.number)
            outputs = (output for agent in reader.agents() for output in reader.outputs(agent))
            self._archive.cleared.update(output_token(cluster.identity, output.sink, output.id) for output in outputs)
        return verdict == "held"

    def check_final_state(self, cluster: SimulatedCluster) -> None:
        """Check that all receipts were delivered, as for `orders`, and check the rule's sums and savepoint.

        Raises:
            Violation: I53.
        """
        super().check_final_state(cluster)
        if self._wrong_sum:
            raise Violation("I53", self._wrong_sum)
        for ledger in (process.ledger for process in cluster.coordinators()):
            saved = ledger.savepoints.get(savepoint_of("gate"))
            if saved is not None and not (saved.epoch in self._held and ledger.state.epochs[saved.epoch].kept):
                raise Violation("I53", f"the rule's savepoint is epoch {saved.epoch}: it is gone, or has not held")


def _orders(_agent: str, state: dict[str, Any]) -> int:
    return int(state.get("taken", 0))
