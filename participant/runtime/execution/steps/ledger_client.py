"""The client for the effect ledger, the durable record of steps. Adds the fencing token, and retries outages."""

from __future__ import annotations

import asyncio
import logging
import os
from functools import partial
from time import time_ns
from typing import TYPE_CHECKING, Any, Final, Protocol

from participant.agents.failures.policies import Backoff
from participant.agents.replay.history import ReplayHistory, encode
from participant.agents.rollbacks import turn_order
from participant.agents.steps.interrupted import is_abandoned_tool, needing_no_decision
from participant.effects.entries import Entry, Kind, Place, State
from participant.runtime.persistence.ledgers.backend_extras import BackendExtras
from participant.runtime.persistence.ledgers.view import LedgerView, Selection
from protocol.errors import ConfigError, FencedError, Refused, SnapshotError, StoreError, Unreachable

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.agents.steps.rules import Call
    from participant.effects.backend import EffectBackend
    from participant.runtime.base.clock import Clock
    from protocol.outputs.output import FencingToken

log = logging.getLogger("cleancut.participant.steps")


_RETRY_BACKOFF: Final = Backoff(first=0.05, factor=2.0, maximum=2.0)
_CLAIM_ID_BYTES: Final = 8


class LedgerListener(Protocol):
    """Notified of permanent ledger failures. Called on the event loop; must not block."""

    def effects_failed(self, error: SnapshotError) -> None:
        """The participant must stop: the ledger is broken or misconfigured, or has fenced this process."""
        ...


class LedgerClient:
    """Calls the effect ledger of one participant.

    Args:
        backend: The effect ledger.
        fence: Returns the participant's current fencing token.
        epoch: Returns the newest epoch known to have started.
        clock: The participant's clock.
        listener: Notified of permanent failures.
    """

    def __init__(
        self,
        backend: EffectBackend,
        *,
        fence: Callable[[], FencingToken],
        epoch: Callable[[], int],
        clock: Clock,
        listener: LedgerListener,
    ) -> None:
        self.backend = backend
        self.extras = BackendExtras(backend)
        self.fence = fence
        self.epoch = epoch
        self.retries = 0
        self.closed = False
        """Set during shutdown, when failures are no longer reported."""
        self.input_durable: Callable[[], Awaitable[None]] | None = None
        """Waits until input is durable. Set if turns run ahead of the input log, and the ledger is stored elsewhere."""
        self.before_open: Callable[[], Awaitable[None]] | None = None
        """Awaited first, because opening the ledger takes the participant's folder over."""
        self.resident: Callable[[str], AgentHost | None] = lambda _: None
        """Finds an agent that is in this participant's memory."""
        self._clock = clock
        self.now = clock.now
        """Returns the time of the participant's clock."""
        self._listener = listener
        self._opened: FencingToken | None = None
        self._opening = asyncio.Lock()

    async def ask[T](self, operation: Callable[[], Coroutine[Any, Any, T]], *, at_once: bool = False) -> T:
        """Run a ledger operation, retrying while the ledger is unreachable.

        It first waits for pending input to become durable, so that no entry refers to input that a crash could lose.
        `at_once` skips that wait, for writes that do not depend on newer input.

        Raises:
            StoreError: The ledger is permanently broken, and the participant ends.
            ConfigError: The ledger has wrong settings, and the participant ends.
            FencedError: This process is a zombie, and ends.
            Refused: The participant is not a member of the cluster yet.
        """
        attempt = 0
        while True:
            try:
                if self._opened is not self.fence():
                    await self._ensure_open()
                if self.input_durable is not None and not at_once:
                    await self.input_durable()
                return await operation()
            except Unreachable as error:
                attempt += 1
                self.retries += 1
                if attempt == 1:
                    log.warning("the effect ledger does not answer; retrying: %s", error)
                await self.sleep(_RETRY_BACKOFF.wait_ns(min(attempt, 20)))
            except (StoreError, ConfigError, FencedError) as error:
                if not self.closed:
                    self._listener.effects_failed(error)
                raise

    async def search[T](self, query: Callable[[LedgerView], T], needs: Selection | None = None) -> T:
        """Run a query over all entries, or at least over those that it `needs`. Raises the same errors as `ask`."""

        async def answer() -> T:
            if needs is not None and self.extras.select is not None:
                selected = await self.extras.select(needs, self.fence())
                return query(LedgerView({entry.token: entry for entry in selected}))
            view = self.extras.archived_view()
            if view is None:
                return query(LedgerView({entry.token: entry for entry in await self.backend.entries(tuple(State))}))
            view = view._replace(recent=dict(view.recent))
            await self.backend.entry("")  # a barrier: any response implies that earlier writes are durable
            return await asyncio.to_thread(query, view)

        return await self.ask(answer)

    async def entry(self, token: str) -> Entry | None:
        """Return the ledger entry with this token, if any."""
        return await self.ask(lambda: self.backend.entry(token))

    async def entries(self, states: Sequence[State] = (State.CLAIMED,)) -> list[Entry]:
        """Entries of the ledger in these states."""
        entries = await self.ask(lambda: self.backend.entries(states))
        return [entry for entry in entries if entry.kind is not Kind.REPLAY_HISTORY]

    async def entries_of_turn(self, agent: str, turn_id: bytes) -> list[Entry]:
        """Return the open entries of a turn, oldest first."""
        entries = await self.search(
            lambda view: [entry for entry in view.not_closed_before(None) if entry.message_id == turn_id],
            Selection(agent),
        )
        return sorted(entries, key=lambda entry: entry.claimed_at)

    async def tools_needing_no_decision(self, entries: Iterable[Entry]) -> set[str]:
        """Of these entries, return the tokens of tools that only ran agents in a turn that has ended."""
        by_agent: dict[str, list[Entry]] = {}
        for entry in filter(is_abandoned_tool, entries):
            by_agent.setdefault(entry.agent, []).append(entry)
        tokens: set[str] = set()
        for agent, tools in by_agent.items():
            tokens |= await self.search(partial(_needing_no_decision, tools), Selection(agent))
        return tokens

    async def steps_after(self, epoch: int, limit: int) -> tuple[list[Entry], int]:
        """See `LedgerView.steps_after`. Raises the same errors as `ask`."""
        on_server = self.extras.steps_after
        if on_server is None:
            return await self.search(lambda view: view.steps_after(epoch, limit))
        return await self.ask(lambda: on_server(epoch, limit))

    async def _ensure_open(self) -> None:
        """Open the ledger with the current fencing token. From then on it refuses older ones."""
        while self._opened != self.fence():
            async with self._opening:
                await self._open(self.fence())

    async def _open(self, fence: FencingToken) -> None:
        if self._opened == fence:
            return
        if not fence.session:
            raise Refused(
                "no-member", f"{fence.participant} is not a member of the cluster yet; await wait_member() first"
            )
        if self.before_open is not None:
            await self.before_open()
        try:
            await self.backend.open(fence)
        except FencedError:
            if self.fence() == fence:
                raise
            # The newer token is our own: this process has entered a later incarnation meanwhile.
        else:
            self._opened = fence

    def call_later(self, ns: int, callback: Callable[[], None]) -> None:
        """Set a timer on the participant's clock."""
        self._clock.call_at(self._clock.now() + ns, callback)

    async def sleep(self, ns: int, wake: asyncio.Future[None] | None = None) -> None:
        """Wait by the participant's clock, or until `wake` is done."""
        future: asyncio.Future[None] = wake or asyncio.get_running_loop().create_future()
        timer = self._clock.call_at(self._clock.now() + ns, lambda: None if future.done() else future.set_result(None))
        try:
            await future
        finally:
            timer.cancel()

    def place(self, agent: str, context: Context, call: Call) -> Place:
        """Describe which turn, incarnation and session a call belongs to."""
        fence = call.fencing_token or self.fence()
        return Place(
            call.position_id,
            agent,
            call.turn_id or context.turn_id,
            self.epoch(),
            fence.participant,
            fence.incarnation,
            fence.session,
        )

    @staticmethod
    def wall_ns() -> int:
        """The time of day, by the clock that stamps new entries."""
        return time_ns()

    def new_entry(self, agent: str, context: Context, call: Call, token: str) -> Entry:
        """A new entry that claims a step or question now.

        It carries the incarnation in which the call started. A later one would hide that its turn was rolled back.
        """
        fence = call.fencing_token or self.fence()
        sender = turn_order.sent_by(context)
        return Entry(
            token=token,
            kind=call.kind,
            agent=agent,
            message_id=call.turn_id or context.turn_id,
            name=call.name,
            ordinal=call.ordinal,
            intent=call.intent,
            shown=call.shown,
            payload=call.action_arguments,
            participant=fence.participant,
            incarnation=fence.incarnation,
            session=fence.session,
            claim_id=os.urandom(_CLAIM_ID_BYTES),
            claimed_at=time_ns(),
            key=call.key,
            arguments=call.arguments_digest,
            after=self.epoch(),
            places=() if token == call.position_id else (self.place(agent, context, call),),
            traits=encode(call.traits),
            origin=context.origin,
            order=turn_order.record(context),
            sent_by=sender,
            order_of_backers=turn_order.of_backers(context, sender, self.resident),
        )

    def new_page(self, context: Context, history: ReplayHistory, token: str, number: int, page: bytes) -> Entry:
        """Create the entry for one page of a turn's replay history."""
        fence = self.fence()
        now = time_ns()
        sender = b"" if context.closed else turn_order.sent_by(context)
        return Entry(
            token=token,
            kind=Kind.REPLAY_HISTORY,
            agent=context.self_id,
            message_id=history.turn_id,
            name=history.name,
            ordinal=number,
            intent=b"",
            shown="",
            payload=b"",
            participant=fence.participant,
            incarnation=fence.incarnation,
            session=fence.session,
            claim_id=os.urandom(_CLAIM_ID_BYTES),
            claimed_at=now,
            state=State.DONE,
            result=page,
            ended_at=now,
            after=self.epoch(),
            order=b"" if context.closed else turn_order.record(context),
            sent_by=sender,
            order_of_backers=b"" if context.closed else turn_order.of_backers(context, sender, self.resident),
        )


def _needing_no_decision(tools: list[Entry], view: LedgerView) -> set[str]:
    return needing_no_decision(tools, view.of_agent)
