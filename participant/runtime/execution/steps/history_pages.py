"""Persists replay histories in the effect ledger. Each page is an entry of its turn, and is pruned with its steps.

The events that a turn has received must be durable before any external effect that depends on them. A page shares the
sync of the step claim that follows it. Before an agent call or a sleep it needs its own sync.

A turn without steps writes a page before it calls an agent, or makes a commit that sends messages. A cancellation after
a rollback can then tell that the turn had started. With durability ``epoch``, or a ledger on a server, the turn waits
for that write.
"""

from __future__ import annotations

import asyncio
import contextvars
from typing import TYPE_CHECKING, Any, Final

from participant.effects.entries import Kind, effect_token
from participant.effects.ledger import Claimed

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from participant.agents.admission.flows import Flows
    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.agents.replay.history import ReplayHistory
    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from participant.runtime.execution.steps.token_lookup import TokenLookup
    from protocol.ids import ClusterIdentity

_SOON_SECONDS: Final = 0.05


class _Writing:
    """The write state of one run's pages."""

    __slots__ = ("durable", "lock", "timer", "unsynced")

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.unsynced = self.durable = False
        self.timer: asyncio.TimerHandle | None = None


class HistoryPages:
    """Implements `participant.agents.replay.ports.HistoryLedger`.

    Args:
        ledger: The effect ledger.
        places: Knows what a crash or rollback has undone.
        cluster: Returns the cluster's identity.
        spawn: Runs a coroutine in the background.
        flows: Counts the turns that wait for the ledger to be read.
    """

    def __init__(
        self,
        ledger: LedgerClient,
        places: TokenLookup,
        cluster: Callable[[], ClusterIdentity],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        flows: Flows,
    ) -> None:
        self._ledger = ledger
        self._cluster = cluster
        self._spawn = spawn
        self._writing: dict[Context, _Writing] = {}
        self.remote = ledger.backend.shared
        self.earlier = places.earlier
        self._places = places
        self._flows = flows

    async def wait_earlier(self, host: AgentHost, message: bytes) -> None:
        # After a restart every turn waits here, so a whole backlog would start if that did not count as queueing.
        with self._flows.queueing_step(host):
            await self._places.wait_earlier(host, message)

    def incarnation(self) -> int:
        return self._ledger.fence().incarnation

    def when_read(self, host: AgentHost, message: bytes, call: Callable[[], None]) -> None:
        async def wait() -> None:
            await self.wait_earlier(host, message)
            call()

        self._spawn(wait())

    async def keep(self, context: Context, history: ReplayHistory, *, durable: bool) -> None:
        if context.closed:
            return
        writing = self._state_of(context)
        async with writing.lock:
            # Stop once the context closes: after a rollback, a stale page would be attributed to the new run.
            while history.due and not context.closed:
                writing.unsynced = True
                await self._write(context, history, lambda: not context.closed)
            if durable and writing.unsynced and not self._ledger.backend.shared:
                # A barrier: the ledger responds only once all earlier writes are durable.
                await self._ledger.ask(lambda: self._ledger.backend.entry(""))
                writing.unsynced = False

    def keep_soon(self, context: Context, history: ReplayHistory, *, durable: bool) -> None:
        if context.closed:
            return
        writing = self._state_of(context)
        writing.durable = writing.durable or durable

        def due() -> None:
            wanted = writing.durable
            writing.timer = None
            writing.durable = False
            # A wait may have written the page meanwhile, and no claim follows that would sync it.
            if history.due or (wanted and writing.unsynced):
                self._spawn(self.keep(context, history, durable=wanted))

        if writing.timer is None:
            writing.timer = asyncio.get_running_loop().call_later(_SOON_SECONDS, due, context=contextvars.Context())

    def turn_over(self, context: Context) -> None:
        """Drop the write state of a run that has ended."""
        writing = self._writing.pop(context, None)
        if writing is not None and writing.timer is not None:
            writing.timer.cancel()

    async def close(self, context: Context, history: ReplayHistory, is_current: Callable[[], bool]) -> list[str]:
        """Write a finished turn's last page, unless it was rolled back. Return the ids of all its pages."""
        while history.due and is_current():
            await self._write(context, history, is_current)
        return self.tokens(context, history.turn_id, history.name, history.pages)

    async def _write(self, context: Context, history: ReplayHistory, is_current: Callable[[], bool]) -> None:
        number, page = history.for_ledger()
        entry = self._ledger.new_page(
            context, history, self._token(context, history.turn_id, history.name, number), number, page
        )

        async def write() -> bool:
            answer = await self._ledger.backend.claim(entry, self._ledger.fence()) if is_current() else None
            return answer is not None and (isinstance(answer, Claimed) or answer.entry.claim_id == entry.claim_id)

        written = False
        try:
            written = await self._ledger.ask(write)
        finally:
            if not written:
                history.lost()

    def tokens(self, context: Context, turn_id: bytes, name: str, pages: int) -> list[str]:
        """Return the ledger ids of a history's pages."""
        return [self._token(context, turn_id, name, number) for number in range(pages)]

    def _token(self, context: Context, turn_id: bytes, name: str, number: int) -> str:
        lineage = context.host.lineage
        return effect_token(self._cluster(), lineage, turn_id, Kind.REPLAY_HISTORY, name, number)

    def _state_of(self, context: Context) -> _Writing:
        if context not in self._writing:
            self._writing[context] = _Writing()
        return self._writing[context]
