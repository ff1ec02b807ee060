"""External services for the generated handlers: tools, a model, and users who answer questions.

Every call has a random duration and a unique result, so a replay that repeats a call is detectable. `token` is a step
id or question id.
"""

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
    from simulations.cluster.participant import ParticipantProcess
    from simulations.oracles.delivery.replay import ReplayOracle, SeenSoFar

POLL_NS: Final = 150 * MS
CALLER: Final[ContextVar[SeenSoFar]] = ContextVar("what the caller had seen")
"""What the calling handler had observed. It is not an argument, because those must be identical on replay."""


class Declined(StepFailed):
    """A tool rejected the request without any effect."""


class Down(ConnectionError):
    """A tool cannot be reached."""


class Tools:
    """Step functions. Each takes `what`, the effect's name, and `given`, a digest of the preceding results."""

    def __init__(self, cluster: SimulatedCluster, oracle: ReplayOracle) -> None:
        self._world = cluster.world
        self._oracle = oracle
        self._random = stream(cluster.options.seed, "tools")
        self._results: dict[str, str] = {}
        """Step id -> result."""
        self._void: dict[str, int] = {}
        """Step id -> when a resolver was told that it did not happen. Calls started before then have no effect."""
        self._closed: set[str] = set()
        self._serial = 0

    def seconds(self) -> float:
        """Return a random call duration."""
        return log_uniform(self._random, 5, 400) / 1000

    async def once(self, what: str, given: str, may_fail: bool, token: str) -> str:  # noqa: FBT001 - a step's arguments
        """A non-idempotent tool: every call has an effect."""
        began = self._begin(may_fail=may_fail)
        await asyncio.sleep(self.seconds() / 4)
        if self._void.get(token, -1) >= began:
            raise Down("too late")
        result = self._act(what, token)
        await asyncio.sleep(self.seconds())
        return result

    def thread(self, what: str, given: str, may_fail: bool, token: str) -> str:  # noqa: FBT001 - as above
        """A synchronous version of `once`, which runs in a thread."""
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
        """A model call: it has no effect, and returns a different result each time."""
        self._begin(may_fail=may_fail)
        await asyncio.sleep(self.seconds())
        return self._result(what)

    async def find(self, token: str) -> str | DidNotHappen:
        """Resolve a step in doubt: return its result, or void it and report that it did not happen."""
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
        self._oracle.reached_outside(CALLER.get())
        if may_fail and self._random.chance(1, 2):
            self._serial += 1
            raise self._random.pick((Declined, Down))(f"error {self._serial}")
        return self._world.now

    def _act(self, what: str, token: str) -> str:
        self._oracle.effect(what, token)
        if (caller := CALLER.get(None)) is not None:
            caller.make_permanent()
        result = self._results[token] = self._result(what)
        return result

    def _result(self, what: str) -> str:
        self._serial += 1
        return f"{what} #{self._serial}"


class Card:
    """A payment method whose step differs from that of `Cash` only by class."""

    def __init__(self, tools: Tools) -> None:
        self._tools = tools

    async def pay(self, what: str, given: str, token: str) -> str:
        """Pay, with the same method name and arguments as `Cash.pay`."""
        return await self._tools.once(f"{what} 0", given, False, token)  # noqa: FBT003 - a step's arguments


class Cash:
    """A payment method whose step differs from that of `Card` only by class."""

    def __init__(self, tools: Tools) -> None:
        self._tools = tools

    async def pay(self, what: str, given: str, token: str) -> str:
        """Pay, with the same method name and arguments as `Card.pay`."""
        return await self._tools.once(f"{what} 1", given, False, token)  # noqa: FBT003 - as above


class People:
    """Users who read a question and later answer it by the id that they read, whatever has happened meanwhile.

    An answer repeats the text of its question, so that a handler can tell which one was meant.
    """

    def __init__(self, seed: int, oracle: ReplayOracle) -> None:
        self._oracle = oracle
        self._random = stream(seed, "people")
        self._read: dict[tuple[str, str, str], int] = {}
        """(participant, question id, text) -> when the answer is due."""
        self._serial = 0
        self.askers: dict[tuple[ParticipantProcess, str], SeenSoFar] = {}
        """(process, question text) -> what the handler had observed when it last asked."""

    def poll(self, process: ParticipantProcess) -> None:
        """Poll a process's questions until it exits, and answer those that are due."""
        process.later(POLL_NS, self.poll, process)
        if not process.member:
            return
        for asked in process.participant.questions():
            key = process.name, asked.token, asked.question
            if key not in self._read:
                # Delay answers about payments, so that the question can be reworded meanwhile.
                min_delay_ns = SECOND if " pay " in asked.question else 20 * MS
                self._read[key] = process.now + log_uniform(self._random, min_delay_ns, 2 * SECOND)
                if (asker := self.askers.get((process, asked.question))) is not None:
                    self._oracle.reached_outside(asker)
        for key, due in list(self._read.items()):
            if key[0] == process.name and due <= process.now:
                del self._read[key]
                process.run(self._answer(process, *key[1:]), name="person")

    async def _answer(self, process: ParticipantProcess, token: str, text: str) -> None:
        self._serial += 1
        with suppress(SnapshotError):  # if the question is still open, they read it again
            await process.participant.answer(token, f"{text} #{self._serial}")
