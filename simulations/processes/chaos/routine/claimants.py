"""Starts workflows during the routine chaos run, answers their questions, and sends them their parcels.

A rollback may hold a workflow until the new release returns, so the results are collected only at the end.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from protocol.errors import Refused, SnapshotError
from simulations.processes.chaos.routine.customers import STALLED_SECONDS
from simulations.processes.chaos.routine.workflows import release_of
from simulations.world.prng import stream

if TYPE_CHECKING:
    from pathlib import Path

    from participant import Client

INSURED: Final = "claim/insured-"
"""Begins the ids of the workflows that may pay under `ctx.patched`, which the old release cannot continue."""
_CLAIMANTS: Final = 8
_SHIPPING_MS: Final = (5000, 25000)
_ANSWER_SECONDS: Final = 3.0


class Claimants:
    """Each claimant opens a claim, ships its parcel some time later, and then opens the next."""

    def __init__(self, client: Client, seed: int, bank: Path) -> None:
        self._client = client
        self._random = stream(seed, "routine claimants")
        self._old = release_of(bank, is_new=False)
        self._new = release_of(bank, is_new=True)
        self._claiming = False
        self._tasks: list[asyncio.Task[None]] = []
        self._names: list[str] = []

    def start(self) -> None:
        """Start or resume the load."""
        self._claiming = True
        self._tasks = [asyncio.create_task(self._claim()) for _ in range(_CLAIMANTS)]
        self._tasks.append(asyncio.create_task(self._keep_answering()))

    async def finish(self) -> None:
        """Stop the load, once all parcels are sent."""
        self._claiming = False
        await asyncio.gather(*self._tasks)

    async def cancel(self) -> None:
        """Stop at once."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def expected_payments(self) -> Counter[str]:
        """Wait for all workflows, and return the lines that they must have left at the bank."""
        payments: Counter[str] = Counter()
        for name in self._names:
            payments.update(f"{name}/{line}" for line in ("mail 0", "postage 1", "handling 1", "refund 111"))
            if await self._result_of(name):
                payments[f"{name}/premium 1"] += 1
        return payments

    async def _result_of(self, name: str) -> object:
        workflow: Any = self._new.kinds[0]
        run = self._client.workflow(workflow, name)
        for _ in range(round(STALLED_SECONDS / _ANSWER_SECONDS)):
            if (await run.status()).finished:
                return await run.result()
            await self._answer_all()
        raise TimeoutError(f"workflow claim/{name} has not ended on the new release")

    async def _claim(self) -> None:
        random = self._random
        while self._claiming:
            insured = random.pick((True, False))
            agent = f"{INSURED if insured else 'claim/plain-'}{len(self._names)}"
            name = agent.partition("/")[2]
            self._names.append(name)
            claim = self._old.claim(name, insured)
            await self._client.ingest(agent, claim, token=agent, timeout=STALLED_SECONDS)
            await asyncio.sleep(random.between(*_SHIPPING_MS) / 1000)
            parcel = self._old.parcel(1)  # receivers are deployed first
            await self._client.ingest(agent, parcel, token=f"parcel-{name}", timeout=STALLED_SECONDS)

    async def _keep_answering(self) -> None:
        while self._claiming:
            await self._answer_all()

    async def _answer_all(self) -> None:
        # A worker may be unavailable, or may have just reworded the question. The next round then finds it again.
        with suppress(SnapshotError, TimeoutError):
            for question in await self._client.questions():
                with suppress(Refused):
                    await self._client.answer(question.token, {"cents": 100})
        await asyncio.sleep(_ANSWER_SECONDS)
