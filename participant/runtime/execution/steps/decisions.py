"""Lists the steps that need an operator, records the decisions, and notices those made at other participants."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import logging
from typing import TYPE_CHECKING, Final

from participant.agents.replay.history import is_dormant
from participant.agents.steps.rules import DoubtfulStep, check_given_enums, encode_given
from participant.effects.entries import Entry, Kind, State, declined
from participant.runtime.execution.steps.doubt_watch import DoubtWatch
from participant.state.encoding.untyped_enums import enum_values
from protocol.epochs.course import SETTLED, Course
from protocol.errors import ConfigError, FencedError, Refused, StoreError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from participant.agents.hosting.host import AgentHost
    from participant.effects.ledger import Claimed, Known
    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from participant.runtime.execution.steps.questions import Questions
    from participant.runtime.execution.steps.running import Runner, RunningSteps
    from participant.runtime.execution.steps.undone_watch import UndoneWatch
    from participant.state.encoding.schema import Schema

log = logging.getLogger("cleancut.participant.steps")

_CLAIM_POLLS: Final = 100
_CLAIM_POLL_SECONDS: Final = 0.02
_POLL_NS: Final = 2_000_000_000
"""Interval for polling a shared ledger for answers and decisions made at other participants."""


class Decisions:
    """The steps in doubt of one participant. `on_settled` is `StepListener.step_settled`."""

    def __init__(
        self,
        runner: Runner,
        ledger: LedgerClient,
        *,
        hosts: Iterable[AgentHost],
        running: RunningSteps,
        questions: Questions,
        undone: UndoneWatch,
        on_settled: Callable[[str], None],
    ) -> None:
        self._ledger = ledger
        self._hosts = hosts
        self._running = running
        self._questions = questions
        self._undone = undone
        self._on_settled = on_settled
        self.doubts = DoubtWatch(ledger, hosts, self._is_interrupted, runner.spawn)
        self.poller: asyncio.Task[None] | None = None
        self._settled_early: set[str] = set()
        """Steps that were settled while their agent's turn ran. It may be about to park on one of them."""

    # --- what needs a decision ----------------------------------------------------------------------------------------

    async def open_entries(self) -> list[Entry]:
        """Open questions, and steps in doubt or in progress.

        A step whose outcome is known is included as long as one of its calls still runs.
        """
        entries = await self._unfinished()
        known = {entry.token for entry in entries}
        for token in dict.fromkeys(step.token for step in self._running.hanging):
            entry = None if token in known else await self._ledger.entry(token)
            if entry is not None:
                entries.append(entry)
        return entries

    async def in_doubt(self, agents: Collection[str]) -> tuple[DoubtfulStep, ...]:
        """Return the steps of these agents that have started, have no outcome, and do not run here."""
        return tuple(
            DoubtfulStep(step=entry.name, ordinal=entry.ordinal, token=entry.token, shown=entry.shown)
            for entry in await self._unfinished(lambda entry: entry.agent in agents)
            if entry.kind is Kind.STEP and entry.token not in self._running.by_token
        )

    async def _unfinished(self, is_wanted: Callable[[Entry], bool] = bool) -> list[Entry]:
        """The claimed entries that still need an outcome."""
        entries = [entry for entry in await self._ledger.entries() if is_wanted(entry) and not self.needs_no_end(entry)]
        harmless = await self.tools_needing_no_decision(entries)
        return [entry for entry in entries if entry.token not in harmless]

    def needs_no_end(self, entry: Entry) -> bool:
        """Whether an unfinished step is not in doubt, because it is repeatable and its turn sleeps or has ended."""
        if entry.kind is not Kind.STEP or entry.state is not State.CLAIMED or entry.token in self._running.by_token:
            return False
        if is_dormant(entry):
            return True
        turn = self._questions.sleeping.of(entry.agent)
        return turn is not None and entry.token in turn.steps

    async def tools_needing_no_decision(self, entries: Iterable[Entry]) -> set[str]:
        """See `LedgerClient.tools_needing_no_decision`."""
        return await self._ledger.tools_needing_no_decision(
            entry for entry in entries if entry.token not in self._running.by_token
        )

    def _is_interrupted(self, entry: Entry) -> bool:
        return (
            self._questions.sleeping.is_here(entry.agent)
            and entry.token not in self._running.by_token
            and not self.needs_no_end(entry)
        )

    # --- decisions made here ------------------------------------------------------------------------------------------

    async def wait_for_claim(self, token: str) -> bool:
        """Wait briefly for a step that is only consulting the ledger. Return whether such a step ended meanwhile.

        A replayed turn tries to claim its step before it learns that the step is in doubt. An operator's decision
        that arrives in this moment must not be rejected as if the step were running.
        """
        step = self._running.by_token.get(token)
        if step is None:
            return False
        # Wait until the turn has parked, since only then is the result type known.
        turns = [context for context, _ in step.waiters.values()]
        for _ in range(_CLAIM_POLLS):
            if step.calling or step.pausing or all(context.closed for context in turns):
                break
            await asyncio.sleep(_CLAIM_POLL_SECONDS)
        return self._running.by_token.get(token) is not step

    async def settle(
        self,
        token: str,
        state: State,
        value: object = None,
        schema: Schema | None = None,
        *,
        by: str = "",
        claim_id: bytes | None = None,
    ) -> Claimed | Known:
        """Record an operator's decision on a step: `DONE` with its result, or `RELEASED` if it did not happen.

        With `claim_id`, it applies only to that claim.

        Raises:
            Refused: There is no such step, or it runs now.
            Unsavable: The result does not have the type that the step returns.
        """
        step = self._running.by_token.get(token)
        if step is not None and (not step.late or step.waiters):
            raise Refused(
                "under-way", f"step {token[:64]!a} is still running; wait for it to finish, or give it a timeout=..."
            )
        data = encode_given(schema, value, "result") if state is State.DONE else b""
        check_given_enums(schema, data, enum_values(value), "result")
        course = Course(SETTLED, self._ledger.fence().incarnation, exact=False, by=by)
        noted = self._ledger.extras.settled_with(course.after(), claim_id)
        settled = await self._ledger.ask(
            lambda: self._ledger.backend.settle(token, self._ledger.fence(), state, result=data, **noted)
        )
        if settled.entry.state is State.CLAIMED:
            return settled  # it is another claim by now
        if step is not None and step.late and not step.waiters:
            self._running.detach(step)
        if any(host.id == settled.entry.agent and host.turn is not None for host in self._hosts):
            self._settled_early.add(token)
        self.doubts.settled(token)
        self._undone.outcome_known(settled.entry)
        return settled

    async def accept(self, token: str, intent: bytes) -> Known:
        """An operator accepts the recorded result of a step that has diverged.

        Raises:
            Refused: There is no such step, or it has no result.
        """
        return await self._ledger.ask(lambda: self._ledger.backend.accept(token, self._ledger.fence(), intent))

    # --- waiting for a decision ---------------------------------------------------------------------------------------

    def turn_parked(self, token: str) -> None:
        """Wait for the decision on a parked turn's step, which may be made at any participant."""
        if token in self._settled_early:
            self._settled_early.remove(token)
            # Deferred, because the scheduler is still ending the turn.
            asyncio.get_running_loop().call_soon(self._on_settled, token)
        self.start_polling()

    def start_polling(self) -> None:
        """Poll a shared ledger for as long as a local turn waits for an answer or a decision."""
        if self._ledger.backend.shared and self.poller is None and not self._ledger.closed:
            self.poller = asyncio.get_running_loop().create_task(self._poll(), context=contextvars.Context())

    async def _poll(self) -> None:
        try:
            while True:
                await self._ledger.sleep(_POLL_NS)
                parked = {host.parked.token: host.parked for host in self._hosts if host.parked is not None}
                if self._questions.sleeping.count_all():
                    await self._questions.wake_answered(None)
                elif not parked and not self._questions.awaited:
                    break
                for token in (*self._questions.awaited, *parked):
                    entry = await self._ledger.ask(functools.partial(self._ledger.backend.entry, token))
                    if entry is None:
                        continue
                    self._questions.ended(entry)
                    turn = parked.get(token)
                    if turn is None:
                        continue
                    if turn.awaits_outcome:
                        settled = entry.state is not State.CLAIMED
                    else:
                        settled = entry.accepted in {turn.intent, declined(turn.intent)}
                    if settled:
                        self._on_settled(token)
        except (StoreError, ConfigError, FencedError) as error:
            log.info("effect ledger: %s", error)  # the listener was already notified
        finally:
            self.poller = None
