"""A cluster that is disturbed whenever its workflows wait for the test, and the steps that the tests share."""

from dataclasses import dataclass
from datetime import UTC, datetime

from cleancut import StepFailed
from cleancut.testing import Cluster

START = datetime(2030, 1, 1, tzinfo=UTC)
effects = []
"""What has happened in the outside world."""


@dataclass
class Item:
    text: str = ""


@dataclass
class Finish:
    pass


async def act(what: str) -> str:
    effects.append(what)
    return what.upper()


async def decline(what: str) -> str:
    effects.append(what)
    raise StepFailed(f"{what} was declined")


async def flaky(what: str, failures: int) -> str:
    effects.append(what)
    if effects.count(what) <= failures:
        raise ConnectionError(f"attempt {effects.count(what)}")
    return what.upper()


class Rig:
    """Each action first lets the workflows reach their next wait, and injects the fault there."""

    def __init__(self, fault, cleanup):
        self.fault = fault
        self._cleanup = cleanup
        self.may_stay_in_memory = False
        """Set for a wait that is documented to prevent eviction, such as a backoff."""

    async def host(self, *hosts):
        cluster = Cluster(
            hosts=hosts,
            durability="epoch" if self.fault == "rollback" else "turn",
            idle_after=1 if self.fault == "eviction" else None,
            now=START,
        )
        self.cluster = await self._cleanup.enter_async_context(cluster)
        self.team = cluster.client
        await self.save()

    async def start(self, workflow, *arguments, others=(), **options):
        await self.host(workflow, *others)
        self.run = await self.team.start(workflow, "1", *arguments, **options)

    async def wait(self):
        cluster = self.cluster
        await cluster.idle()
        if self.fault == "eviction":
            await cluster.advance(4)
            await cluster.epoch()
            await cluster.advance(4)
            assert self.may_stay_in_memory or not cluster.participants["p1"].agents
        elif self.fault == "crash":
            await cluster.crash("p1")
            await cluster.resume()
        elif self.fault == "rollback":
            # Back to the previous wait, so that everything since has to happen again.
            await cluster.restore(self._epoch, elapsed=(cluster.clock.now() - self._saved_at) / 1e9)
        await cluster.idle()
        await self.save()

    async def save(self):
        if self.fault == "rollback":
            self._epoch = await self.cluster.epoch()
            self._saved_at = self.cluster.clock.now()

    async def send(self, *messages, to=None, token=""):
        for message in messages:
            await self.wait()
            await self.cluster.send(to or self.run.id, message, token=token)

    async def advance(self, *durations):
        for duration in durations:
            await self.wait()
            await self.cluster.advance(duration)

    async def answer(self, value):
        await self.wait()
        (question,) = self.cluster.questions()
        await self.cluster.answer(question.token, value)

    async def cancel(self, run=None):
        await self.wait()
        await (run or self.run).cancel()

    async def result(self, run=None):
        await self.wait()
        return await (run or self.run).result(timeout=5)
