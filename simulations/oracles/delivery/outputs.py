"""Checks that sinks accept no write from a fenced process (I22) and no output that could be undone (I30).

Each output is recorded when its turn commits, and each cut records how many outputs precede it. Without turn logs, an
output may reach a sink only once a committed epoch covers it. Outputs with the same id (`token`) must be equal.

Outputs are counted per incarnation and lineage: the sessions of a participant that continue from one turn log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.outputs.output import output_token
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant.sinks.base import SinkOutput
    from protocol.outputs.output import FencingToken
    from simulations.cluster.cluster import SimulatedCluster


class Outputs:
    """All outputs of one run."""

    def __init__(self) -> None:
        self.cluster: SimulatedCluster
        self._emitted: dict[str, list[tuple[tuple[int, int], int]]] = {}
        """Token -> (lineage and incarnation, number among its outputs), for each time that it was emitted."""
        self._counts: dict[tuple[int, int], int] = {}
        self._cuts: dict[tuple[int, int], list[tuple[int, int]]] = {}
        """(lineage, incarnation) -> (epoch, outputs before its cut)."""
        self._taken: dict[tuple[int, int], int] = {}
        """(lineage, incarnation) -> highest number of its outputs that a sink has."""
        self.entered = 0
        """Newest incarnation that a participant has entered."""
        self.withheld: dict[str, None] = {}
        """Tokens of work that was rolled back before an epoch had it. They are removed when the work is done again."""

    def count(self, lineage: int, incarnation: int) -> int:
        """How many outputs a lineage has emitted."""
        return self._counts.get((lineage, incarnation), 0)

    def taken_of(self, lineage: int, incarnation: int) -> int:
        """Return the highest output number of a lineage that a sink has accepted."""
        return self._taken.get((lineage, incarnation), 0)

    def forget(self, lineage: int, incarnation: int, kept: int) -> None:
        """Discard all but the first `kept` outputs of a lineage, because a crash lost the rest from its log."""
        emitter = (lineage, incarnation)
        if self._counts.get(emitter, 0) == kept:
            return
        self._counts[emitter] = kept
        for token, emits in list(self._emitted.items()):
            remaining = [emit for emit in emits if emit[0] != emitter or emit[1] <= kept]
            if remaining:
                self._emitted[token] = remaining
            else:
                del self._emitted[token]

    def emitted(self, lineage: int, incarnation: int, outputs: Sequence[tuple[bytes, str, bytes]]) -> None:
        """Record the outputs of a committed turn, as (id, sink, payload)."""
        emitter = (lineage, incarnation)
        for identity, sink, _ in outputs:
            count = self._counts[emitter] = self._counts.get(emitter, 0) + 1
            token = output_token(self.cluster.identity, sink, identity)
            self._emitted.setdefault(token, []).append((emitter, count))

    def cut(self, lineage: int, incarnation: int, epoch: int) -> None:
        """Record how many outputs precede a cut."""
        emitter = (lineage, incarnation)
        self._cuts.setdefault(emitter, []).append((epoch, self._counts.get(emitter, 0)))

    def halted(self, lineage: int, incarnation: int) -> None:
        """Hit a coverage probe if a rollback discards an uncommitted output."""
        emitter = (lineage, incarnation)
        for token, emits in self._emitted.items():
            if emits[-1][0] == emitter and not self._is_committed(token):
                self.cluster.probes.hit("output.withheld")
                return

    def writes(self, writer: FencingToken) -> None:
        """Check that a sink's writer is not from a fenced incarnation.

        Raises:
            Violation: I22.
        """
        if writer.incarnation < self.entered:
            raise Violation(
                "I22", f"a sink takes what {writer} writes, and incarnation {self.entered} has been entered"
            )

    def taken(self, output: SinkOutput, before: bytes | None) -> None:
        """Check an output that a sink accepts. `before` is the payload that it already has under the same id.

        Raises:
            Violation: I29, I30.
        """
        emits = self._emitted.get(output.token)
        if self.cluster.options.turns and emits:
            # Whether a crash undoes it is checked when its participant comes back from the log.
            emitter, number = emits[-1]
            self._taken[emitter] = max(self._taken.get(emitter, 0), number)
        elif not self._is_committed(output.token):
            what = "was never emitted" if not emits else "is in no committed epoch"
            raise Violation("I30", f"a sink is given output {output.token} of {output.agent}, which {what}")
        if before is not None and before != output.payload:
            raise Violation("I29", f"output {output.token} of {output.agent} is repeated with a different payload")

    def _is_committed(self, token: str) -> bool:
        states = self.cluster.oracles.history.states
        return any(
            states.get(epoch) == "committed"
            for emitter, number in self._emitted.get(token, ())
            for epoch, count in self._cuts.get(emitter, ())
            if number <= count
        )
