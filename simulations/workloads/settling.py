"""A simulated operator who settles steps that are in doubt (`Options.settled`, in the `orders` workload).

The operator asks the bank and passes the outcome to the participant, directly or through the coordinators' `Consult`.
"Did not happen" is passed on immediately, because the bank voids only the requests already in flight. "Happened" stays
true, so it is sometimes delayed. A second operator may contradict it afterwards, which must have no effect. Processes
may crash at any time.

A `life` is one process instance, and a `token` is a step id or question id.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

import msgspec

from participant import DidNotHappen
from participant.effects.entries import State
from participant.runtime.execution.steps.settlement import Happened
from protocol.control.operator_requests import DID_NOT_HAPPEN, HAPPENED, AnswerQuestion, SettleEffect
from protocol.errors import Refused, SnapshotError
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.control.messages import Consulted
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Options
    from simulations.workloads.orders import Orders

POLL_NS: Final = 200 * MS
CONTRADICTED_ONE_OF: Final = 3
"""One in this many decisions is contradicted by a second operator."""


class Settler:
    """The operator of one run."""

    def __init__(self, orders: Orders, options: Options) -> None:
        self._orders = orders
        self._random = stream(options.seed, "settler")
        self._patience = log_uniform(self._random, 50 * MS, 3 * SECOND)
        self._settled: dict[str, int] = {}
        """Token -> result, for steps whose decision "it happened" was acknowledged."""

    def begin(self, life: ParticipantProcess) -> None:
        """Start polling a process for parked steps."""
        life.later(self._random.below(POLL_NS), self._poll, life, {})

    def _poll(self, life: ParticipantProcess, seen: dict[str, int]) -> None:
        for token in life.parked_steps():
            since = seen.setdefault(token, life.now)
            if life.now - since >= self._random.below(2 * self._patience):
                seen[token] = life.now + SECOND
                life.run(self._settle(life, token), name="operator")
        life.later(POLL_NS, self._poll, life, seen)

    async def _settle(self, life: ParticipantProcess, token: str) -> None:
        receipt = self._orders.outside.bank.find(token, at=life.cluster.world.now)
        if receipt is not None and self._random.chance(1, 2):
            await asyncio.sleep(self._random.below(500 * MS) / SECOND)
        if not await self._submit(life, token, receipt) or receipt is None:
            return
        before = self._settled.setdefault(token, receipt)
        if before != receipt:
            raise Violation("I19", f"step {token} was settled with {before}, and then with {receipt}")
        if self._random.chance(1, CONTRADICTED_ONE_OF):
            if await self._submit(life, token, receipt + 1):
                raise Violation("I29", f"step {token} was settled with {receipt}, and then with {receipt + 1}")
            life.cluster.probes.hit("operator.too_late")

    async def _submit(self, life: ParticipantProcess, token: str, result: int | None) -> bool:
        """Settle a step with `result`, or as not having happened if that is None. Return whether it was accepted."""
        probe = life.cluster.probes.hit
        try:
            if self._random.chance(1, 2):
                entry = await life.settle(token, DidNotHappen() if result is None else Happened(result))
                accepted = bool(
                    entry.state is State.RELEASED
                    if result is None
                    else entry.state is State.DONE and msgspec.msgpack.decode(entry.result) == result
                )
            else:
                how = DID_NOT_HAPPEN if result is None else HAPPENED
                request = SettleEffect(token=token, how=how, result=msgspec.json.encode(result), by="operator")
                accepted = not (await life.consult(request)).code
        except (Refused, SnapshotError):
            return False
        if accepted:
            probe("operator.did_not_happen" if result is None else "operator.happened")
        return accepted


async def answered_by_consulting(life: ParticipantProcess, token: str, answer: str) -> str:
    """Answer a question through the coordinators, and return the status as `ParticipantProcess.answer` does."""
    response: Consulted = await life.consult(AnswerQuestion(token=token, answer=msgspec.json.encode(answer)))
    if response.code:
        return response.code
    body: dict[str, Any] = msgspec.json.decode(response.body)
    return "duplicate" if body["duplicate"] else "taken"
