"""Workload `any-order`: as `cancels`, but a job begins with a node that asks about several people, in another way each time.

Each must get the answer to its own request, and nobody is paid twice (`participant.agents.steps.inputs`).
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from participant import TakeRecorded, current
from protocol.errors import SnapshotError
from simulations.workloads.cancels import Cancels
from simulations.workloads.sub_agents import Part

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant import Context
    from participant.effects.parked import Parked
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantLife
    from simulations.oracles.delivery.cancels import JobRun
    from simulations.workloads.cancels import Work

_PEOPLE: Final = ("ann", "bob", "cid", "dan")
_REWORDED: Final = "in other words"
_WAYS: Final = ("shuffled", "together", "ids", "reworded", "unpaid", "objects", "tokens")
"""In turn: a loop over a set, which only asks; a ``gather`` over it; a random id in each system prompt; new words in
each run; a list in which the paid come last and reworded; and two more of ``gather``: one prompt with settings for
each person, and settings that change in each run."""


class _Request:
    __cleancut_by_input__ = True

    def __init__(self, topic: str, who: str, seconds: float, begins: Callable[[], None]) -> None:
        self._topic, self._who, self._seconds, self._begins = topic, who, seconds, begins

    def __cleancut_parts__(self) -> tuple[object, ...]:
        return (self._topic,)

    async def ask(self, prompt: str, token: str) -> list[str]:
        self._begins()
        await asyncio.sleep(self._seconds)
        return [self._who, token, prompt]


class AnyOrder(Cancels):
    """The workload."""

    def connected(self, cluster: SimulatedCluster) -> None:
        super().connected(cluster)
        self._answers: dict[tuple[str, str], str] = {}
        """By job and person: the token of the answer that a node has seen."""
        self._accepted: set[str] = set()
        """Tokens of the records that the operator has given to reworded requests."""
        self._changed_lists: set[bytes] = set()
        """Ids of the messages whose node has skipped somebody who was paid."""
        self._restored_lists: set[bytes] = set()
        """Those for which the operator has restored the original list."""

    def parked(self, life: ParticipantLife, turn: Parked) -> None:
        """Only a reworded request, or one that follows a skipped payment, may need an operator."""
        has_changed = turn.message.id in self._changed_lists or _REWORDED in turn.call
        if turn.cause != "diverged" or not turn.step.startswith("model") or not has_changed:
            super().parked(life, turn)
            return
        self._restored_lists.add(turn.message.id)
        life.run(self._accept(life, turn.token), name="operator")

    async def _accept(self, life: ParticipantLife, token: str) -> None:
        self._accepted.add(token)
        while True:
            await asyncio.sleep(0.1)
            if all(turn.token != token for turn in life.participant.parked):
                return
            with suppress(SnapshotError):  # the next round tries again
                await life.settle(token, TakeRecorded())

    async def book_and_wait(self, ctx: Context, work: Work, run: JobRun) -> None:
        way, job, expect = _WAYS[ctx.message_id[2] % len(_WAYS)], work.name, self.judged.expect
        # A power cut may lose an end until the next step begins. With another id, the second request has another token.
        unsynced: dict[tuple[str, str], str] = {}

        async def one(who: str, *, reworded: bool = False) -> None:
            prompt = f"{who} {self._random.between(0, 10**9)}" if way in {"ids", "reworded"} else who
            prompt = "pay" if way == "objects" else prompt
            if way == "reworded" or reworded:
                prompt = f"{prompt}, {_REWORDED}"
            whole = {"objects": who, "tokens": f"{who} {self._random.between(0, 10**9)}"}.get(way)
            options: dict[str, Any] = {"intent": whole, "diverged": "replay"} if whole else {}
            request = _Request(
                who if way == "ids" else prompt, who, self._seconds(300), lambda: self._answers.update(unsynced)
            )
            about, token, asked = await current().step(request.ask, prompt, name="model", repeatable=True, **options)
            expect(about == who, f"{job} ({way}) asks about {who}, and gets the answer about {about}")
            is_allowed = way == "ids" or asked == prompt or token in self._accepted
            expect(is_allowed, f"{job} gets the answer to another prompt, and no operator has agreed")
            first = self._answers.get((job, who), token)
            (unsynced if way == "ids" else self._answers)[job, who] = first
            expect(first == token or way in {"reworded", "tokens"}, f"{job} ({way}) asks about {who} twice")
            if way not in {"shuffled", "ids"}:
                pay = Part(lambda: current().step(self.tool, f"pay {who}", job, idempotent=True))
                with current().lane(token):
                    await current().step(pay.run, token, name="clerk", repeatable=True)

        async def node() -> None:
            people, together = [*_PEOPLE], way in {"together", "objects", "tokens"}
            if together and (job, "ann") in self._answers:
                people.append("eve")  # she has no record, and may come first
            if together or way == "shuffled":
                people.sort(key=lambda _: self._random.between(0, 10**9))
            message_id = bytes(ctx.message_id)
            skips_paid = way == "unpaid" and message_id not in self._restored_lists
            skipped = []
            while skips_paid and people[1:] and (job, people[1]) in self._answers:
                skipped.append(people.pop(0))
                self._changed_lists.add(message_id)
            if together:
                await asyncio.gather(*map(one, people))
            for who in () if together else people:
                await one(who)
            for who in skipped:
                await one(who, reworded=True)

        await ctx.step(Part(node).run, job, name="node", repeatable=True, timeout=None)
        await super().book_and_wait(ctx, work, run)
