"""The world outside of drawn handlers: tools, a model, and people. Each time they take another while, and give another result."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

from participant import DidNotHappen, StepFailed
from protocol.errors import SnapshotError
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantLife
    from simulations.oracles.delivery.same_way import SameWayJudge, SeenSoFar

LOOK_NS: Final = 150 * MS
CALLER: Final[ContextVar[SeenSoFar]] = ContextVar("what the caller had seen")
"""It reaches a step's function beside its arguments, which must be the same in each run."""


class Declined(StepFailed):
    """A tool says no, and nothing has happened."""


class Down(ConnectionError):
    """A tool cannot be reached."""


class Tools:
    """The functions of steps. Each takes `what`, which names the effect, and `given`, the result of all that came before."""

    def __init__(self, cluster: SimulatedCluster, judge: SameWayJudge) -> None:
        self._world = cluster.world
        self._judge = judge
        self._random = stream(cluster.options.seed, "tools")
        self._results: dict[str, str] = {}
        """By token."""
        self._void: dict[str, int] = {}
        """Token -> when a resolver was told that it did not happen. Calls that had begun by then have no effect."""
        self._closed: set[str] = set()
        self._serial = 0

    def seconds(self) -> float:
        """Some time."""
        return log_uniform(self._random, 5, 400) / 1000

    async def once(self, what: str, given: str, may_fail: bool, token: str) -> str:  # noqa: FBT001 - a step's arguments
        """A tool that acts whenever it is called."""
        began = self._begin(may_fail=may_fail)
        await asyncio.sleep(self.seconds() / 4)
        if self._void.get(token, -1) >= began:
            raise Down("too late")
        result = self._act(what, token)
        await asyncio.sleep(self.seconds())
        return result

    def thread(self, what: str, given: str, may_fail: bool, token: str) -> str:  # noqa: FBT001 - as above
        """The same as a plain function."""
        self._begin(may_fail=may_fail)
        result = self._act(what, token)
        time.sleep(self.seconds())
        return result

    async def idempotent(self, what: str, given: str, may_fail: bool, token: str) -> str:  # noqa: FBT001 - as above
        """A tool that acts once for each token."""
        self._begin(may_fail=may_fail)
        result = self._results.get(token) or self._act(what, token)
        await asyncio.sleep(self.seconds())
        return result

    async def model(self, what: str, given: str, may_fail: bool, token: str) -> str:  # noqa: FBT001 - as above
        """It has no effect, and never says the same."""
        self._begin(may_fail=may_fail)
        await asyncio.sleep(self.seconds())
        return self._result(what)

    async def find(self, token: str) -> str | DidNotHappen:
        """The resolver."""
        if token in self._results:
            return self._results[token]
        self._void[token] = self._world.now
        return DidNotHappen()

    async def close(self, job: str) -> None:
        """The last step of a job. In one job of three it fails once, and so does the attempt."""
        self._begin(may_fail=False)
        if job not in self._closed:
            self._closed.add(job)
            if self._random.chance(1, 3):
                raise Down("the attempt fails")

    def _begin(self, *, may_fail: bool) -> int:
        self._judge.reached_outside(CALLER.get())
        if may_fail and self._random.chance(1, 2):
            self._serial += 1
            raise self._random.pick((Declined, Down))(f"error {self._serial}")
        return self._world.now

    def _act(self, what: str, token: str) -> str:
        self._judge.effect(what, token)
        if (caller := CALLER.get(None)) is not None:
            caller.carries_weight()
        result = self._results[token] = self._result(what)
        return result

    def _result(self, what: str) -> str:
        self._serial += 1
        return f"{what} #{self._serial}"


class Card:
    """A way to pay."""

    def __init__(self, tools: Tools) -> None:
        self._tools = tools

    async def pay(self, what: str, given: str, token: str) -> str:
        """It has the name and the arguments of `Cash.pay`."""
        return await self._tools.once(f"{what} 0", given, False, token)  # noqa: FBT003 - a step's arguments


class Cash:
    """Another one."""

    def __init__(self, tools: Tools) -> None:
        self._tools = tools

    async def pay(self, what: str, given: str, token: str) -> str:
        """It has the name and the arguments of `Card.pay`."""
        return await self._tools.once(f"{what} 1", given, False, token)  # noqa: FBT003 - as above


class People:
    """They read a question, and answer it later with the token that they have read, whatever has happened meanwhile.

    An answer repeats the text of its question, so that a handler can tell which one was meant.
    """

    def __init__(self, seed: int, judge: SameWayJudge) -> None:
        self._judge = judge
        self._random = stream(seed, "people")
        self._read: dict[tuple[str, str, str], int] = {}
        """(participant, token, text) -> when they answer."""
        self._serial = 0
        self.askers: dict[tuple[ParticipantLife, str], SeenSoFar] = {}
        """(process, text) -> what the run had seen that has asked last."""

    def look(self, life: ParticipantLife) -> None:
        """Read the questions of a process, and answer those that are due, for as long as it lives."""
        life.later(LOOK_NS, self.look, life)
        if not life.member:
            return
        for asked in life.participant.questions():
            key = life.name, asked.token, asked.question
            if key not in self._read:
                # A payment takes them long enough for its question to be reworded meanwhile.
                least = SECOND if " pay " in asked.question else 20 * MS
                self._read[key] = life.now + log_uniform(self._random, least, 2 * SECOND)
                if (asker := self.askers.get((life, asked.question))) is not None:
                    self._judge.reached_outside(asker)
        for key, due in list(self._read.items()):
            if key[0] == life.name and due <= life.now:
                del self._read[key]
                life.run(self._answer(life, *key[1:]), name="person")

    async def _answer(self, life: ParticipantLife, token: str, text: str) -> None:
        self._serial += 1
        with suppress(SnapshotError):  # if the question is still open, they read it again
            await life.participant.answer(token, f"{text} #{self._serial}")
