"""An external effect ledger shared by all participants, so that an agent keeps its step records when it moves.

It is the production `EffectLedger` behind a simulated network. Requests take time, and a response may be lost after its
request took effect.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from participant.effects.backend import BaseEffects, by_time
from participant.effects.entries import State
from protocol.errors import Unreachable
from simulations.workloads.external.bank import BankFailed

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from participant.effects.backend import Operation, Rule
    from participant.effects.entries import Entry
    from participant.effects.ledger import Claimed, EffectLedger, Known
    from protocol.outputs.output import FencingToken
    from simulations.workloads.external.bank import Ways


class SharedEffects(BaseEffects):
    """One process's client for the shared ledger (a `participant.effects.backend.EffectBackend`).

    Args:
        ledger: The ledger of the run.
        ways: The process's client for external services.
    """

    shared = True

    def __init__(self, ledger: EffectLedger, ways: Ways) -> None:
        self._ledger = ledger
        self._ways = ways

    async def _asked(self, act: Callable[[], Any]) -> Any:  # noqa: ANN401 - whatever it gives
        try:
            return await self._ways.request(act)
        except BankFailed as error:
            raise Unreachable("effects", str(error)) from None

    async def open(self, fence: FencingToken) -> None:
        await self._asked(lambda: self._ledger.admit(fence))

    async def _decide(self, what: Operation, token: str, fence: FencingToken, rule: Rule) -> Claimed | Known:
        del what, token, fence
        decision: Claimed | Known = await self._asked(lambda: rule(self._ledger)[1])
        return decision

    def _now(self) -> int:
        return self._ways.wall()

    async def entry(self, token: str) -> Entry | None:
        entry: Entry | None = await self._asked(lambda: self._ledger.entries.get(token))
        return entry

    async def entries(self, states: Collection[State] = (State.CLAIMED,)) -> list[Entry]:
        entries: list[Entry] = await self._asked(lambda: by_time(self._ledger.entries.values(), states))
        return entries

    async def loose(self) -> list[Entry]:
        entries: list[Entry] = await self._asked(lambda: by_time(self._ledger.loose(), tuple(State)))
        return entries

    async def close_turn(self, tokens: Iterable[str], after: int, fence: FencingToken) -> None:
        closed = tuple(tokens)
        await self._asked(lambda: self._ledger.close(closed, after, fence))

    async def reopen(self, base: int, fence: FencingToken) -> None:
        await self._asked(lambda: self._ledger.reopen(base, fence))

    async def prune(self, oldest: int, fence: FencingToken) -> int:
        def pruned() -> int:
            before = len(self._ledger.entries)
            self._ledger.prune(oldest, fence)
            return before - len(self._ledger.entries)

        return int(await self._asked(pruned))

    async def expire(self, oldest: int, fence: FencingToken, *, keys: bool = False) -> None:
        await self._asked(lambda: self._ledger.expire(oldest, fence, keys=keys))

    async def spare(self, tokens: Iterable[str], fence: FencingToken) -> None:
        spared = tuple(tokens)
        await self._asked(lambda: self._ledger.spare(spared, fence))

    async def aclose(self) -> None:
        pass
