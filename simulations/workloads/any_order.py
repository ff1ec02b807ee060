"""Workload `any-order`: like `cancels`, but each job starts with a node whose model requests change on replay.

A *node* is a repeatable step that contains other steps. This one asks a model about several people and pays them. Each
request must get its own answer, and nobody may be paid twice (`participant.agents.steps.inputs`).
"""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from participant import DidNotHappen, TakeRecorded, current
from participant.agents.steps.identity import Fingerprint, Identity, OfferedTool, OfferedTools, Variables
from participant.agents.steps.spec import StepSpec
from protocol.errors import SnapshotError
from simulations.workloads.cancels import Cancels
from simulations.workloads.sub_agents import Part

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant import Context
    from participant.effects.parked import Parked
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.oracles.delivery.cancels import JobRun
    from simulations.workloads.cancels import Work

_PEOPLE: Final = ("ann", "bob", "cid", "dan")
_REWORDED: Final = "in other words"
_VARIANTS: Final = (
    "shuffled",  # a loop over a set, without payments
    "together",  # a `gather` over a set
    "ids",  # a random id outside the topic, without payments
    "reworded",  # a different prompt in each run
    "unpaid",  # those who are paid move to the end of the list, and are reworded
    "system",  # those who are paid leave the list, and only the system prompt names the person
    "objects",  # a `gather` with one prompt, and configuration for each person
    "tokens",  # a `gather` whose intents change in each run, while the topics stay
    "direct",  # like "unpaid", but the node pays without asking a model
    "tools",  # each attempt offers one more tool
)
_CONCURRENT: Final = frozenset({"together", "objects", "tokens"})
_MOVING_PAID: Final = frozenset({"unpaid", "direct"})


def _identity(topic: str, reading: str) -> Identity:
    """The identity of a request that is similar to all others with its topic, and equal if `reading` is too."""
    variables = Variables(topic.encode(), ((reading.encode(), b"clock"),), b"", b"")
    return Identity(Fingerprint((f"{topic} {reading}".encode(),), variables))


def _with_tools(identity: Identity, count: int) -> Identity:
    tools = tuple(OfferedTool(b"%d" % number, b"", b"") for number in range(count))
    whole = Fingerprint((identity.stable_digest + b" %d tools" % count,))
    return Identity(whole, tools=OfferedTools(tools, identity.arguments, code_version=1))


class _Request:
    def __init__(self, topic: str, identity: Identity, who: str, seconds: float, begins: Callable[[], None]) -> None:
        self.__cleancut_step__ = StepSpec(shown=f"(<{who}>)", by_input=True, identity=identity)
        self._topic = topic
        self._who = who
        self._seconds = seconds
        self._begins = begins

    def __cleancut_parts__(self) -> tuple[object, ...]:
        return (self._topic,)

    async def ask(self, prompt: str, token: str) -> list[str]:
        self._begins()
        await asyncio.sleep(self._seconds)
        return [self._who, token, prompt]


class AnyOrder(Cancels):
    """The `cancels` workload, plus the node and an operator who settles diverged requests."""

    def connected(self, cluster: SimulatedCluster) -> None:
        super().connected(cluster)
        self._answers: dict[tuple[str, str], str] = {}
        """(job, person) -> the step id of the answer that the node has received."""
        self._accepted: set[str] = set()
        """Ids of the recorded steps that the operator has accepted for reworded requests."""
        self._changed: set[bytes] = set()
        """Ids of the messages whose node has reworded a request or skipped a person."""
        self._paying: set[bytes] = set()
        """Ids of the messages whose node has started a payment."""
        self._undisturbed: set[str] = set()
        """Agents whose user pauses before the next action, so that the current job can finish its node."""

    async def _think(self, agent: str) -> None:
        await super()._think(agent)
        if agent in self._undisturbed:
            await asyncio.sleep(2)
            self._undisturbed.discard(agent)

    def parked(self, process: ParticipantProcess, turn: Parked) -> None:
        """A request may need an operator only if the requests have changed and a payment was started."""
        is_justified = turn.message.id in self._changed and turn.message.id in self._paying
        if turn.cause != "diverged" or not turn.step.startswith(("model", "transfer")) or not is_justified:
            super().parked(process, turn)
            return
        process.run(self._decide(process, turn), name="operator")

    async def _decide(self, process: ParticipantProcess, turn: Parked) -> None:
        """Answer truthfully, using only what the parked turn shows."""
        recorded, wanted = re.findall(r"<(\w+)>", turn.reason)
        if recorded == wanted:
            self._accepted.add(turn.token)
        while True:
            await asyncio.sleep(0.1)
            if turn not in process.participant.parked:
                return
            with suppress(SnapshotError):  # the next iteration tries again
                await process.settle(turn.token, TakeRecorded() if recorded == wanted else DidNotHappen())

    async def book_and_wait(self, ctx: Context, work: Work, run: JobRun) -> None:
        variant = _VARIANTS[ctx.message_id[2] % len(_VARIANTS)]
        moves_paid = variant in _MOVING_PAID
        needs_retry = moves_paid or variant in {"tools", "reworded"}
        if needs_retry:
            # It needs a retry and perhaps operator decisions, and few jobs last that long without being cancelled.
            self._undisturbed.add(ctx.self_id)
        job = work.name
        expect = self.oracle.expect
        # A power cut may lose a step's outcome until the next step starts. With a new random id in its prompt, the
        # repeated request then has a different step id.
        unsynced: dict[tuple[str, str], str] = {}

        message_id = bytes(ctx.message_id)

        async def pay(who: str) -> None:
            self._paying.add(message_id)
            await current().step(self.tool, f"pay {who}", job, idempotent=True)

        async def transfer(payee: str, token: str) -> list[str]:
            who = re.findall(r"<(\w+)>", payee)[0]
            await self.tool(f"pay {who}", job, token)
            return [who, token]

        async def pay_directly(who: str, *, reworded: bool) -> None:
            self._paying.add(message_id)
            payee = f"<{who}>, {_REWORDED}" if reworded else f"<{who}>"
            paid, token = await current().step(transfer, payee, name="transfer", idempotent=True)
            expect(paid == who, f"{job} pays {who}, and gets the receipt of {paid}")
            expect(self._answers.setdefault((job, who), token) == token, f"{job} pays {who} twice")

        async def ask_and_pay(who: str, *, reworded: bool = False) -> None:
            if variant == "direct":
                await pay_directly(who, reworded=reworded)
                return
            prompt = f"{who} {self._random.between(0, 10**9)}" if variant in {"ids", "reworded"} else who
            prompt = "pay" if variant in {"objects", "system"} else prompt
            if variant == "reworded" or reworded:
                prompt = f"{prompt}, {_REWORDED}"
                self._changed.add(message_id)
            intent = {"objects": who, "system": who, "tokens": f"{who} {self._random.between(0, 10**9)}"}.get(variant)
            options: dict[str, Any] = {"intent": intent, "diverged": "replay"} if intent else {}
            topic = who if variant == "ids" else f"{prompt} for {who}"
            identity = _identity(topic, reading=f"{prompt} {intent}")
            if variant == "tools":
                identity = _with_tools(identity, count=ctx.attempt)
            request = _Request(topic, identity, who, self._seconds(300), lambda: self._answers.update(unsynced))
            about, token, asked = await current().step(request.ask, prompt, name="model", repeatable=True, **options)
            expect(about == who, f"{job} ({variant}) asks about {who}, and gets the answer about {about}")
            is_allowed = variant == "ids" or asked == prompt or token in self._accepted
            expect(is_allowed, f"{job} gets the answer to another prompt, and no operator has agreed")
            first = self._answers.get((job, who), token)
            (unsynced if variant == "ids" else self._answers)[job, who] = first
            expect(
                first == token or variant in {"reworded", "tokens", "tools"},
                f"{job} ({variant}) asks about {who} twice",
            )
            if variant == "reworded" and ctx.attempt == 1:
                raise ConnectionError("the node fails before it pays, so the next attempt replaces this record")
            if variant not in {"shuffled", "ids"}:
                clerk = Part(lambda: pay(who))
                with current().lane(token):
                    await current().step(clerk.run, token, name="clerk", repeatable=True)

        def fail_once() -> None:
            # Crashes seldom hit a node between two payments, so some jobs force that replay.
            attempt = 2 if variant == "reworded" else 1
            if ctx.attempt == attempt and (needs_retry or work.waits in {"model", "sleep"}):
                raise ConnectionError("the node fails halfway")

        async def node() -> None:
            together = variant in _CONCURRENT
            people, skipped = self._people_to_pay(job, variant)
            if skipped:
                self._changed.add(message_id)
            if together:
                await asyncio.gather(*map(ask_and_pay, people))
                fail_once()
            for who in () if together else people:
                await ask_and_pay(who)
                if who == "bob":
                    fail_once()
            for who in skipped if moves_paid else ():
                await ask_and_pay(who, reworded=True)

        await ctx.step(Part(node).run, job, name="node", repeatable=True, timeout=None)
        await super().book_and_wait(ctx, work, run)

    def _people_to_pay(self, job: str, variant: str) -> tuple[list[str], list[str]]:
        """Return the people of one run of the node, in order, and those whom it skips because they are paid."""
        people = [*_PEOPLE]
        if variant in _CONCURRENT and (job, "ann") in self._answers:
            people.append("eve")  # she has no record, and may come first
        if variant in _CONCURRENT or variant == "shuffled":
            people.sort(key=lambda _: self._random.between(0, 10**9))
        skips_paid = variant in _MOVING_PAID or variant == "system"
        skipped = []
        # With one prompt for all, the next person must come first, or the changed order alone would park the turn.
        lookahead = 0 if variant == "system" else 1
        while skips_paid and people[1:] and (job, people[lookahead]) in self._answers:
            skipped.append(people.pop(0))
        return people, skipped
