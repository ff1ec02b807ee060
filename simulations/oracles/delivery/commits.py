"""Checks `Context.commit`, which splits the handling of one message (a job) into several turns (promise P7).

* A handler that runs again starts with the state of exactly as many commits as ``ctx.committed`` says.
* No other message is handled between two turns of one message.
* What a turn has sent arrives once, in order, and with an id of its own, which is the same after every rollback.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.world.prng import stream
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from simulations.cluster.cluster import SimulatedCluster


class CommitOracle:
    """Checks the states, commit counts and message ids that handlers observe in one run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._world = cluster.world
        self._random = stream(cluster.options.seed, "commit judge")
        self._ids: dict[str, bytes] = {}
        self._sent: dict[bytes, str] = {}

    def turn_begins(self, job: str, committed: int, rounds: Sequence[int]) -> None:
        """Check the state at the start of a turn. Each earlier turn of the job has appended its number to `rounds`."""
        self._expect([*rounds] == [*range(committed)], f"job {job} has {committed} commits, and the state of {rounds}")

    def other_message(self, agent: str, job: str) -> None:
        """Check that another message does not interrupt a job. `job` is the agent's job in progress, or ""."""
        self._expect(not job, f"{agent} handles another message between two turns of job {job}")

    def arrived(self, job: str, number: int, identity: bytes, before: int) -> None:
        """Check the message sent by turn `number` of a job. Its receiver has handled `before` messages of that job."""
        label = f"the message of turn {number} of job {job}"
        self._expect(number == before, f"{label} arrives after {before} others")
        self._expect(self._ids.setdefault(label, identity) == identity, f"{label} has another id than before")
        self._expect(self._sent.setdefault(identity, label) == label, f"{label} has the id of {self._sent[identity]}")

    def _expect(self, holds: bool, text: str) -> None:  # noqa: FBT001 - a condition
        """Schedule a violation unless the condition holds. Raising here would only fail a turn."""
        if not holds:
            self._world.at(self._world.now, self._random, _fail, Violation("P7", text))


def _fail(violation: Violation) -> None:
    raise violation
