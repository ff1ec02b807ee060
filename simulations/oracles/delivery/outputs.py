"""I22 and I30 at a sink: no dead process writes, and no output arrives that could still be undone.

The ghost log notes each output when its turn commits, and for each cut how many outputs lie before it. An output may reach a sink only if a
committed epoch has it before its cut. All outputs with one token must be the same.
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
        """Token -> (line and incarnation, number among its outputs), for each time that it was emitted."""
        self._counts: dict[tuple[int, int], int] = {}
        self._cuts: dict[tuple[int, int], list[tuple[int, int]]] = {}
        """(line, incarnation) -> (epoch, outputs before its cut)."""
        self._taken: dict[tuple[int, int], int] = {}
        """(line, incarnation) -> highest number of its outputs that a sink has."""
        self.entered = 0
        """Newest incarnation that a participant has entered."""
        self.withheld: dict[str, None] = {}
        """Tokens of work that was rolled back before an epoch had it. They are removed when the work is done again."""

    def count(self, line: int, incarnation: int) -> int:
        """How many outputs a line has emitted."""
        return self._counts.get((line, incarnation), 0)

    def taken_of(self, line: int, incarnation: int) -> int:
        """Highest number of its outputs that a sink has."""
        return self._taken.get((line, incarnation), 0)

    def forget(self, line: int, incarnation: int, kept: int) -> None:
        """A line continues from its log, which has this many outputs."""
        who = (line, incarnation)
        if self._counts.get(who, 0) == kept:
            return
        self._counts[who] = kept
        for token, emits in list(self._emitted.items()):
            left = [each for each in emits if each[0] != who or each[1] <= kept]
            if left:
                self._emitted[token] = left
            else:
                del self._emitted[token]

    def emitted(self, line: int, incarnation: int, outputs: Sequence[tuple[bytes, str, bytes]]) -> None:
        """A turn has committed, with these outputs: id, sink, payload."""
        who = (line, incarnation)
        for identity, sink, _ in outputs:
            count = self._counts[who] = self._counts.get(who, 0) + 1
            token = output_token(self.cluster.identity, sink, identity)
            self._emitted.setdefault(token, []).append((who, count))

    def cut(self, line: int, incarnation: int, epoch: int) -> None:
        """The local state of an epoch is recorded now."""
        who = (line, incarnation)
        self._cuts.setdefault(who, []).append((epoch, self._counts.get(who, 0)))

    def halted(self, line: int, incarnation: int) -> None:
        """The work of this process in its incarnation is rolled back, except for what a committed epoch has."""
        who = (line, incarnation)
        for token, emits in self._emitted.items():
            if emits[-1][0] == who and not self._is_committed(token):
                self.cluster.probes.hit("output.withheld")
                return

    def writes(self, writer: FencingToken) -> None:
        """A sink is about to take a write of this process.

        Raises:
            Violation: I22.
        """
        if writer.incarnation < self.entered:
            raise Violation(
                "I22", f"a sink takes what {writer} writes, and incarnation {self.entered} has been entered"
            )

    def taken(self, output: SinkOutput, before: bytes | None) -> None:
        """A sink takes this output.

        Raises:
            Violation: I29, I30.
        """
        emits = self._emitted.get(output.token)
        if self.cluster.options.turns and emits:
            # Whether a crash undoes it is judged when its participant comes back from the log.
            who, number = emits[-1]
            self._taken[who] = max(self._taken.get(who, 0), number)
        elif not self._is_committed(output.token):
            what = "was never emitted" if not emits else "is in no committed epoch"
            raise Violation("I30", f"a sink is given output {output.token} of {output.agent}, which {what}")
        if before is not None and before != output.payload:
            raise Violation("I29", f"output {output.token} of {output.agent} comes again and is another")

    def _is_committed(self, token: str) -> bool:
        states = self.cluster.oracles.history.states
        return any(
            states.get(epoch) == "committed"
            for who, number in self._emitted.get(token, ())
            for epoch, count in self._cuts.get(who, ())
            if number <= count
        )
