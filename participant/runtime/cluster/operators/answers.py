"""Serves operator requests that the coordinators forward: listing and settling steps, and answering questions.

To *settle* a step is to decide its outcome when that is in doubt. A `token` here is the id of a step or question.
Responses are limited in size and time. The first decision wins: repeating it succeeds, and a different one is refused.
"""

from __future__ import annotations

import asyncio
import heapq
import json
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, assert_never

import msgspec

from participant.agents.steps.interrupted import may_need_settling, resumable_tools, retries_by_itself
from participant.agents.steps.rules import DidNotHappen, encode_given
from participant.effects.documents import (
    MARKS_SEARCHED,
    Marks,
    cursor,
    shown_asleep,
    shown_effect,
    shown_question,
    standing,
)
from participant.effects.entries import UNANSWERED, Kind, State, is_declined
from participant.runtime.base.threads import in_thread
from participant.runtime.cluster.operators.failure_answers import answer_failures
from participant.runtime.cluster.operators.live_agent import agent_now
from participant.runtime.execution.steps.doubt_watch import steps_begun
from participant.runtime.execution.steps.interrupted_questions import pending_inputs
from participant.runtime.execution.steps.settlement import Happened, TakeRecorded, input_token_of, result_type, settle
from participant.runtime.persistence.ledgers.view import Selection, steps_for_page
from participant.state.encoding.json_schema import explain_invalid, json_schema
from protocol.control.messages import Consulted, WaitingAgent
from protocol.control.operator_requests import (
    CLAIMED,
    DID_NOT_HAPPEN,
    DIVERGED,
    HAPPENED,
    IN_DOUBT,
    RETRYING,
    TAKE_RECORDED,
    UNDER_WAY,
    AnswerQuestion,
    Cursor,
    DecideLetters,
    DecideTurns,
    EraseAgent,
    ForgetAgent,
    ForgetMatching,
    ListAgents,
    ListEffects,
    ListLetters,
    ListQuestions,
    ListTurns,
    ProbeTasks,
    ReadAgent,
    ReadHistory,
    ReadRecords,
    ReadReply,
    ReadStakes,
    ReadStreams,
    ResumeAgent,
    SaveOutsideEdits,
    SettleEffect,
    cursor_of,
    page_of,
)
from protocol.epochs.turn_index import find_turns
from protocol.errors import FencedError, LimitExceeded, Refused, SnapshotError, StoreError, Unsavable
from protocol.history.withheld import is_framework_step
from protocol.limits import CONSULT_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Iterator
    from pathlib import Path

    from participant.agents.agent import Agent
    from participant.agents.hosting.host import AgentHost
    from participant.effects.entries import Entry
    from participant.effects.parked import Parked
    from participant.runtime.base.clock import Clock
    from participant.runtime.cluster.operators.failures import Failures
    from participant.runtime.execution.sleep.sleeping_turns import SleepingTurns
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.execution.steps.settlement import Settlement
    from participant.runtime.shared.roster import Roster
    from participant.state.encoding.schema import Schema
    from protocol.control.messages import Consult
    from protocol.control.operator_requests import ConsultRequest
    from protocol.ids import AgentId

ANSWER_SECONDS_MAX: Final = 8.0
"""The time limit for a request. It is shorter than the coordinators' timeout."""


class OperatorAnswers:
    """Answers for one participant.

    Args:
        roster: The agents that are in memory.
        steps: Runs steps over the effect ledger; None: there is none.
        participant: Id of this participant.
        folder: The participant's folder for local files, if it has one.
        resume: Lets an agent's parked turn begin again.
        running: Tells whether the agents are loaded and running.
        sleeping: The suspended turns of sleeping agents.
        failures: The dead letters and stopped agents.
        list_agents: Returns a page of agents.
        clock: Used to compute the remaining time of questions.
        unstored_records: Returns the history records that are not in the store yet.
        probe_tasks: Reports the work that tasks have here.
        erase_agent: Erases an agent's data.
        class_of: Returns the class of an agent that is here, or would begin here.
        blocked_turns: Lists, accepts or ends blocked turns.
    """

    def __init__(
        self,
        roster: Roster,
        steps: StepRunner | None,
        *,
        participant: str,
        folder: Path | None,
        resume: Callable[[AgentId], None],
        running: Callable[[], bool],
        sleeping: SleepingTurns,
        failures: Failures,
        list_agents: Callable[[ListAgents], Awaitable[dict[str, Any]]],
        clock: Clock,
        unstored_records: Callable[[ReadRecords], Awaitable[dict[str, Any]]],
        probe_tasks: Callable[[ProbeTasks], Awaitable[dict[str, Any]]],
        erase_agent: Callable[[EraseAgent], Awaitable[dict[str, Any]]],
        class_of: Callable[[str], type[Agent] | None],
        blocked_turns: Callable[[ListTurns | DecideTurns], Awaitable[dict[str, Any]]],
    ) -> None:
        self._roster = roster
        self._steps = steps
        self._participant = participant
        self._folder = folder
        self._resume = resume
        self._running = running
        self._sleeping = sleeping
        self._failures = failures
        self._list_agents = list_agents
        self._clock = clock
        self._unstored_records = unstored_records
        self._probe_tasks = probe_tasks
        self._erase_agent = erase_agent
        self._class_of = class_of
        self._blocked_turns = blocked_turns
        self.save_outside_edits: Callable[[], Awaitable[dict[str, str]]] | None = None
        """Set if agents have workspaces."""
        self._reading = asyncio.Lock()
        """Logs are read one at a time, since each reading may need memory for a whole segment."""

    @staticmethod
    def waiting(hosts: list[AgentHost], most: int) -> tuple[tuple[WaitingAgent, ...], int, int]:
        """The first agents that wait for a decision, the number of all of them, and the number of open questions."""
        parked = [host.parked for host in hosts if host.parked is not None]
        listed = tuple(
            WaitingAgent(agent=turn.agent, step=turn.step, token=turn.token, cause=turn.cause) for turn in parked[:most]
        )
        return listed, len(parked), sum(len(host.questions) for host in hosts if host.questions)

    async def answer(self, asked: Consult) -> Consulted:
        """Answer a request. Errors become a part of the answer; only the end of the participant raises."""
        try:
            async with asyncio.timeout(ANSWER_SECONDS_MAX):
                assert not isinstance(asked.what, ReadReply | ReadStreams), "`Requests` gives these to others"
                document = await self._answer(asked.what)
        except TimeoutError:
            return self._refusal(
                asked, "ledger-unreachable", f"{self._participant} could not complete the request in time"
            )
        except Unsavable as error:
            return self._refusal(asked, "bad-value", str(error), error.problem)
        except Refused as error:
            return self._refusal(asked, error.code, str(error))
        except LimitExceeded as error:
            return self._refusal(asked, "limit", str(error))
        except (StoreError, FencedError) as error:
            return self._refusal(asked, "ledger-failed", str(error))
        except SnapshotError as error:
            return self._refusal(asked, "refused", str(error))
        body = json.dumps(document, separators=(",", ":")).encode()
        if len(body) > CONSULT_BYTES_MAX:
            return self._refusal(
                asked, "too-large", f"the response has {len(body)} bytes; the limit is {CONSULT_BYTES_MAX}"
            )
        return Consulted(session=asked.session, request=asked.request, body=body)

    def _refusal(self, request: Consult, code: str, sentence: str, problem: str = "") -> Consulted:
        return Consulted(
            session=request.session,
            request=request.request,
            code=code,
            sentence=sentence[:2_000],
            problem=problem[:2_000] or msgspec.UNSET,
        )

    async def _answer(self, request: ConsultRequest) -> dict[str, Any]:
        match request:
            case ListEffects():
                return await self._effects(request)
            case SettleEffect():
                return await self._settle(request)
            case ListQuestions():
                return await self._questions(request)
            case AnswerQuestion():
                return await self._take_answer(request)
            case ReadHistory():
                return await self._history(request)
            case ReadRecords():
                return await self._unstored_records(request)
            case ProbeTasks():
                return await self._probe_tasks(request)
            case ReadStakes():
                from participant.runtime.cluster.operators.at_stake import read_stakes

                self._failures.require_running()
                return await read_stakes(request, self._participant, self._roster, self._sleeping)
            case EraseAgent():
                return await self._erase_agent(request)
            case SaveOutsideEdits():
                return {"failures": await self.save_outside_edits() if self.save_outside_edits else {}}
            case ListAgents():
                return await self._list_agents(request)
            case ReadAgent(message_types=True):
                return self._message_types(request.agent)
            case ReadAgent():
                host = self._roster.by_id.get(request.agent)
                return {**await agent_now(host, request, self._clock.now()), "participant": self._participant}
            case ListTurns() | DecideTurns():
                return await self._blocked_turns(request)
            case ListLetters() | DecideLetters() | ResumeAgent() | ForgetAgent() | ForgetMatching():
                return await answer_failures(self._failures, request)
            case _:
                assert_never(request)

    # --- looking ------------------------------------------------------------------------------------------------------

    def _message_types(self, agent: str) -> dict[str, Any]:
        from participant.agents.interface import accepted_by, message_form

        cls = self._class_of(agent)
        if cls is None:
            raise Refused("not-running", f"{agent} is not running at {self._participant}; try again")
        return {"types": [message_form(accepted.message) for accepted in accepted_by(cls)]}

    async def _effects(self, query: ListEffects) -> dict[str, Any]:
        steps = self._steps
        if steps is None:
            return {"effects": [], "more": False}
        requested = await self._current_entry(steps, query.token) if query.token else None
        parked = self._parked()
        before = cursor_of(query.before)
        states = (State.CLAIMED,) if query.in_doubt else tuple(State)

        async def read() -> list[Entry]:
            if query.token:
                return await self._one(steps, query.token)
            if query.in_doubt:
                return await steps.entries(states)
            needs = Selection(query.agent, before, steps_for_page(query.limit))
            return (await steps.search(lambda view: view.newest_steps(before, query.agent, query.limit), needs))[::-1]

        if query.token:
            entries = [] if requested is None else [requested]
            others = []
        else:
            # Diverged steps and questions already have an outcome, so the queries below may not return them.
            others = [entry for token in parked for entry in await self._one(steps, token)]
            others = [entry for entry in others if entry.kind is not Kind.STEP or entry.state not in states]
            others.sort(key=cursor, reverse=True)
            entries = await read()

        newest: list[Entry] = []
        is_first_page = before is None and not query.token
        if not is_first_page and any(is_framework_step(entry.name) for entry in entries):
            agent = entries[0].agent if query.token else query.agent
            searched = Selection(agent, None, steps_for_page(MARKS_SEARCHED))
            newest = await steps.search(lambda view: view.newest_steps(None, agent, MARKS_SEARCHED), searched)

        # A step that ended during the read looks interrupted: claimed, but not running. A second read shows its end.
        stopped = {
            entry.token for entry in entries if standing(entry, self._participant, steps.running, {}) == IN_DOUBT
        }
        if stopped - parked.keys():
            entries = await read()
        harmless = await steps.decisions.tools_needing_no_decision(entries)
        resumable = resumable_tools(steps_begun(entries, self._resident(entry.agent for entry in entries)), entries)
        marks = Marks([*entries, *newest])
        busy = self._roster.work.busy()
        stopped_turns = {host.mailbox[0][0].turn_id for host in busy if host.stopped and host.mailbox}
        letters = {
            letter.message.turn_id: letter.message.id.hex()
            for host in busy
            if query.in_doubt and host.dead_letters
            for letter in host.dead_letters.all()
        }

        def rows() -> Iterator[dict[str, Any]]:
            # Entries are sorted oldest first, so merging from the end builds the newest page without a full scan.
            for entry in heapq.merge(reversed(entries), others, key=cursor, reverse=True):
                if query.agent and entry.agent != query.agent:
                    continue
                if entry.kind is not Kind.STEP and not query.token and entry.token not in parked:
                    continue
                status = standing(entry, self._participant, steps.running, parked)
                if status == IN_DOUBT and entry.token not in stopped and entry.token not in parked:
                    status = UNDER_WAY
                if entry.token not in parked and (entry.token in harmless or steps.decisions.needs_no_end(entry)):
                    status = ""
                if status in {IN_DOUBT, CLAIMED} and entry.token not in parked and retries_by_itself(entry, resumable):
                    # Nothing repeats a side effect of a turn that has stopped its agent.
                    is_left_open = entry.message_id in stopped_turns and may_need_settling(entry, resumable)
                    status = status if is_left_open else RETRYING
                if query.in_doubt and status not in {IN_DOUBT, DIVERGED, CLAIMED}:
                    continue
                if before is None or cursor(entry) < before:
                    turn = parked.get(entry.token)
                    result = result_type(steps, entry.token, turn)
                    schema = None if result is None else json_schema(result)
                    row = shown_effect(marks.applied_to(entry, status), status, turn, schema)
                    letter = letters.get(entry.assignments[-1].message_id)
                    yield row if letter is None or turn is not None else {**row, "dead_letter": letter}

        page = page_of(rows(), query.limit)
        return {"effects": page.rows, "more": page.more}

    async def _questions(self, query: ListQuestions) -> dict[str, Any]:
        steps = self._steps
        if steps is None:
            return {"questions": [], "more": False}
        starting = not self._running()
        asked = {token: question for host in self._asking(query) for token, question in host.questions.items()}
        if query.token:
            entries = [entry for entry in await self._one(steps, query.token) if entry.kind is Kind.QUESTION]
        else:
            entries = [
                entry
                for entry in await steps.entries((State.CLAIMED,))
                # If its turn has ended in another way, nobody waits for the answer any more.
                if entry.kind is Kind.QUESTION and (entry.closed_after < 0 or entry.token in asked)
            ]
        before = cursor_of(query.before)
        entries = [
            entry
            for entry in entries
            if (not query.agent or entry.agent == query.agent) and (before is None or cursor(entry) < before)
        ]
        entries.sort(key=cursor, reverse=True)
        now = self._clock.now()
        hosts = self._asking(query)
        askers = {token: host for host in hosts for token in host.questions}
        unlisted = [entry for entry in entries[: query.limit + 1] if entry.token not in asked]
        resuming = pending_inputs(self._resident(entry.assignments[-1].agent for entry in unlisted), unlisted)
        inputs = {
            entry.token: input_token_of(host, host.questions[entry.token])
            for entry in entries[: query.limit + 1]
            if (host := askers.get(entry.token)) is not None
        }

        def row(entry: Entry) -> dict[str, Any]:
            if entry.token in resuming:
                token = resuming[entry.token]
                return shown_question(entry, waits=False, expires_in=None, input_token=token, resumes=True)
            question = asked.get(entry.token)
            deadline = None if question is None else question.deadline
            left = None if deadline is None else max(0, deadline - now) / 1e9
            token = inputs.get(entry.token, "")
            wanted = None if question is None or question.answer is None else json_schema(question.answer)
            return shown_question(entry, waits=question is not None, expires_in=left, input_token=token, schema=wanted)

        # Until a suspended turn asks again, its record is authoritative: the ledger may have no entry.
        mine = (host for host in hosts if query.agent in {"", host.id} and host.stored_snapshot is None)
        woken = [(host.id, host.last_suspended_turn) for host in mine if host.last_suspended_turn is not None]
        unasked = (
            match
            for match in find_turns(woken, (), bool, name=query.token, before=before)
            if match.token in asked and (asked[match.token].answer is None or self._sleeping.of(match.agent))
        )
        found = self._sleeping.find(agent=query.agent, name=query.token, before=before)
        asleep = [*islice(unasked, query.limit + 1)]
        asleep += await in_thread(lambda: [*islice(found, query.limit + 1)]) if self._sleeping.count() else ()
        rows = {entry.token: (cursor(entry), row(entry)) for entry in entries[: query.limit + 1]}
        ended = {entry.token for entry in entries if entry.ended}
        for at, token, agent, turn in asleep:
            if (question := turn.question(token)) is not None and query.token in {"", token} and token not in ended:
                rows[token] = Cursor(at, token), shown_asleep(agent, turn, question, self._participant, now)
        for token in steps.questions.unanswerable(self._asking(query)) & rows.keys():
            _, document = rows[token]
            document["blocked"] = True
        page = page_of((item for _, item in sorted(rows.values(), key=lambda item: item[0], reverse=True)), query.limit)
        return {"questions": page.rows, "more": page.more, "starting": starting}

    async def _history(self, query: ReadHistory) -> dict[str, Any]:
        try:
            from participant.runtime.offline import folder_reader
        except OSError as error:  # Such as too many open files. A request must not end the participant.
            raise Refused("refused", f"{self._participant} cannot read its log now: {error}") from None
        folder = self._folder
        if folder is None or not await asyncio.to_thread(folder_reader.has_turn_log, folder):
            raise Refused(
                "no-turn-log",
                f"{self._participant} keeps no turn log on its disk: turns are logged with durability turn, "
                "and cannot be shown from PostgreSQL; `cleancut policy set --keep-history 30d` keeps a history",
            )
        async with self._reading:
            page = await asyncio.to_thread(
                folder_reader.history_page, folder, query.agent, before=query.before, limit=query.limit
            )
        return {"agent": query.agent, "participant": self._participant, "turns": page.rows, "more": page.more}

    async def _one(self, steps: StepRunner, token: str) -> list[Entry]:
        entry = await steps.entry(token)
        return [] if entry is None else [entry]

    async def _current_entry(self, steps: StepRunner, token: str) -> Entry | None:
        """Read a step's entry at a moment when no replayed turn is trying to claim it."""
        while True:
            entry = await steps.entry(token)
            if not await steps.decisions.wait_for_claim(token):
                return entry

    def _parked(self) -> dict[str, Parked]:
        return {host.parked.token: host.parked for host in self._roster.work.busy() if host.parked is not None}

    def _asking(self, query: ListQuestions) -> list[AgentHost]:
        """The resident agents whose questions the query may match."""
        work = self._roster.work
        return work.asking(query.token) if query.token else [host for host in work.busy() if host.questions]

    def _resident(self, agents: Iterable[str]) -> list[AgentHost]:
        return [*filter(None, map(self._roster.by_id.get, dict.fromkeys(agents)))]

    # --- deciding -----------------------------------------------------------------------------------------------------

    async def _settle(self, command: SettleEffect) -> dict[str, Any]:
        steps = self._ledger()
        token = command.token
        before = await self._current_entry(steps, token)
        parked = self._parked().get(token)
        result = result_type(steps, token, parked)
        settlement: Settlement
        if command.how == HAPPENED:
            settlement = Happened(_value(result, command.result, "result"))
        elif command.how == DID_NOT_HAPPEN:
            settlement = DidNotHappen()
        elif command.how == TAKE_RECORDED:
            settlement = TakeRecorded()
        else:
            raise Refused("bad-value", f"{command.how[:60]!a} is not a valid way to settle a step")
        if before is None:
            raise Refused("no-effect", f"{self._participant} knows no effect {token[:64]!a}")
        entry = await settle(steps, self._roster.work.busy(), token, settlement, command.by, attempt=command.attempt)
        # The turn may have parked while the decision was being written.
        parked = parked or self._parked().get(token)
        if parked is not None and (
            command.how == TAKE_RECORDED or parked.awaits_outcome or is_declined(entry.accepted)
        ):
            # Resume even if an earlier decision won: either way, the step now has an outcome.
            for host in self._roster.work.busy():
                if host.parked is parked:
                    self._resume(host.id)
        # Check this always, since the step may have ended meanwhile.
        _check_same(entry, settlement, result)
        return {
            "participant": self._participant,
            "duplicate": command.how != TAKE_RECORDED
            and before.state is not State.CLAIMED
            and before.accepted == entry.accepted,
            "effect": shown_effect(entry, standing(entry, self._participant, steps.running, self._parked())),
        }

    async def _take_answer(self, command: AnswerQuestion) -> dict[str, Any]:
        steps = self._ledger()
        token = command.token
        await self._sleeping.ask_again(token)
        question = next((host.questions[token] for host in self._roster.work.asking(token)), None)
        schema = None if question is None else question.answer
        value = _value(schema, command.answer, "answer")
        before = await steps.questions.answer(token, value, command.by, command.enums)
        if before is not None:
            if before.state in UNANSWERED:
                raise Refused("expired", f"question {token} has expired; its turn continued without an answer")
            if before.result != encode_given(schema, value, "answer"):
                raise Refused("answered-before", f"question {token} was already answered; the first answer stands")
        entry = await steps.entry(token)
        assert entry is not None, "it was there just now"
        return {
            "participant": self._participant,
            "duplicate": before is not None,
            "question": shown_question(entry, waits=False, expires_in=None),
        }

    def _ledger(self) -> StepRunner:
        if self._steps is None:
            raise Refused("no-effects", f"{self._participant} has no effect ledger: set local=... or effects=...")
        return self._steps


def _check_same(entry: Entry, settlement: Settlement, result: Schema | None) -> None:
    """Raise `Refused` unless this decision matches the recorded outcome."""
    match settlement:
        case Happened(result=value):
            if entry.state is State.DONE and entry.result == encode_given(result, value, "result"):
                return
        case DidNotHappen():
            if entry.state is State.RELEASED or is_declined(entry.accepted):
                return
        case TakeRecorded():
            return
        case _:
            assert_never(settlement)
    how = "an operator settled it" if entry.settled else "it finished by itself"
    raise Refused(
        "settled-before", f"step {entry.token} is {entry.state.value} already: {how}, and that outcome is final"
    )


def _value(schema: Schema | None, text: bytes, label: str) -> object:
    """Decode a value that came as JSON, as the wanted type if that is known.

    Raises:
        Unsavable: It is not JSON.
        Refused: The value does not fit the type.
    """
    try:
        plain: object = msgspec.json.decode(text)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, ValueError) as error:
        raise Unsavable("", label, "text", f"it is not JSON: {error}") from None
    if schema is None:
        return plain
    try:
        value: object = schema.decode_json(text)
        # Keep the value in the form in which it came. Then it can be compared later, even if the agent that knows its
        # type has left.
        return plain if schema.is_encoding_of(msgspec.msgpack.encode(plain), value) else value
    except Exception as error:  # noqa: BLE001 - a class's own __post_init__ or validation may raise anything
        raise Refused("bad-value", explain_invalid(error, label, schema)) from None
