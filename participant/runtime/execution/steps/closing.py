"""Closes the ledger entries of turns that have ended, or that may continue at another participant.

A turn's entries are *closed* when it commits, reopened if a rollback undoes it, and pruned once no retained epoch can
bring the turn back.
"""

from __future__ import annotations

import asyncio
import functools
from typing import TYPE_CHECKING, Final

from participant.agents.replay.history import ReplayHistory, decode_page
from participant.agents.steps.drain import is_portable
from participant.agents.steps.failed_steps import round_of
from participant.agents.steps.rules import TurnSteps, finished_of
from participant.effects.entries import Entry, Kind, effect_token, round_token, step_around

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.runtime.execution.replay.run import HandlerRun
    from participant.runtime.execution.steps.attempts import StepCaller
    from participant.runtime.execution.steps.dispatch import Dispatcher
    from participant.runtime.execution.steps.doubt_watch import DoubtWatch
    from participant.runtime.execution.steps.gate import StepGate
    from participant.runtime.execution.steps.history_pages import HistoryPages
    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from participant.runtime.execution.steps.questions import Questions
    from participant.runtime.execution.steps.running import Runner, RunningSteps
    from participant.runtime.execution.steps.token_lookup import TokenLookup
    from participant.runtime.execution.steps.undone_watch import UndoneWatch
    from protocol.epochs.sleeping_turns import SleepingTurn
    from protocol.ids import ClusterIdentity
    from protocol.outputs.output import FencingToken

_KINDS: Final = frozenset(kind.value for kind in Kind)


class EntryCloser:
    """Tells the effect ledger which turns of one participant are over."""

    def __init__(
        self,
        runner: Runner,
        ledger: LedgerClient,
        *,
        hosts: Iterable[AgentHost],
        cluster: Callable[[], ClusterIdentity],
        tokens: TokenLookup,
        running: RunningSteps,
        gate: StepGate,
        caller: StepCaller,
        questions: Questions,
        histories: HistoryPages,
        undone: UndoneWatch,
        doubts: DoubtWatch,
        dispatcher: Dispatcher,
    ) -> None:
        self._runner = runner
        self._ledger = ledger
        self._hosts = hosts
        self._cluster = cluster
        self._tokens = tokens
        self._running = running
        self._gate = gate
        self._caller = caller
        self._questions = questions
        self._histories = histories
        self._undone = undone
        self._doubts = doubts
        self._dispatcher = dispatcher
        self._ended_turns: set[bytes] = set()
        self.closing_ended: asyncio.Task[None] | None = None
        """The latest work of `close_ended`. After a crash nobody would repeat it, so the decision waits for it."""

    # --- turns that end by themselves ---------------------------------------------------------------------------------

    def turn_done(self, context: Context, calls: TurnSteps, run: HandlerRun | None) -> None:
        """Close the entries of a turn that will not run again."""
        calls.tokens.update(dict.fromkeys(self._inner_tokens(context)))
        if context.is_conversation:
            self._keep_steps_in_doubt(context, calls)
        given_up: list[Entry] = []
        if (undone := context.host.undone_effects) is not None:
            given_up = [] if run is None else self._undone.given_up_again(run)
            for entry in given_up:
                undone.discard(entry)  # or a later, equal step would take its result
                calls.tokens[entry.token] = None
            self._undone.turn_closes(context, calls.tokens)
        history = run.history if run is not None and run.store.in_ledger else None
        if calls.tokens or history is not None:
            # If the newest epoch has not cut here yet, the entry is kept for one epoch longer than needed.
            self._runner.spawn(
                self._close_turn(context, calls, history, given_up, self._ledger.epoch(), self._ledger.fence())
            )

    def _keep_steps_in_doubt(self, context: Context, calls: TurnSteps) -> None:
        """A chat commits beside such steps. If they expired with its turn, it could repeat them."""
        journal = context.host.journals.get(context.turn_id, {})
        for position, traits in calls.started.items():
            token = calls.reached.get(position)
            if not token or position in journal or traits is None or traits.harmless:
                continue
            # A tool without a rule may be a failed search, which nobody should have to settle.
            if not traits.tool_call_id or (context.host.open_effects or {}).get(token):
                self._running.abandon(token, repeatable=False)

    def _inner_tokens(self, context: Context) -> Iterator[str]:
        """Yield the tokens of the turn's nested steps, including those of earlier attempts."""
        host = context.host
        journal = host.journals.get(context.turn_id, {})
        for step in [step for step in journal.values() if step.kind in _KINDS and step_around(step.name)]:
            if step.kind == Kind.REPLAY_HISTORY:
                yield from self._histories.tokens(context, context.turn_id, step.name, decode_page(step.result).number)
            else:
                yield self._dispatcher.token_at(host, context, step.position, round_of(journal, step.position))

    async def _close_turn(
        self,
        context: Context,
        calls: TurnSteps,
        history: ReplayHistory | None,
        given_up: list[Entry],
        after: int,
        ended_under: FencingToken,
    ) -> None:
        """Tell the ledger that a turn has ended, unless the cluster was rolled back meanwhile.

        After a rollback the turn may run again. If its entries were closed in the later incarnation, they would be
        deleted with the old epochs, and the turn would do its steps once more.
        """
        incarnation = ended_under.incarnation
        tokens = tuple(calls.tokens)
        if given_up:
            await self._tokens.reclaim_entries(context.host, given_up, after, ended_under)
        if history is not None:
            tokens += tuple(
                await self._histories.close(context, history, lambda: self._ledger.fence().incarnation == incarnation)
            )

        async def close() -> None:
            fence = self._ledger.fence()
            if fence.incarnation == incarnation:
                await self._ledger.backend.close_turn(tokens, after, fence)

        if calls.failed and (keep := self._ledger.extras.spare) is not None:
            await self._ledger.ask(lambda: keep(tokens, self._ledger.fence()))
        await self._ledger.ask(close)

    # --- turns that an operator ends ----------------------------------------------------------------------------------

    async def prepare_end(self, host: AgentHost) -> None:
        """Keep other turns from the entries of the turn that an operator is about to end, also after a crash."""
        await self._tokens.reclaim(host, host.mailbox[0][0].turn_id, self._ledger.epoch())

    def close_ended(self, host: AgentHost, turn_id: bytes) -> None:
        """Close the ledger entries of a turn that an operator has ended. No run is left that would know them."""
        if (undone := host.undone_effects) is not None:
            for entry in undone.left_by(turn_id):
                undone.discard(entry)
            self._undone.turn_was_ended(host.id, turn_id)
        if not self._ended_turns:
            self.closing_ended = self._runner.spawn(self._close_ended(self._ledger.fence().incarnation))
        self._ended_turns.add(turn_id)

    async def _close_ended(self, incarnation: int) -> None:
        # The turns of one decision share a search.
        turns, self._ended_turns = self._ended_turns, set()
        self._running.end_pauses(turns)
        entries = await self._ledger.search(lambda view: list(view.not_closed_before(None)))
        own = [entry for entry in entries if entry.assignments[-1].message_id in turns]
        tokens = [entry.token for entry in own]
        questions = [entry.token for entry in own if entry.kind is Kind.QUESTION and not entry.ended]
        if self._ledger.fence().incarnation == incarnation:
            await asyncio.gather(*map(self._questions.withdraw_now, questions))

        async def close() -> None:
            fence = self._ledger.fence()
            if tokens and fence.incarnation == incarnation:  # after a rollback the turns may run again
                await self._ledger.backend.close_turn(tokens, self._ledger.epoch(), fence)

        await self._ledger.ask(close)
        self._doubts.check_soon()

    # --- suspended turns ----------------------------------------------------------------------------------------------

    async def portable_entries(self) -> dict[str, list[str]]:
        """For each agent whose running turn could continue elsewhere, the open entries that it can do without.

        Call this when no further step can start.
        """
        at_risk = self._gate.agents_at_risk()  # their claims may not be in the ledger yet
        hosts = [host for host in self._hosts if host.turn is not None and host.id not in at_risk]
        if not hosts:
            return {}
        entries = await self._ledger.search(lambda view: list(view.not_closed_before(None)))
        journals = {
            (str(host.id), host.turn.context.turn_id): host.journals.get(host.turn.context.turn_id, {})
            for host in hosts
            if host.turn is not None and (host.undone_effects is None or host.undone_effects.is_plain)
        }
        portable: dict[str, list[str]] = {agent: [] for agent, _ in journals}
        for entry in entries:
            journal = journals.get((entry.agent, entry.message_id))
            if journal is None:
                continue
            in_journal = entry.ended and finished_of(entry).position in journal
            # No step of these agents is at risk, so each that is still taking nested steps is resumable.
            # Any other interrupted call keeps its claim, the only record of its arguments.
            inner = self._caller.inner.get(entry.token)
            is_wrapper = inner is not None and inner.used
            if is_portable(entry, in_journal=in_journal, resumable=is_wrapper):
                portable[entry.agent].append(entry.token)
        return portable

    def close_entries(self, portable: Mapping[str, list[str]]) -> None:
        """Close the entries of suspended turns like those of sleeping ones, since the turns may commit elsewhere."""
        claims = {step.token: step.call.claim for step in self._running if step.calling and not step.call.harmless}
        for agent, tokens in portable.items():
            if tokens:
                suspended = {token: claims[token] for token in tokens if token in claims}
                self._questions.dormant_entries.close(agent, tokens, (), self._ledger.epoch(), suspended)

    def fell_asleep(self, host: AgentHost, turn: SleepingTurn) -> None:
        """Close the entries of a suspended turn that is in a committed epoch, and whose agent has left memory."""
        if host.undone_effects is not None and not host.undone_effects.is_plain:
            return  # only the open entries record which position has which token
        message = turn.messages[0].turn_id
        tokens = [*turn.steps]
        journal = host.journals.get(message, {})
        token = functools.partial(effect_token, self._cluster(), host.lineage, message)
        pages = {
            page.name: decode_page(page.result).number for page in journal.values() if page.kind == Kind.REPLAY_HISTORY
        }
        tokens += (token(Kind.REPLAY_HISTORY, name, number) for name, count in pages.items() for number in range(count))
        for step in (record for record in journal.values() if record.kind in {Kind.STEP, Kind.QUESTION}):
            base_token = token(Kind(step.kind), step.name, step.ordinal, step.key)
            tokens.append(round_token(base_token, round_of(journal, step.position)))
        self._questions.dormant_entries.close(
            host.id, tokens, [question.token for question in turn.questions], self._ledger.epoch()
        )

    def forgotten(self, host: AgentHost, turn: SleepingTurn) -> None:
        """Clean up after an agent that is deleted while its turn is suspended."""
        self.fell_asleep(host, turn)
        for question in turn.questions:
            self._questions.withdraw(host, question.token)
