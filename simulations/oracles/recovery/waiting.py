"""I62: a turn that sleeps is listed, ends when its wait does, and gets the answer that was taken.

Nobody answers twice. So a turn that oversleeps an answer, also one from before a crash or a rollback, never ends.
`simulations.oracles.recovery.sleep` compares its mailbox and its journal when it wakes, and the lists at each cut.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, cast

from simulations.oracles.recovery.shards import ShardJudge
from simulations.world.event_queue import SECOND
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from participant import Question
    from participant.agents.hosting.host import AgentHost
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantLife

_DONE_NS: Final = 90 * SECOND
"""All jobs may wait behind each other, for some seconds each."""


class WaitingJudge(ShardJudge):
    """The judge of one run. Without a `shared` effect ledger, an answer counts only at the participant that took it."""

    def __init__(self, *, shared: bool) -> None:
        super().__init__()
        self._shared = shared
        self.given: set[str] = set()
        self.cancelled: set[str] = set()
        self._answered: set[tuple[str, str]] = set()
        self._values: dict[str, int] = {}

    def require(self, holds: bool, otherwise: str) -> None:  # noqa: FBT001 - as assert
        self.expect(holds, otherwise, "I62")

    def has_answer(self, life: ParticipantLife, token: str) -> bool:
        """Whether a person was told that the ledger of this process has the question's end."""
        return ("" if self._shared else life.name, token) in self._answered

    def answered(self, life: ParticipantLife, asked: Question, taken: int | None) -> None:
        """A person is told so. `taken` is the answer, if it was the first."""
        self._answered.add(("" if self._shared else life.name, asked.token))
        if taken is not None:
            self.seen(life, asked.question, taken)

    def seen(self, life: ParticipantLife, question: str, value: int) -> None:
        """A person or a turn learns which answer counts."""
        first = self._values.setdefault(question, value)
        # A cancellation withdraws a question, and after a rollback it may be asked under another token.
        if self._shared and question.partition(" ")[0] not in self.cancelled:
            self.require(first == value, f"{question} has the answers {first} and {value}, at {life.name}")

    def demand_done(self, cluster: SimulatedCluster) -> None:
        """In a healed world all jobs end, and nothing stays listed.

        Raises:
            LivenessViolation: I62.
        """
        world, end = cluster.world, cluster.world.now + _DONE_NS
        while left := self._left(cluster):
            self.raise_noted()
            if world.now >= end:
                raise LivenessViolation("I62", f"all is answered, and this is left: {left}")
            world.run(world.now + SECOND // 2)

    def _left(self, cluster: SimulatedCluster) -> list[str]:
        if not cluster.all_members():
            return ["not all are members"]
        lives = cluster.lives.values()
        hosts: list[AgentHost] = [host for life in lives for host in life.ghost.sleep.hosts()]
        if waiting := [f"the turn of {host.id}" for host in hosts if host.unhandled()]:
            return waiting
        done = {name for host in hosts for name, end in cast("Any", host.agent).ends.items() if end}
        listed = [f"the question {each.question}" for life in lives for each in life.participant.questions()]
        return [*listed, *sorted(self.given - self.cancelled - done)]
