"""One effect ledger for all participants, outside of the cluster. An agent that moves to another host finds its effects there.

It is the product's `EffectLedger` behind a network. A request takes time, and its answer may get lost although the request was
carried out.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from participant.effects.backend import RuledEffects, by_time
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


class SharedEffects(RuledEffects):
    """The ledger as one life asks it (`participant.effects.backend.EffectBackend`).

    Args:
        ledger: The ledger of the run.
        ways: The life's connections to the outside.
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
        found: Claimed | Known = await self._asked(lambda: rule(self._ledger)[1])
        return found

    def _now(self) -> int:
        return self._ways.wall()

    async def entry(self, token: str) -> Entry | None:
        found: Entry | None = await self._asked(lambda: self._ledger.entries.get(token))
        return found

    async def entries(self, states: Collection[State] = (State.CLAIMED,)) -> list[Entry]:
        found: list[Entry] = await self._asked(lambda: by_time(self._ledger.entries.values(), states))
        return found

    async def loose(self) -> list[Entry]:
        found: list[Entry] = await self._asked(lambda: by_time(self._ledger.loose(), tuple(State)))
        return found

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
