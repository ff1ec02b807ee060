"""Ends the questions of a turn that has ended, so that nobody is asked for an answer that nothing will read.

Rules:
    * Its open questions are withdrawn, whichever run has asked them. A cancellation does that itself, before the
      handler cleans up (`Questions.withdraw_all`).
    * A question with a key stays answerable if the last run has asked it and then stopped waiting, because a later turn
      may ask for that key. It is not listed until then.
    * So does a question whose turn a rollback has undone, if the agent's messages have come in another order since.
      Another turn may ask it instead, under the id that people already have (`participant.effects.undone`).
    * A dead letter may be retried. So the questions in its journal only leave the lists, until it is dropped.
    * A turn whose handler has returned or rejected reports its `skipped_questions`, in the log and in the history.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from participant.agents.replay.history import decode_traits
from participant.agents.steps.rules import TurnEnd
from participant.effects.entries import Entry, Kind, State, reworded_token
from participant.runtime.execution.steps.skipped_questions import TurnRecords
from protocol.errors import ABOUT_PROGRAM

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from participant.runtime.execution.steps.questions import Questions
    from participant.runtime.execution.steps.running import Runner
    from participant.runtime.execution.steps.token_lookup import TokenLookup
    from protocol.envelope import Envelope
    from protocol.epochs.journal import Position
    from protocol.history.records import Step

log = logging.getLogger("cleancut.participant.turns")


class _EndedEarly(NamedTuple):
    """A turn that has ended before the effect ledger was loaded. Only a turn without calls can."""

    host: AgentHost
    message: Envelope
    end: TurnEnd
    reported: Collection[Position]
    incarnation: int
    history_digest: int


class LeftoverQuestions:
    """Applies these rules for one participant. `epoch` returns the newest epoch that was started."""

    def __init__(
        self, ledger: LedgerClient, lookup: TokenLookup, questions: Questions, runner: Runner, epoch: Callable[[], int]
    ) -> None:
        self._ledger = ledger
        self._lookup = lookup
        self._questions = questions
        self._runner = runner
        self._epoch = epoch
        self._ended_early: list[_EndedEarly] = []
        self._dropped: dict[bytes, AgentHost] = {}
        """The turns of dropped dead letters. They share one search of the ledger, since thousands may go at once."""

    def turn_ended(self, host: AgentHost, message: Envelope, end: TurnEnd, context: Context | None = None) -> None:
        """See `participant.agents.ports.Steps.end_questions`."""
        if context is not None and context.cancelled:
            end = TurnEnd.DROPPED  # its cleanup is not expected to reach anything
        turn_id = message.turn_id
        journal = host.journals.get(turn_id, {})
        if end is TurnEnd.DEAD_LETTER and not _has_question(TurnRecords(host, turn_id, journal, ())):
            end = TurnEnd.DROPPED  # a retry gets only the journal, and could not tell that it skips a question
        entries = self._lookup.earlier(host, turn_id)
        listed = [token for token, question in host.questions.items() if question.message_id == turn_id]
        records = TurnRecords(host, turn_id, journal, entries or ())
        skipped = records.skipped(context) if end is TurnEnd.HANDLED else {}
        if skipped:
            _warn(host, message, skipped.values())
            if host.history is not None:
                host.history.skipped(host, skipped)
        if entries is None:
            incarnation = self._ledger.fence().incarnation
            self._check_when_loaded(_EndedEarly(host, message, end, skipped, incarnation, host.history_digest))

        unreached = skipped if end is TurnEnd.HANDLED else records.positions()
        questions = (position for position in unreached if position[0] == Kind.QUESTION)
        perhaps_open = [records.id_at(position) for position in questions if position not in records.journal]
        asked = () if context is None or context.calls is None else context.calls.tokens
        abandoned = [token for token in listed if token in asked and end is TurnEnd.HANDLED]
        known_open = [token for token in (*listed, *_open_questions(entries or ())) if token not in abandoned]
        for token in listed:
            del host.questions[token]
        kept = self._keep_for_other_turns(host, entries or (), host.history_digest)
        for token in dict.fromkeys((*known_open, *abandoned, *perhaps_open)):
            if token not in kept:
                self._end(host, turn_id, token, end, is_open=token in known_open, keeps_key=token in abandoned)

    def _keep_for_other_turns(self, host: AgentHost, entries: Iterable[Entry], history_digest: int) -> list[str]:
        """Unlist and return the open questions that another turn may take over. No turn gets the others."""
        undone = host.undone_effects
        if undone is None:
            return []
        kept = []
        for entry in entries:
            if not (_is_open_question(entry) and undone.is_unassigned(entry)):
                continue
            is_reordered = bool(entry.traits) and decode_traits(entry.traits).history_digest != history_digest
            if is_reordered and host.may_step and not host.agent.__cleancut_fallback__:
                kept.append(entry)
            else:
                undone.discard(entry)
        if kept:
            self._runner.spawn(self._unlist(host, kept, self._ledger.fence().incarnation))
        return [entry.token for entry in kept]

    async def _unlist(self, host: AgentHost, entries: list[Entry], incarnation: int) -> None:
        ledger = self._ledger

        async def close() -> None:
            undone = host.undone_effects
            # A closed entry is pruned unless it is spared, and no turn could take it over then.
            if undone is None or ledger.extras.spare is None or ledger.fence().incarnation != incarnation:
                return
            await ledger.extras.spare([entry.token for entry in entries], ledger.fence())
            if unclaimed := [entry.token for entry in entries if undone.is_unassigned(entry)]:
                await ledger.backend.close_turn(unclaimed, self._epoch(), ledger.fence())

        await ledger.ask(close)

    def dead_letter_dropped(self, host: AgentHost, turn_id: bytes) -> None:
        """Withdraw the questions that were kept for a retry. Only the ledger is sure to have them."""
        if not self._dropped:
            self._runner.spawn(self._withdraw_dropped())
        self._dropped[turn_id] = host

    async def _withdraw_dropped(self) -> None:
        incarnation = self._ledger.fence().incarnation
        try:
            entries = await self._ledger.ask(partial(self._ledger.backend.entries, (State.CLAIMED,)))
        finally:
            dropped, self._dropped = self._dropped, {}
        if self._ledger.fence().incarnation != incarnation:
            return  # the dead letters may be back
        for entry in entries:
            turn_id = entry.assignments[-1].message_id
            if entry.kind is Kind.QUESTION and turn_id in dropped:
                self._end(dropped[turn_id], turn_id, entry.token, TurnEnd.DROPPED, is_open=True)

    def _check_when_loaded(self, turn: _EndedEarly) -> None:
        loading = self._lookup.loading
        if loading is None or loading.done():
            return  # the ledger's archive cannot be read
        if not self._ended_early:
            loading.add_done_callback(lambda _: self._check_ended_early())
        self._ended_early.append(turn)

    def _check_ended_early(self) -> None:
        turns, self._ended_early = self._ended_early, []
        for turn in turns:
            if self._ledger.closed or turn.incarnation != self._ledger.fence().incarnation:
                continue  # it may run again
            host = turn.host
            turn_id = turn.message.turn_id
            entries = self._lookup.earlier(host, turn_id)
            if entries is None:
                self._check_when_loaded(turn)
                continue
            found = TurnRecords(host, turn_id, {}, entries).skipped(None) if turn.end is TurnEnd.HANDLED else {}
            if skipped := [step for position, step in found.items() if position not in turn.reported]:
                _warn(host, turn.message, skipped)
                if host.history is not None:
                    host.history.skipped_earlier(host, turn.message, skipped)
            kept = self._keep_for_other_turns(host, entries, turn.history_digest)
            for token in _open_questions(entries):
                if token not in kept:
                    self._end(host, turn_id, token, turn.end, is_open=True)

    def _end(
        self, host: AgentHost, turn_id: bytes, token: str, end: TurnEnd, *, is_open: bool, keeps_key: bool = False
    ) -> None:
        """Withdraw or unlist a question in the background. Unless it `is_open`, its entry is looked up first."""
        ledger = self._ledger
        incarnation = ledger.fence().incarnation
        epoch = self._epoch()
        self._questions.interrupted.discard(token)

        def is_unwanted(wording: str) -> bool:
            # After a rollback the turn may run again. And another turn may have taken the question over by now.
            return ledger.fence().incarnation == incarnation and wording not in host.questions

        async def close(wording: str) -> None:
            if is_unwanted(wording):
                await ledger.backend.close_turn((wording,), epoch, ledger.fence())

        async def run() -> None:
            wording = token if is_open else await self._open_wording(token, turn_id, keeps_key=keeps_key)
            if wording is None or not is_unwanted(wording):
                return
            if end is not TurnEnd.DEAD_LETTER:
                await self._questions.withdraw_now(wording)
            await ledger.ask(partial(close, wording))

        if (withdrawal := self._runner.spawn(run())) is not None:
            self._questions.note_ending(token, withdrawal)

    async def _open_wording(self, token: str, turn_id: bytes, *, keeps_key: bool) -> str | None:
        """Return the id of a question's last wording, if that is open and this turn's to end."""
        while (entry := await self._ledger.ask(partial(self._ledger.backend.entry, token))) is not None:
            if entry.state is not State.WITHDRAWN:
                is_own = not keeps_key if entry.key else entry.assignments[-1].message_id == turn_id
                return token if is_own and not entry.ended else None
            token = reworded_token(token)
        return None


def _has_question(records: TurnRecords) -> bool:
    return any(position[0] == Kind.QUESTION for position in records.positions())


def _is_open_question(entry: Entry) -> bool:
    return entry.kind is Kind.QUESTION and entry.state is State.CLAIMED


def _open_questions(entries: Iterable[Entry]) -> list[str]:
    return [entry.token for entry in entries if _is_open_question(entry)]


def _warn(host: AgentHost, message: Envelope, skipped: Collection[Step]) -> None:
    # The texts and answers are left to the history, which redacts them.
    log.warning(
        "agent %s: the turn for %s has skipped %d of the questions that an earlier run had asked, of which %d had an "
        "answer. It has ended without their answers. `cleancut agent history %s` shows them",
        host.id,
        message.type,
        len(skipped),
        sum(bool(step.result) for step in skipped),
        host.id,
        extra=ABOUT_PROGRAM,
    )
