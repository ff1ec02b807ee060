"""An operator who decides about steps in doubt, when the cluster cannot find out whether they happened (`Options.settled`, with `orders`).

The operator asks the bank and passes the answer on, to the participant itself or through the coordinators' `Consult`. The answer
"it did not happen" is passed on at once, because the bank then promises not to carry out requests that are on their way. The answer "it
happened" stays true, and sometimes arrives late. A colleague may contradict it afterwards, which must have no effect. Processes may
crash at any moment.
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
    from simulations.cluster.participant import ParticipantLife
    from simulations.options import Options
    from simulations.workloads.orders import Orders

LOOK_NS: Final = 200 * MS
LIES: Final = 3
"""After one decision in so many a colleague contradicts it."""


class Settler:
    """The operator of one run."""

    def __init__(self, orders: Orders, options: Options) -> None:
        self._orders = orders
        self._random = stream(options.seed, "settler")
        self._patience = log_uniform(self._random, 50 * MS, 3 * SECOND)
        self._said: dict[str, int] = {}
        """Token -> result, for steps whose decision "it happened" was acknowledged."""

    def begin(self, life: ParticipantLife) -> None:
        """Decide about the steps of a life."""
        life.later(self._random.below(LOOK_NS), self._look, life, {})

    def _look(self, life: ParticipantLife, seen: dict[str, int]) -> None:
        for token in life.parked_steps():
            since = seen.setdefault(token, life.now)
            if life.now - since >= self._random.below(2 * self._patience):
                seen[token] = life.now + SECOND
                life.run(self._settle(life, token), name="operator")
        life.later(LOOK_NS, self._look, life, seen)

    async def _settle(self, life: ParticipantLife, token: str) -> None:
        found = self._orders.outside.bank.find(token, at=life.cluster.world.now)
        if found is not None and self._random.chance(1, 2):
            await asyncio.sleep(self._random.below(500 * MS) / SECOND)
        if not await self._say(life, token, found) or found is None:
            return
        before = self._said.setdefault(token, found)
        if before != found:
            raise Violation("I19", f"step {token} was settled with {before}, and then with {found}")
        if self._random.chance(1, LIES):
            if await self._say(life, token, found + 1):
                raise Violation("I29", f"step {token} was settled with {found}, and then with {found + 1}")
            life.cluster.probes.hit("operator.too_late")

    async def _say(self, life: ParticipantLife, token: str, result: int | None) -> bool:
        """Pass a decision on. Returns whether it was accepted."""
        probe = life.cluster.probes.hit
        try:
            if self._random.chance(1, 2):
                entry = await life.settle(token, DidNotHappen() if result is None else Happened(result))
                counts = bool(
                    entry.state is State.RELEASED
                    if result is None
                    else entry.state is State.DONE and msgspec.msgpack.decode(entry.result) == result
                )
            else:
                how = DID_NOT_HAPPEN if result is None else HAPPENED
                what = SettleEffect(token=token, how=how, result=msgspec.json.encode(result), by="operator")
                counts = not (await life.consult(what)).code
        except (Refused, SnapshotError):
            return False
        if counts:
            probe("operator.did_not_happen" if result is None else "operator.happened")
        return counts


async def answered_by_consulting(life: ParticipantLife, token: str, word: str) -> str:
    """Answer a question by way of the coordinators; as `ParticipantLife.say`."""
    found: Consulted = await life.consult(AnswerQuestion(token=token, answer=msgspec.json.encode(word)))
    if found.code:
        return found.code
    body: dict[str, Any] = msgspec.json.decode(found.body)
    return "duplicate" if body["duplicate"] else "taken"
