"""The workload `rules`: orders, whose receipts wait for a rule that is often broken or raises. Its oracle is for I53."""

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
    """Takes only outputs that an epoch has in which the rule has held."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        super().__init__(cluster)
        self.cleared: set[str] = set()
        """Their tokens. Never iterated."""

    def take(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        """Raises `Violation`: I53."""
        for output in outputs:
            if output.token not in self.cleared:
                text = f"{writer} lets output {output.token} go, and the rule has held in no epoch that has it"
                raise Violation("I53", text)
        return super().take(writer, outputs)


class Ruled(Orders):
    """Each participant has the rule. It holds in every epoch once the agents begin no new work."""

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
        reader = EpochReader.open(cluster.store.meant, cut.number)
        kept = cut.total(_orders)
        if kept != (fresh := sum(_orders(agent, reader.state(agent).fields) for agent in reader.agents())):
            self._wrong_sum = f"epoch {cut.number}: the rule's sum is {kept}, and the agents have {fresh}"
        draw = stream(self.options.seed, f"verdict {cut.number // self._in_a_row}")
        verdict = draw.pick(("held", "held", "broken", "raises")) if self.switch.on else "held"
        cluster.probes.hit(f"rule.{verdict}")
        if verdict == "raises":
            raise LookupError(cut.number)
        if verdict == "held":
            self._held.add(cut.number)
            outputs = (each for agent in reader.agents() for each in reader.outputs(agent))
            self._archive.cleared.update(output_token(cluster.identity, each.sink, each.id) for each in outputs)
        return verdict == "held"

    def judge_end(self, cluster: SimulatedCluster) -> None:
        """As for orders, so all receipts have left in the end. Also checks the rule's sums and its savepoint.

        Raises:
            Violation: I53.
        """
        super().judge_end(cluster)
        if self._wrong_sum:
            raise Violation("I53", self._wrong_sum)
        for ledger in (life.ledger for life in cluster.coordinators()):
            saved = ledger.savepoints.get(savepoint_of("gate"))
            if saved is not None and not (saved.epoch in self._held and ledger.state.epochs[saved.epoch].kept):
                raise Violation("I53", f"the rule's savepoint is epoch {saved.epoch}: it is gone, or has not held")


def _orders(_agent: str, state: dict[str, Any]) -> int:
    return int(state.get("taken", 0))
