"""P7 for `Context.commit`. The evidence is what handlers see: their state, their counts and the ids of their messages.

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


class CommitJudge:
    """The judge of one simulated run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._world = cluster.world
        self._random = stream(cluster.options.seed, "commit judge")
        self._ids: dict[str, bytes] = {}
        self._sent: dict[bytes, str] = {}

    def turn_begins(self, job: str, committed: int, rounds: Sequence[int]) -> None:
        """A turn of a job begins. Each earlier one has added its number to `rounds`."""
        self._expect([*rounds] == [*range(committed)], f"job {job} has {committed} commits, and the state of {rounds}")

    def other_message(self, agent: str, job: str) -> None:
        """An agent handles a message that is no job. Its state says that it is within this job; "": within none."""
        self._expect(not job, f"{agent} handles another message between two turns of job {job}")

    def arrived(self, job: str, number: int, identity: bytes, before: int) -> None:
        """The message of a job's turn is handled by an agent that has had so many of this job before."""
        what = f"the message of turn {number} of job {job}"
        self._expect(number == before, f"{what} arrives after {before} others")
        self._expect(self._ids.setdefault(what, identity) == identity, f"{what} has another id than before")
        self._expect(self._sent.setdefault(identity, what) == what, f"{what} has the id of {self._sent[identity]}")

    def _expect(self, holds: bool, text: str) -> None:  # noqa: FBT001 - a condition
        """An exception here would only fail a turn."""
        if not holds:
            self._world.at(self._world.now, self._random, _fail, Violation("P7", text))


def _fail(violation: Violation) -> None:
    raise violation
