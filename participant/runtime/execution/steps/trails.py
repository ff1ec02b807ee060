"""Keeps the trails of turns in the effect ledger: each page is an entry of its turn, and goes when its steps go.

What a turn has seen is durable before anything that rests on it happens outside. A page shares the sync of the claim
that follows it. Before a call or a sleep it takes a sync of its own.

A turn without steps writes a page before it calls an agent, or makes a commit that sends. So a cancellation after a
rollback knows that it has begun. With durability ``epoch``, or an effect ledger on a server, the turn waits for that.
"""

from __future__ import annotations

import asyncio
import contextvars
from typing import TYPE_CHECKING, Any, Final, cast

from participant.effects.entries import Kind, effect_token
from participant.effects.ledger import Claimed

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.agents.replay.history import Trail
    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from participant.runtime.execution.steps.places import Places
    from protocol.ids import ClusterIdentity

_SOON_SECONDS: Final = 0.05


class _Writing:
    """How far the pages of one run are."""

    __slots__ = ("durable", "lock", "timer", "unsynced")

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.unsynced = self.durable = False
        self.timer: asyncio.TimerHandle | None = None


class Trails:
    """See `participant.runtime.execution.replay.run.TrailLedger`.

    Args:
        ledger: The effect ledger.
        places: Knows what a crash or rollback has undone.
        cluster: Returns the cluster's identity.
        spawn: Does something in the background.
    """

    def __init__(
        self,
        ledger: LedgerClient,
        places: Places,
        cluster: Callable[[], ClusterIdentity],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._ledger = ledger
        self._cluster = cluster
        self._spawn = spawn
        self._writing: dict[Context, _Writing] = {}
        self.remote = ledger.backend.shared
        self.earlier = places.earlier
        self.wait_earlier = places.wait_earlier

    def incarnation(self) -> int:
        return self._ledger.fence().incarnation

    def when_read(self, host: AgentHost, message: bytes, call: Callable[[], None]) -> None:
        async def wait() -> None:
            await self.wait_earlier(host, message)
            call()

        self._spawn(wait())

    async def keep(self, context: Context, trail: Trail, *, durable: bool) -> None:
        if context.closed:
            return
        writing = self._of(context)
        async with writing.lock:
            # After a rollback a page of the run before would count as one of the new run's.
            while trail.due and not context.closed:
                writing.unsynced = True
                await self._write(context, trail, lambda: not context.closed)
            if durable and writing.unsynced and not self._ledger.backend.shared:
                # Any answer of a ledger is given only when all before it is durable.
                await self._ledger.ask(lambda: self._ledger.backend.entry(""))
                writing.unsynced = False

    def keep_soon(self, context: Context, trail: Trail, *, durable: bool) -> None:
        if context.closed:
            return
        writing = self._of(context)
        writing.durable = writing.durable or durable

        def due() -> None:
            wanted, writing.timer, writing.durable = writing.durable, None, False
            if trail.due:
                self._spawn(self.keep(context, trail, durable=wanted))

        if writing.timer is None:
            writing.timer = asyncio.get_running_loop().call_later(_SOON_SECONDS, due, context=contextvars.Context())

    def turn_over(self, context: Context) -> None:
        """A run has ended."""
        writing = self._writing.pop(context, None)
        if writing is not None and writing.timer is not None:
            writing.timer.cancel()

    async def close(self, context: Context, trail: Trail, still: Callable[[], bool]) -> list[str]:
        """Write the last page of a turn that has ended, if `still` holds. Returns the tokens of all its pages."""
        while trail.due and still():
            await self._write(context, trail, still)
        return self.tokens(context, trail.turn_id, trail.name, trail.pages)

    async def _write(self, context: Context, trail: Trail, still: Callable[[], bool]) -> None:
        number, page = trail.for_ledger()
        entry = self._ledger.new_page(
            context, trail, self._token(context, trail.turn_id, trail.name, number), number, page
        )

        async def write() -> bool:
            answer = await self._ledger.backend.claim(entry, self._ledger.fence()) if still() else None
            return answer is not None and (isinstance(answer, Claimed) or answer.entry.claim_id == entry.claim_id)

        written = False
        try:
            written = await self._ledger.ask(write)
        finally:
            if not written:
                trail.lost()

    def tokens(self, context: Context, turn_id: bytes, name: str, pages: int) -> list[str]:
        """The tokens of a trail's pages."""
        return [self._token(context, turn_id, name, number) for number in range(pages)]

    def _token(self, context: Context, turn_id: bytes, name: str, number: int) -> str:
        lineage = cast("AgentHost", context.host).lineage
        return effect_token(self._cluster(), lineage, turn_id, Kind.TRAIL, name, number)

    def _of(self, context: Context) -> _Writing:
        if context not in self._writing:
            self._writing[context] = _Writing()
        return self._writing[context]
