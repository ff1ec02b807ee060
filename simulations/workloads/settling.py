"""A simulated operator who settles steps that are in doubt in the `orders` workload.

The operator asks the bank and passes the outcome to the participant, directly or through the coordinators' `Consult`.
"Did not happen" is passed on immediately, because the bank voids only the requests already in flight. "Happened" stays
true, so it is sometimes delayed. A second operator may contradict it afterwards, which must have no effect. Processes
may crash at any time.

Without `Options.settled`, only one doubt is allowed: a pair's charge was written off, and its other half now asks for
the same charge. The operator then passes on the outcome of the first one.

A `token` is a step id or question id.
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
from simulations.workloads.write_offs import written_off_step
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from participant.effects.parked import Parked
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
        self._written_off: dict[str, str] = {}
        """Token of a parked step -> token of the equal charge that was written off."""
        self._polled: set[ParticipantProcess] = set()

    def begin(self, process: ParticipantProcess) -> None:
        """Start polling a process for parked steps."""
        if process not in self._polled:
            self._polled.add(process)
            process.later(self._random.below(POLL_NS), self._poll, process, {})

    def takes_over(self, process: ParticipantProcess, turn: Parked) -> bool:
        """Whether a turn is parked at a charge that was written off. If so, settle it."""
        if earlier := written_off_step(turn):
            self._written_off[turn.token] = earlier
            self.begin(process)
        return bool(earlier)

    def _poll(self, process: ParticipantProcess, seen: dict[str, int]) -> None:
        for token in process.parked_steps():
            since = seen.setdefault(token, process.now)
            if process.now - since >= self._random.below(2 * self._patience):
                seen[token] = process.now + SECOND
                process.run(self._settle(process, token), name="operator")
        process.later(POLL_NS, self._poll, process, seen)

    async def _settle(self, process: ParticipantProcess, token: str) -> None:
        receipt = self._orders.outside.bank.find(self._written_off.get(token, token), at=process.cluster.world.now)
        if receipt is not None and self._random.chance(1, 2):
            await asyncio.sleep(self._random.below(500 * MS) / SECOND)
        if not await self._submit(process, token, receipt) or receipt is None:
            return
        before = self._settled.setdefault(token, receipt)
        if before != receipt:
            raise Violation("I19", f"step {token} was settled with {before}, and then with {receipt}")
        if self._random.chance(1, CONTRADICTED_ONE_OF):
            if await self._submit(process, token, receipt + 1):
                raise Violation("I29", f"step {token} was settled with {receipt}, and then with {receipt + 1}")
            process.cluster.probes.hit("operator.too_late")

    async def _submit(self, process: ParticipantProcess, token: str, result: int | None) -> bool:
        """Settle a step with `result`, or as not having happened if that is None. Return whether it was accepted."""
        probe = process.cluster.probes.hit
        try:
            if self._random.chance(1, 2):
                entry = await process.settle(token, DidNotHappen() if result is None else Happened(result))
                accepted = bool(
                    entry.state is State.RELEASED
                    if result is None
                    else entry.state is State.DONE and msgspec.msgpack.decode(entry.result) == result
                )
            else:
                how = DID_NOT_HAPPEN if result is None else HAPPENED
                request = SettleEffect(token=token, how=how, result=msgspec.json.encode(result), by="operator")
                accepted = not (await process.consult(request)).code
        except Refused, SnapshotError:
            return False
        if accepted:
            probe("operator.did_not_happen" if result is None else "operator.happened")
        return accepted


async def answered_by_consulting(process: ParticipantProcess, token: str, answer: str) -> str:
    """Answer a question through the coordinators, and return the status as `ParticipantProcess.answer` does."""
    response: Consulted = await process.consult(AnswerQuestion(token=token, answer=msgspec.json.encode(answer)))
    if response.code:
        return response.code
    body: dict[str, Any] = msgspec.json.decode(response.body)
    return "duplicate" if body["duplicate"] else "taken"
