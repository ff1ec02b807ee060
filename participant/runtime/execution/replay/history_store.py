"""Loads and saves the replay history of one run. See `participant.runtime.execution.replay.run` for the terms.

The history is saved in two places. The journal gets it at each cut and when the run ends, and loses it in a rollback.
The effect ledger keeps it as long as the steps that depend on it.

Two orderings keep a payment from being repeated:
    * *Load before matching.* Until the ledger has answered, a step that ran before a crash looks like a new one. So no
      call gets a position, and no outcome is delivered, before the history is loaded.
    * *History before effect.* Suppose that a handler races two quotes and pays the winner. If the payment were durable
      and the order of the quotes were not, a replay could see the other quote win, and pay that one too. So whatever
      the run has observed goes to the ledger before its next claim, question or request.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from participant.agents.replay.history import LIMIT, ReplayHistory
from participant.agents.steps.rules import (
    TurnSteps,
)
from protocol.calls import CALL
from protocol.epochs.journal import CANCEL

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.context import Context
    from participant.agents.replay.history import ReplayEvent
    from participant.agents.steps.nested import InnerContext
    from participant.effects.entries import Entry
    from participant.runtime.execution.replay.records import RunRecords
    from participant.runtime.execution.replay.state import RunState
    from protocol.epochs.journal import FinishedStep, Position

_PARSED_INLINE_MAX: Final = 300
"""Parsing this many records takes about 10 ms."""


class HistoryStore:
    """Moves one run's replay history between memory, the journal and the effect ledger."""

    def __init__(
        self,
        state: RunState,
        records: RunRecords,
        on_loaded: Callable[[dict[Position, FinishedStep], list[Entry]], None],
    ) -> None:
        self._state = state
        self._records = records
        self._on_loaded = on_loaded
        self._context = state.context
        self._host = state.context.host
        self.ledger = records.ledger
        self._load_is_scheduled = False

    def load(self) -> ReplayHistory | None:
        """Load and return the replay history. Return None while the effect ledger is still loading."""
        if self._state.sequencer.history is None:
            context = self._context
            context.calls = context.calls or TurnSteps()
            entries = [] if self.ledger is None else self.ledger.earlier(self._host, context.turn_id)
            if entries is not None:
                self._on_loaded(self._host.journals.get(context.turn_id, {}), entries)
            elif self.ledger is not None and not self._load_is_scheduled:
                # Do not rely on waiting calls to finish the load: they may be abandoned, and timers need it too.
                self._load_is_scheduled = True
                self.ledger.when_read(self._host, context.turn_id, self._load_if_open)
        return self._state.sequencer.history

    @property
    def may_have_records(self) -> bool:
        """False if it is certain, without a load, that no earlier run has made a call."""
        context = self._context
        if context.within:
            return context.within in self._records.nested.parent_ids
        return bool(self._host.journals.get(context.turn_id) or self._host.undone_effects)

    def when_loaded(self, callback: Callable[[], None]) -> None:
        """Run a callback once `load`, which has returned None, has a result."""
        assert self.ledger is not None, "only a ledger takes time"
        self.ledger.when_read(self._host, self._context.turn_id, callback)

    def _load_if_open(self) -> None:
        self._load_is_scheduled = False
        if not self._state.sequencer.closed:
            self.load()

    async def load_in_advance(self) -> None:
        """Like `wait_until_loaded`, before the handler's first call. A long history does not block other agents."""
        turn_id = self._context.turn_id
        if self.ledger is not None and self._state.sequencer.history is None:
            while (entries := self.ledger.earlier(self._host, turn_id)) is None:
                await self.ledger.wait_earlier(self._host, turn_id)
                self._state.cancel_if_over()
            journal = self._host.journals.get(turn_id, {})
            if len(journal) + len(entries) > _PARSED_INLINE_MAX:
                await self._records.parse_ahead(journal, entries)
                self._state.cancel_if_over()
        await self.wait_until_loaded()

    async def wait_until_loaded(self) -> None:
        """Wait until `load` has a result. Raises if the turn ends meanwhile."""
        while self.load() is None:
            assert self.ledger is not None, "only a ledger takes time"
            await self.ledger.wait_earlier(self._host, self._context.turn_id)
            self._state.cancel_if_over()

    @property
    def in_ledger(self) -> bool:
        """Whether pages of the history have been, or must be, written to the effect ledger."""
        history = self._state.sequencer.history
        return self.ledger is not None and history is not None and (history.due or history.pages > 0)

    async def persist(self, *, durable: bool) -> None:
        """Persist the replay history before an external effect, so that replay after a crash reaches it again."""
        self._state.cancel_if_over()
        if self.ledger is None:
            return
        for context in self.contexts_to_persist():
            assert context.run is not None, "it has a history"
            await self.ledger.keep(context, context.run.history, durable=durable)
            self._state.cancel_if_over()

    def persist_soon(self, *, durable: bool) -> None:
        """Schedule a write of the replay history, without waiting for it."""
        if self.ledger is not None and self._state.sequencer.history is not None:
            self.ledger.keep_soon(self._context, self._state.sequencer.history, durable=durable)

    def contexts_to_persist(self) -> list[Context]:
        """This run's context and the enclosing ones, if their replay histories belong in the effect ledger.

        A nested step may depend on what an enclosing run has seen meanwhile, such as the error of a parallel step.
        """
        context = self._context
        contexts = [context] if self.in_ledger else []
        while context.within:
            context = cast("InnerContext", context).outer
            if context.run is not None and context.run.is_in_ledger:
                contexts.append(context)
        return contexts

    async def record_beginning(self) -> None:
        """Record in the effect ledger that this turn has started, before it sends a message to another agent.

        The receiver may act on the message, so this turn may have something to undo. After a rollback only the ledger
        shows that. Without an entry, a cancellation would drop the turn's message without running its cleanup.
        """
        if self.ledger is None or self._host.in_lifecycle_turn:
            return
        await self.wait_until_loaded()
        if self._context.within:
            # A cancelled turn calls an unfinished step again only if this page shows a request to send again.
            self._records.history.due = True
            await self.persist(durable=not self._host.state.logged)
        elif not self._state.calls.tokens:
            self._records.history.due = self._records.history.due or not self._records.history.pages
            # With logged turns, the message leaves only after a sync of the same log.
            await self.persist(durable=not self._host.state.logged)

    def on_race(self, events: list[ReplayEvent]) -> None:
        """Persist events whose order could differ in another run."""
        # Step results need no sync here, because their ledger timestamps already give their order.
        self.persist_soon(durable=any(event.error or event.of[0] in {LIMIT, CALL, CANCEL} for event in events))

    def write_to_journal(self) -> None:
        """Write the replay history to the journal."""
        history = self._state.sequencer.history
        message = self._context.turn_id
        if history is None:
            return
        has_events = history.events and (self._state.sequencer.calls_started or self._records.earlier.event_count)
        if history.calls or has_events or history.due or history.pages:
            history.write(self._host.journals.setdefault(message, {}), message)
