"""Manages questions to people (``ctx.ask``): records them in the effect ledger, accepts answers, and expires them.

A question's id is its *token*, and its text never changes. If a rerun asks a different question at the same position,
the old one is withdrawn, and the new wording gets a new token.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from participant.agents.hosting.host import AgentHost, WaitingQuestion
from participant.agents.replay.late_answers import is_late, mark_late
from participant.agents.steps.rules import PLAIN, AskCall, TurnSteps, check_given_enums, encode_given
from participant.effects.entries import Entry, Kind, State, intent_digest, reworded_token
from participant.effects.ledger import Claimed
from participant.runtime.execution.replay.patches import note_question
from participant.runtime.execution.replay.run import run_of
from participant.runtime.execution.steps.dormant_entries import DormantEntries
from participant.runtime.execution.steps.interrupted_questions import REPLAY_SECONDS, InterruptedQuestions
from participant.state.encoding.untyped_enums import enum_values
from protocol.epochs.course import ANSWERED, Course
from protocol.epochs.journal import ANSWERED_BY
from protocol.errors import Refused

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable

    from participant.agents.context import Context
    from participant.effects.recovery_history import RecoveryHistory
    from participant.runtime.base.clock import Clock
    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from participant.runtime.execution.steps.running import Runner
    from protocol.epochs.sleeping_turns import SleepingTurn

_CHECK_SECONDS: Final = 5.0
_CHECKED_AT_ONCE: Final = 16
_WITHDRAWN_AT_ONCE: Final = 256
_REWORDED_MAX: Final = 16


class Sleeping:
    """Access to suspended turns, which were dropped from memory while they wait. This default has none."""

    def of(self, agent: str) -> SleepingTurn | None:
        """Return an agent's suspended turn, if any."""
        del agent
        return None

    def count_all(self) -> int:
        """Count the open questions of suspended turns."""
        return 0

    def is_here(self, agent: str) -> bool:
        """Whether this participant hosts an agent, asleep or not."""
        del agent
        return True

    async def ask_again(self, token: str) -> None:
        """Replay a question's turn to learn the expected answer type. Raises `Refused` if its agent cannot wake."""

    def answered(self, agent: str, token: str) -> None:
        """Resume the turn of a question that has ended, if the turn is suspended."""


class Questions:
    """The questions of one participant.

    Args:
        ledger: The effect ledger.
        hosts: A live view of the resident agents.
        clock: The participant's clock.
        runner: Runs the turns' steps.
        tell: Called for each new question: agent, token, question, and seconds until it expires.
    """

    def __init__(
        self,
        ledger: LedgerClient,
        hosts: Iterable[AgentHost],
        clock: Clock,
        runner: Runner,
        tell: Callable[[str, str, object, float | None], None],
    ) -> None:
        self._ledger = ledger
        self._hosts = hosts
        self._clock = clock
        self._runner = runner
        self._on_asked = tell
        self.awaited: dict[str, list[asyncio.Future[Entry]]] = {}
        """Turns that wait for an answer, by token. A question with a key may be asked twice at the same time."""
        self.asked = self.replayed = 0
        self._checking: set[asyncio.Task[None]] = set()
        self._asked_again = asyncio.Event()
        self.dormant_entries = DormantEntries(ledger, runner)
        self._ending: dict[str, asyncio.Task[None]] = {}
        """By id, the questions of ended turns that are being withdrawn."""
        self.interrupted = InterruptedQuestions(hosts)
        self.sleeping = Sleeping()
        """The driver sets it."""
        self.asking: Callable[[str], Iterable[AgentHost]] = lambda _: ()
        """Returns the resident agents that list a question. A driver that accepts answers sets it."""

    def check(self, hosts: Iterable[AgentHost]) -> None:
        """Hide restored questions until the ledger confirms that they were not answered after the snapshot."""
        asked = [(host, question) for host in hosts for question in host.questions.values()]

        async def check(host: AgentHost, question: WaitingQuestion) -> None:
            entry = await self._ledger.ask(partial(self._ledger.backend.entry, question.token))
            if entry is not None and entry.ended:
                _unlist(host, question.token)
            # A question unknown to this ledger, as in a fork, accepts no answer until its turn asks it again.
            question.unconfirmed &= entry is None

        async def check_all() -> None:
            for first in range(0, len(asked), _CHECKED_AT_ONCE):
                await asyncio.gather(*(check(*pair) for pair in asked[first : first + _CHECKED_AT_ONCE]))

        for _, question in asked:
            question.unconfirmed = True
        if asked:
            self.add_check(self._runner.spawn(check_all()))

    def add_check(self, task: asyncio.Task[None] | None) -> None:
        """Make `wait_checked` wait for this task too."""
        if task is not None:
            self._checking.add(task)
            task.add_done_callback(self._checking.discard)

    async def wake_answered(self, closed_from: int | None) -> None:
        """Resume suspended turns whose questions have ended. See `DormantEntries.ended_questions`."""
        for entry in await self.dormant_entries.ended_questions(closed_from):
            agent = entry.assignments[-1].agent
            turn = self.sleeping.of(agent)
            if turn is not None and turn.question(entry.token) is not None:
                await self.dormant_entries.reopen(entry)  # a cut may still have the turn asleep
                self.sleeping.answered(agent, entry.token)

    def has_updates(self, host: AgentHost, tokens: Iterable[str]) -> bool:
        """Whether a turn has an undelivered answer, or a restored question that it has not asked again."""
        ended = any(future.done() for token in tokens for future in self.awaited.get(token, ()))
        return ended or any(question.answer is None for question in host.questions.values())

    async def wait_checked(self) -> None:
        """Wait a while until it is known which of the restored questions are still open."""
        if self._checking:
            await asyncio.wait(self._checking, timeout=_CHECK_SECONDS)
        # A sleeping turn is not replayed, and its record lists its questions.
        awake = {token for token, agent in self.interrupted.agents().items() if self.sleeping.of(agent) is None}
        await self.interrupted.wait_asked(awake)

    def note_ending(self, token: str, withdrawal: asyncio.Task[None]) -> None:
        """Keep an answer from overtaking the withdrawal of a question whose turn has ended."""
        self._ending[token] = withdrawal
        withdrawal.add_done_callback(lambda _: self._ending.pop(token, None))

    async def answer(self, token: str, value: object, by: str = "", enums: tuple[str, ...] = ()) -> Entry | None:
        """Answer a question. `by` identifies the answerer in the history.

        `enums` are the `enum_values` of an answer that a client has converted to JSON.

        Returns:
            None if the answer was accepted, or the existing entry if the question had already ended.

        Raises:
            Refused: There is no such question.
            Unsavable: The value does not have the type that the question wants.
        """
        await self.sleeping.ask_again(token)
        if not self._why_parked(token):
            await self.interrupted.wait_asked({token})
        question = self._listed(token)
        awaits_replay = not self._why_parked(token)
        if awaits_replay and question is not None and question.answer is None:
            await self._wait_for_answer_type(question)
            question = self._listed(token)
        if (withdrawal := self._ending.get(token)) is not None:
            await asyncio.wait([withdrawal])
        schema = None if question is None else question.answer
        data = encode_given(schema, value, "answer")
        if not enums:
            enums = enum_values(value)
        check_given_enums(schema, data, enums, "answer")
        known = await self._ledger.ask(lambda: self._ledger.backend.entry(token))
        if known is None and question is not None and question.asked_at:
            reason = "its turn has woken, and waits for a decision or another attempt before it asks again"
            raise self._not_yet(token, reason, "See `cleancut status`")
        if known is None or known.kind is not Kind.QUESTION:
            raise Refused("no-question", f"there is no question {token[:64]!a}")
        agent = known.assignments[-1].agent
        elsewhere = not self.sleeping.is_here(agent)
        if schema is None and not (known.ended or elsewhere):
            # An answer is final, so one of the wrong type would fail every attempt of its turn.
            reason = "its turn has not reached it again, so the answer's type cannot be checked"
            raise self._not_yet(token, reason, self._remedy(agent))
        if not known.ended and known.closed_after >= 0:
            if elsewhere and not self._ledger.backend.shared:
                raise Refused("no-question", f"question {token} has moved with {agent}; answer it at that agent's host")
            if elsewhere or question is not None:
                await self.dormant_entries.reopen(known)
        note = Course(ANSWERED, self._ledger.fence().incarnation).after(by and ANSWERED_BY + by)
        response = await self._ledger.ask(
            lambda: self._ledger.backend.end(token, self._ledger.fence(), b"", State.DONE, result=data, reason=note)
        )
        if response.entry.state is State.WITHDRAWN:
            reason = "its turn has ended or was cancelled, or now asks a different question, which has a new token"
            raise Refused("no-question", f"question {token} was withdrawn: {reason}")
        self.ended(response.entry)
        # Its agent may have fallen asleep just now.
        turn = self.sleeping.of(agent)
        unseen = elsewhere and self._ledger.backend.shared and not known.ended
        if unseen or (turn is not None and turn.question(token) is not None):
            await self.dormant_entries.use(agent, token, ended_too=True)
        self.sleeping.answered(agent, token)
        for host in self.asking(token):
            _unlist(host, token)
        return None if isinstance(response, Claimed) else response.entry

    def unanswerable(self, hosts: Iterable[AgentHost]) -> set[str]:
        """Return the questions whose answers would be refused now, at least those of these agents. Thread-safe.

        Lists put them last. A loop that answers in order would otherwise never get to the one that their turn awaits.
        """
        agents = self.interrupted.agents()
        for host in tuple(hosts):
            agents |= {asked.token: host.id for asked in tuple(host.questions.values()) if asked.answer is None}
        return {token for token, agent in agents.items() if self.sleeping.of(agent) is None}

    def _not_yet(self, token: str, reason: str, remedy: str) -> Refused:
        """Refuse an answer. Clients repeat a request after ``not-running``, which is in vain for a parked turn."""
        parked = self._why_parked(token)
        code = "parked" if parked else "not-running"
        return Refused(code, f"question {token} cannot be answered yet: {reason}. {parked or remedy}")

    def _why_parked(self, token: str) -> str:
        """Explain that a question's turn needs an operator or a deploy, or return ""."""
        host = self._ledger.resident(self.interrupted.agent_of(token)) or next(iter(self.asking(token)), None)
        if host is None or host.turn is not None:
            return ""
        if host.parked is not None and not host.parked.again_at:
            return "The turn is parked; see `cleancut steps list --in-doubt`"
        return "The turn waits for other code; see `cleancut status`" if host.hold_reason or host.stopped else ""

    def _remedy(self, agent: str) -> str:
        """Say what lets an agent's turn reach a later question."""
        host = self._ledger.resident(agent)
        listed = () if host is None else host.questions
        if earlier := next((token for token in listed if token in self.awaited), None):
            return f"Answer question {earlier} first, for which it waits"
        return "Try again shortly, or see in `cleancut status` what the turn waits for"

    def _listed(self, token: str) -> WaitingQuestion | None:
        return next((host.questions[token] for host in self.asking(token)), None)

    async def _wait_for_answer_type(self, question: WaitingQuestion) -> None:
        """Wait briefly for a replay. A question from a snapshot is listed before its turn has reached it again."""
        with suppress(TimeoutError):
            async with asyncio.timeout(REPLAY_SECONDS):
                while question.answer is None:
                    self._asked_again.clear()
                    await self._asked_again.wait()

    async def outcome_of(self, host: AgentHost, context: Context, calls: TurnSteps, call: AskCall, token: str) -> Entry:
        """Ask a question, or find its recorded outcome. Return the entry of its current wording."""
        run = run_of(context)
        needs_own_text = run.workflow is not None and call.position in run.workflow.guard.open_at_deploy
        if needs_own_text and call.position in run.records.matcher.inexact:
            call.intent = intent_digest(call.encoded_intent)  # matching may have given it that of the answered text
        note_question(run.records, call.intent)
        token = _last_wording(host, token)
        while True:
            calls.tokens[token] = None
            _time_waited_ns(context, call, token)  # its start must be stored before anyone sees it
            await run.store.persist(durable=False)
            finished = await self._answer_of(host, context, calls, call, token)
            answers_other_text = finished.state is State.DONE and finished.payload != call.question
            if needs_own_text and answers_other_text:
                # The next wording is this code's. So other code may take its answer, as after any deploy.
                assert call.traits is not None, "it has been matched"
                call.traits = replace(call.traits, code_version=run.records.code_version_of(call))
                mark_late(run.history, token, call)
                run.records.matcher.forget_lent(call.position)
            if finished.state is not State.WITHDRAWN and not is_late(run.history, token):
                return finished
            _unlist(host, token)
            token = reworded_token(token)

    async def _answer_of(self, host: AgentHost, context: Context, calls: TurnSteps, call: AskCall, token: str) -> Entry:
        entry = self._ledger.new_entry(host.id, context, call, token)
        entry.payload = call.question
        if host.questions and (original := getattr(self._ledger.backend, "original_token", None)):
            _inherit(host, _last_wording(host, original(entry)), token)
        elif host.may_have_slept and token not in host.questions:
            # A live fork does not know the original's tokens, and a stale question would keep the turn awake.
            old = {
                (restored.message_id, restored.ordinal, restored.question): restored
                for restored in host.questions.values()
                if restored.unconfirmed
            }
            if same := old.get((context.turn_id, call.ordinal, call.question)):
                _inherit(host, same.token, token)
        shown = host.questions.get(token)
        if shown is not None and intent_digest(shown.question) == call.intent:
            entry.payload = call.question = shown.question  # the same question, perhaps with yesterday's date
        if shown is not None and shown.question != call.question:
            # Users have seen this token with different text, perhaps at a participant with another ledger.
            entry.payload = shown.question
            entry.intent = intent_digest(shown.question)
        if shown is not None and shown.asked_at:
            entry.claimed_at = shown.asked_at  # its first entry may have been pruned while the turn slept
        future: asyncio.Future[Entry] = asyncio.get_running_loop().create_future()
        # Register before the claim, since an answer can arrive as soon as the question is visible.
        self.awaited.setdefault(token, []).append(future)
        calls.futures.append(future)
        timer = None
        try:
            answer = await self._ledger.ask(lambda: self._ledger.backend.claim(entry, self._ledger.fence()))
            known = answer.entry
            if shown is not None and not known.ended:
                await self.dormant_entries.reopen(known)
            if intent_digest(known.payload) == call.intent:
                call.question = known.payload
            alone = all(waiter is future or waiter.done() for waiter in self.awaited[token])
            if not known.ended and known.payload != call.question and alone:
                # With another text it is another question. An answer counts only for what the person saw.
                ended = await self._ledger.ask(
                    lambda: self._ledger.backend.end(
                        token, self._ledger.fence(), b"", State.WITHDRAWN, reason="withdrawn"
                    )
                )
                known = ended.entry
            self.interrupted.discard(token)
            if known.ended:
                self.replayed += 1
                return known
            if host.history is not None and not context.closed:
                host.history.waits(host, call.question, known.claimed_at if token in host.questions else 0)
            question = self._question(host, context, call, token)
            question.asked_at = max(1, known.claimed_at)
            self._runner.start_polling()
            if question.deadline is not None:
                timer = self._clock.call_at(question.deadline, partial(self._on_deadline, token))
            _wake_followers(host)
            calls.waiting += 1
            self._runner.update_waiting(context, calls)
            try:
                return await future
            finally:
                _wake_followers(host)
                calls.waiting -= 1
                self._runner.update_waiting(context, calls)
        finally:
            waiting = self.awaited[token]
            waiting.remove(future)
            if not waiting:
                del self.awaited[token]
            if timer is not None:
                timer.cancel()

    def _question(self, host: AgentHost, context: Context, call: AskCall, token: str) -> WaitingQuestion:
        """The open question. If it was asked before, it keeps its deadline."""
        now = self._clock.now()
        known = host.questions.get(token)
        if known is not None:
            known.answer = call.result
            known.unconfirmed = False
            known.message_id = context.turn_id
            known.ordinal = call.ordinal
            self._asked_again.set()
            return known
        waited_ns = _time_waited_ns(context, call, token)
        question = host.questions[token] = WaitingQuestion(
            token=token,
            message_id=context.turn_id,
            ordinal=call.ordinal,
            question=call.question,
            deadline=None if call.timeout_ns is None else now + max(0, call.timeout_ns - waited_ns),
            answer=call.result,
            at=now,
        )
        host.note_work()
        self.asked += 1
        expires_in = None if question.deadline is None else (question.deadline - now) / 1e9
        self._on_asked(host.id, token, PLAIN.decode(call.question), expires_in)
        return question

    def _on_deadline(self, token: str) -> None:
        self._runner.spawn(self._expire(token))

    async def _expire(self, token: str) -> None:
        found = await self._ledger.ask(
            lambda: self._ledger.backend.end(token, self._ledger.fence(), b"", State.EXPIRED)
        )
        self.ended(found.entry)

    def ended(self, entry: Entry) -> None:
        """Wake the turns that wait for a question, if its entry has an outcome."""
        if not entry.ended:
            return
        self.interrupted.discard(entry.token)
        for future in self.awaited.get(entry.token, ()):
            if not future.done():
                future.set_result(entry)

    def withdraw_all(self, host: AgentHost, turn: bytes, earlier: Iterable[Entry]) -> None:
        """Withdraw a turn's open questions, including those in `earlier`, the entries of its earlier runs."""
        tokens = [token for token, question in host.questions.items() if question.message_id == turn]
        for token in (*tokens, *(entry.token for entry in earlier if entry.kind is Kind.QUESTION and not entry.ended)):
            self.withdraw(host, token)

    def withdraw_wordings(self, host: AgentHost, token: str, asked: Container[str]) -> None:
        """Withdraw a question, with its later wordings as far as they are listed or were asked."""
        self.withdraw(host, token)
        while (token := reworded_token(token)) in asked or token in host.questions:
            self.withdraw(host, token)

    def withdraw_replaced(self, host: AgentHost, token: str, successor: str) -> None:
        """Withdraw a question that is now asked at another position, unless it has kept its token."""
        listed = _last_wording(host, token)
        if listed != _last_wording(host, successor):
            self.withdraw(host, listed)

    def withdraw_orphans(self, host: AgentHost) -> None:
        """Withdraw questions whose turn is gone. A crash can fall between ending a cancelled turn and withdrawing."""
        if (
            host.undone_effects is not None
            and not self.sleeping.of(host.id)
            and (asked := host.undone_effects.open_questions())
        ):
            turns = {message.turn_id for message, _ in host.unhandled()}
            for entry in asked:
                if entry.assignments[-1].message_id not in turns and entry.token not in host.questions:
                    self.withdraw(host, entry.token)

    def withdraw(self, host: AgentHost, token: str) -> None:
        """Withdraw a question, unless it has already ended."""
        host.questions.pop(token, None)
        self.interrupted.discard(token)
        self._runner.spawn(self._end_as_withdrawn(token))

    async def withdraw_left_out(self, history: RecoveryHistory) -> None:
        """Withdraw questions that may stem from input that a restore skipped. A turn that does rerun asks again."""
        from participant.effects.left_out import orphaned_questions

        entries = await self._ledger.ask(lambda: self._ledger.backend.entries((State.CLAIMED,)))
        listed = {*self.awaited, *(token for host in self._hosts for token in host.questions)}
        tokens = [token for token in orphaned_questions(entries, history) if token not in listed]
        for at in range(0, len(tokens), _WITHDRAWN_AT_ONCE):
            await asyncio.gather(*map(self._end_as_withdrawn, tokens[at : at + _WITHDRAWN_AT_ONCE]))

    async def withdraw_now(self, token: str) -> None:
        """Withdraw a question that no turn lists. A turn that is just taking it over asks again, with a new token."""
        if (entry := await self._end_as_withdrawn(token)) is not None:
            self.ended(entry)

    async def _end_as_withdrawn(self, token: str) -> Entry | None:
        ledger = self._ledger
        self.interrupted.discard(token)
        with suppress(Refused):  # it was not asked yet
            ended = await ledger.ask(
                lambda: ledger.backend.end(token, ledger.fence(), b"", State.WITHDRAWN, reason="withdrawn")
            )
            await self.dormant_entries.release(ended.entry)
            return ended.entry
        return None


def _wake_followers(host: AgentHost) -> None:
    if host.caller is not None and host.caller.streams is not None:
        host.caller.streams.changed(host.id)


def _unlist(host: AgentHost, token: str) -> None:
    # During a handover a turn stays suspended even if answered. The next host needs the question to find the answer.
    if host.suspended_turn is None and host.questions.pop(token, None) is not None:
        host.touch()


def _inherit(host: AgentHost, original: str, token: str) -> None:
    """Give a question inherited by a fork its new token, keeping the remaining time."""
    if (question := host.questions.pop(original, None)) is not None:
        question.token = token
        question.unconfirmed = True
        host.questions[token] = question
        host.note_work()


def _time_waited_ns(context: Context, call: AskCall, token: str) -> int:
    """How much of a workflow's timeout has passed. Otherwise only an epoch would keep a crash from restarting it."""
    run = run_of(context)
    if call.timeout_ns is None or run.receiver is None:
        return 0
    now = context.wall()
    return max(0, now - run.history.time(("asked", token, 0, b""), now))


def _last_wording(host: AgentHost, token: str) -> str:
    """The token under which a question is listed, if earlier wordings of it were withdrawn."""
    later = token
    for _ in range(_REWORDED_MAX if host.questions else 0):
        if later in host.questions:
            return later
        later = reworded_token(later)
    return token
