"""Checks turns that are evicted from memory while they wait for a user's answer (invariant I62).

Such a turn must stay listed, wake when its wait ends, and receive the accepted answer. Simulated users never answer
twice, so a turn that misses an answer, even one from before a crash or rollback, never finishes.
`simulations.oracles.recovery.sleep` checks its mailbox and journal on waking, and the listings at each cut.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, cast

from simulations.oracles.recovery.shards import ShardOracle
from simulations.world.event_queue import SECOND
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from participant import Question
    from participant.agents.hosting.host import AgentHost
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

_DONE_NS: Final = 90 * SECOND
"""Long enough for all jobs to run in sequence, at several seconds each."""


class WaitingOracle(ShardOracle):
    """Tracks jobs and answers. Without a `shared` effect ledger, an answer is valid only where it was accepted."""

    def __init__(self, *, shared: bool) -> None:
        super().__init__()
        self._shared = shared
        self.given: set[str] = set()
        self.cancelled: set[str] = set()
        self._answered: set[tuple[str, str]] = set()
        self._values: dict[str, int] = {}

    def require(self, holds: bool, otherwise: str) -> None:  # noqa: FBT001 - as assert
        self.expect(holds, otherwise, "I62")

    def has_answer(self, process: ParticipantProcess, token: str) -> bool:
        """Whether a user was told that this process's effect ledger has the question's outcome."""
        return ("" if self._shared else process.name, token) in self._answered

    def answered(self, process: ParticipantProcess, asked: Question, taken: int | None) -> None:
        """Record that a question is closed. `taken` is the user's answer if it was the one accepted."""
        self._answered.add(("" if self._shared else process.name, asked.token))
        if taken is not None:
            self.seen(process, asked.question, taken)

    def seen(self, process: ParticipantProcess, question: str, value: int) -> None:
        """Check that users and turns all see the same answer to a question."""
        first = self._values.setdefault(question, value)
        # A cancellation withdraws a question, and after a rollback it may be asked under another token.
        if self._shared and question.partition(" ")[0] not in self.cancelled:
            self.require(first == value, f"{question} has the answers {first} and {value}, at {process.name}")

    def require_done(self, cluster: SimulatedCluster) -> None:
        """Require all jobs to finish and no question to stay listed once the faults have ended.

        Raises:
            LivenessViolation: I62.
        """
        world = cluster.world
        deadline = cluster.world.now + _DONE_NS
        while unfinished := self._left(cluster):
            self.raise_deferred()
            if world.now >= deadline:
                raise LivenessViolation("I62", f"all is answered, and this is left: {unfinished}")
            world.run(world.now + SECOND // 2)

    def _left(self, cluster: SimulatedCluster) -> list[str]:
        if not cluster.all_members():
            return ["not all are members"]
        processes = cluster.processes.values()
        hosts: list[AgentHost] = [host for process in processes for host in process.truth.sleep.hosts()]
        if waiting := [f"the turn of {host.id}" for host in hosts if host.unhandled()]:
            return waiting
        done = {name for host in hosts for name, end in cast("Any", host.agent).ends.items() if end}
        listed = [
            f"the question {question.question}" for process in processes for question in process.participant.questions()
        ]
        return [*listed, *sorted(self.given - self.cancelled - done)]
