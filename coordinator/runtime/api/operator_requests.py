"""Operator requests that participants serve: list steps ("effects") and questions, settle a step, answer a question.

::

    GET  /v1/effects?in_doubt=1&agent=KIND/NAME&before=CURSOR&limit=N
    POST /v1/effects/{token}/settle       {"result": JSON} | {"did_not_happen": true} | {"take_recorded": true}
    GET  /v1/questions?agent=KIND/NAME&before=CURSOR&limit=N
    POST /v1/questions/{token}/answer     {"answer": JSON}

Only the leader is connected to the participants, so a follower forwards the request once. Participants are queried
concurrently, each with a timeout. The response lists those that did not respond (`unanswered`), so that an empty list
cannot be mistaken for "nothing is in doubt". These requests change neither the leader's state machine nor the ledger.
"""

from __future__ import annotations

import asyncio
import json
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from coordinator.ledger.catalogs import is_withdrawn
from coordinator.ledger.records import LOST
from coordinator.runtime.api.routing import checked_agent
from coordinator.runtime.http.access import caller_of
from coordinator.runtime.http.errors import ApiError, json_answer, query_flag, query_number, read_large_object
from coordinator.runtime.http.named_tokens import GRANT_KEY, may_reach, require_agent
from coordinator.runtime.participants.requests import NotAsked, Unanswered, consult
from protocol.control.messages import Consulted
from protocol.control.operator_requests import (
    DID_NOT_HAPPEN,
    HAPPENED,
    TAKE_RECORDED,
    UNDER_WAY,
    AnswerQuestion,
    ListEffects,
    ListQuestions,
    Page,
    SettleEffect,
    cursor_of,
    merged,
)
from protocol.limits import CONSULT_BYTES_MAX, CONSULT_ROWS_MAX, EFFECT_RESULT_BYTES_MAX, PARTICIPANTS_MAX
from protocol.values import exact_json

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aiohttp import web

    from coordinator.ledger import ParticipantRecord
    from coordinator.runtime.api.running import RunningCoordinator
    from protocol.control.operator_requests import ConsultRequest

ANSWER_SECONDS_MAX: Final = 10.0
"""Timeout for a participant's response. The participant's own timeout is shorter."""
PASSED_ON_SECONDS_MAX: Final = 2 * ANSWER_SECONDS_MAX + 2
"""Settling a step takes two round trips: one to find its participant, and one to deliver the decision."""
DECISION_BYTES_MAX: Final = 2 * EFFECT_RESULT_BYTES_MAX + 4096
"""A result or answer as JSON takes more bytes than as msgpack."""
WAITING_MAX: Final = 256
"""Participants that are asked at the same time, over all requests. Each may answer with `CONSULT_BYTES_MAX`."""
PER_SECOND: Final = 50
"""Requests to one participant, sustained.

Its answers share the control connection with heartbeats and reports, and a connection with
too much traffic is closed.
"""
BURST: Final = 100
CLUSTER_MAX: Final = 1_000
"""Participants that one request asks. In a larger cluster a request must name an agent."""
_CONCURRENCY: Final = 32
"""Participants that one request asks at the same time."""

_STATUS_OF: Final = {
    "bad-value": 400,
    "no-effect": 404,
    "no-question": 404,
    "no-agent": 404,
    "too-large": 413,
    "limit": 429,
    "ledger-unreachable": 503,
    "ledger-failed": 503,
    "not-running": 503,
}
_HINT_OF: Final = {
    "under-way": "wait for the step to finish",
    "not-parked": "`cleancut steps list --in-doubt` shows the steps that need a decision",
    "not-settled": "wait for the step to finish",
    "other-attempt": "`cleancut steps list --in-doubt` shows the current attempt",
    "settled-before": "`cleancut steps list` shows its outcome",
    "no-turn-log": "`cleancut epoch state latest` lists the agents of the newest epoch; add one to see its state",
    "no-effects": "give the participant a folder for local files (local=...), or effects=redis://...",
    "ledger-unreachable": "the participant's effect ledger is unreachable; it is safe to repeat the request",
    "bad-value": "",
    "not-running": "try again in a moment",
}


class QueryResult(NamedTuple):
    """One participant's answer."""

    participant: str
    document: dict[str, Any] | None
    why: str
    """Why there is no document."""
    withdrawn: bool = False
    """It has left only agents of kinds that a deploy has removed, so waiting for it is pointless."""


class OperatorRequests:
    """Handlers for steps and questions, and rate-limited queries to participants for other routes."""

    def __init__(self, service: RunningCoordinator) -> None:
        self._service = service
        self._waiting = 0
        self._allowances: dict[int, tuple[float, float]] = {}
        """Token buckets: session -> (remaining requests, time of the last update)."""

    # --- listing ---

    async def effects(self, request: web.Request) -> web.Response:
        """List steps (the agents' external calls), newest first.

        Query:
            in_doubt: 1: only those that wait for somebody's decision.

        Returns:
            ``effects``: a list of `participant.effects.documents.shown_effect`, and `listing`.
        """
        agent, before, limit = page_wanted(request)
        if not self._service.leads:
            return await self.passed_on(request)
        in_doubt = query_flag(request, "in_doubt")
        asked, silent = await self.ask_all(
            ListEffects(in_doubt=in_doubt, agent=agent, before=before, limit=limit), agent
        )
        page = merged(pages_of(asked, "effects"), limit)
        rows = [self._decided(row) for row in page.rows]
        if in_doubt:
            rows = [row for row in rows if row.get("standing") in {"in-doubt", "diverged"}]
        return json_answer(listing("effects", Page(rows, page.more), page.rows, asked, silent))

    async def questions(self, request: web.Request) -> web.Response:
        """Questions that nobody has answered, newest first. A client gets only those of its agents.

        Returns:
            ``questions``: a list of `participant.effects.documents.shown_question`, and `listing`.
        """
        agent, before, limit = page_wanted(request)
        if not self._service.leads:
            return await self.passed_on(request)
        agent = agent or (request[GRANT_KEY].agent if GRANT_KEY in request else "")
        asked, silent = await self.ask_all(ListQuestions(agent=agent, before=before, limit=limit), agent)
        silent += self._still_starting(asked, agent)
        page = merged(pages_of(asked, "questions"), limit)
        rows = [row for row in page.rows if may_reach(request, str(row.get("agent")))]
        return json_answer(listing("questions", Page(rows, page.more), page.rows, asked, silent))

    # --- deciding -----------------------------------------------------------------------------------------------------

    async def settle(self, request: web.Request) -> web.Response:
        """Settle a step that is in doubt or has diverged. Exactly one of the three keys is needed.

        Body:
            result: The step's result, as JSON. Required without ``did_not_happen`` or ``take_recorded``.
            did_not_happen: true: the call did not take effect; run it again.
            take_recorded: true: use the recorded result although the step's arguments have changed.
            attempt: The ``attempt`` of the step as it was listed. Without it, a repeated ``did_not_happen`` applies to
                the attempt that the first one has allowed, which may then happen twice.

        Returns:
            ``participant``, ``duplicate``: whether it was known already, and ``effect``:
            `participant.effects.documents.shown_effect`.

        Refusals:
            under-way: The step is still running.
            not-parked: No turn is waiting for the step.
            not-settled: The step is still running.
            other-attempt: The step has been called again since it was listed, or its turn wants something else.
            settled-before: The step is already settled, and the first decision stands.
        """
        token = _token(request)
        body = await read_large_object(
            request,
            {"result": object, "did_not_happen": bool, "take_recorded": bool, "attempt": str},
            DECISION_BYTES_MAX,
        )
        decisions = [name for name in body if name == "result" or body[name] is True]
        if len(decisions) != 1:
            raise ApiError(
                400,
                "bad-value",
                "specify exactly one of result, did_not_happen or take_recorded",
                "a result may be null",
            )
        if not self._service.leads:
            return await self.passed_on(request, body)
        how = {"result": HAPPENED, "did_not_happen": DID_NOT_HAPPEN, "take_recorded": TAKE_RECORDED}[decisions[0]]
        record, row = await self._find_owner(ListEffects(token=token, limit=1), "effects", token)
        if row.get("standing") == UNDER_WAY:
            raise ApiError(409, "under-way", f"step {token} is still running at {record.id}", _HINT_OF["under-way"])
        result = exact_json.dumps(body.get("result"))
        decision = SettleEffect(
            token=token, how=how, result=result, by=caller_of(request), attempt=body.get("attempt", "")
        )
        return json_answer(document_of(record, await self.ask(record, decision)))

    async def answer(self, request: web.Request) -> web.Response:
        """Answer a question. The first answer counts.

        Body:
            answer: As JSON. Required.
            enums: The values of its enum members, from a Python client. Refused if one would lose its class.

        Returns:
            ``participant``, ``duplicate``: whether it was known already, and ``question``:
            `participant.effects.documents.shown_question`.

        Refusals:
            no-question: There is no such question.
            answered-before: Somebody has given another answer before.
            expired: The question has expired.
            parked: Its turn waits for a decision or for other code, and cannot check the answer until then.
        """
        token = _token(request)
        body = await read_large_object(request, {"answer": object, "enums": list}, DECISION_BYTES_MAX)
        if "answer" not in body:
            raise ApiError(400, "bad-value", "answer is required", "it may be null")
        if not self._service.leads:
            return await self.passed_on(request, body)
        record, row = await self._find_owner(ListQuestions(token=token, limit=1), "questions", token)
        require_agent(request, str(row.get("agent")))
        enums = tuple(str(text).encode(errors="replace").decode() for text in body.get("enums") or ())
        command = AnswerQuestion(
            token=token, enums=enums, answer=exact_json.dumps(body["answer"]), by=caller_of(request)
        )
        answer = await self.ask(record, command)
        return json_answer(document_of(record, answer))

    # --- asking participants ------------------------------------------------------------------------------------------

    async def passed_on(self, request: web.Request, body: dict[str, Any] | None = None) -> web.Response:
        """Forward the request to the leader."""
        return await self._service.forward.pass_on(request, body=body, seconds_max=PASSED_ON_SECONDS_MAX)

    def _decided(self, row: dict[str, Any]) -> dict[str, Any]:
        """Mark a claimed step as in doubt if the claiming participant is gone, since no other knows its outcome."""
        if row.get("standing") != "claimed":
            return row
        claimer = row.get("claimed_by")
        gone = all(record.id != claimer or not record.live for record in self._service.ledger.participants.all())
        return {**row, "standing": "in-doubt"} if gone else row

    def _still_starting(self, asked: list[QueryResult], agent: str) -> list[QueryResult]:
        """Hosts that answered before they had loaded their agents, so that questions may be missing."""
        starting = {answer.participant for answer in asked if answer.document and answer.document.get("starting")}
        return [
            QueryResult(record.id, None, "its agents are not running yet")
            for record in self._service.ledger.participants.all()
            if record.live and record.id in starting
            if (record.holds(agent) if agent else record.agents or record.shards)
        ]

    def _concerned(self, agent: str) -> tuple[list[ParticipantRecord], list[QueryResult]]:
        """Participants to ask, and those that cannot be asked, with the reason."""
        ledger = self._service.ledger
        live = [record for record in ledger.participants.all() if record.live]
        gone = [
            QueryResult(record.id, None, f"it is lost: {record.cause}" if record.cause else "it is lost")
            for record in ledger.participants.listed()
            # A lost participant without agents does not matter: others have taken them over.
            if record.state == LOST and (record.holds(agent) if agent else record.agents or record.shards)
        ]
        gone += [
            QueryResult(
                part.participant,
                None,
                f"it has left; `cleancut epoch state {part.epoch}` shows its suspended agents",
                withdrawn=is_withdrawn(ledger.state, part, time.time_ns()),
            )
            for part in ledger.state.suspended
            if (part.holds(agent) if agent else part.agents or part.shards)
        ]
        if len(live) > CLUSTER_MAX and agent:
            # Other hosts may know some of the agent's steps, too. But to ask all of them would take too long.
            live = [record for record in live if record.holds(agent)]
        if len(live) > CLUSTER_MAX:
            raise ApiError(400, "too-many", f"cannot query {len(live)} participants at once", "specify an agent")
        return live, gone

    async def ask_all(self, query: ConsultRequest, agent: str = "") -> tuple[list[QueryResult], list[QueryResult]]:
        """Ask all participants; returns the answers, and those that gave none."""
        live, silent = self._concerned(agent)
        gate = asyncio.Semaphore(_CONCURRENCY)

        async def ask_one(record: ParticipantRecord) -> QueryResult:
            async with gate:
                return await self.try_asking(record, query)

        answers = await asyncio.gather(*map(ask_one, live))
        answered = [answer for answer in answers if answer.document is not None]
        unanswered = [answer for answer in answers if answer.document is None]
        return answered, [*silent, *unanswered]

    async def _find_owner(
        self, query: ConsultRequest, rows: str, token: str
    ) -> tuple[ParticipantRecord, dict[str, Any]]:
        """Find the participant responsible for a step or question. Returns it and the matching row.

        Raises:
            ApiError: None of the participants that responded has the step or question.
        """
        asked, silent = await self.ask_all(query)
        matches = [(answer, row) for answer in asked for row in _rows(answer, rows) if row.get("token") == token]
        if not matches:
            word = "effect" if rows == "effects" else "question"
            if silent:
                named = "; ".join(f"{absent.participant}: {absent.why}" for absent in silent[:5])
                raise ApiError(
                    503,
                    "not-found-yet",
                    f"{word} {token} was not found, but some participants did not respond: {named}",
                    "try again when they are back",
                    headers={"Retry-After": "1"},
                )
            hint = "`cleancut steps list`" if rows == "effects" else "`cleancut questions list`"
            raise ApiError(404, f"no-{word}", f"there is no {word} {token}", hint)

        def priority(match: tuple[QueryResult, dict[str, Any]]) -> tuple[bool, bool, bool]:
            row = match[1]
            return (
                row.get("standing") == UNDER_WAY,
                bool(row.get("waits") or row.get("resumes")),
                row.get("claimed_by") == match[0].participant,
            )

        best, row = max(matches, key=priority)
        record = next(
            (
                member
                for member in self._service.ledger.participants.all()
                if member.live and member.id == best.participant
            ),
            None,
        )
        if record is None:
            raise ApiError(
                503, "not-connected", f"{best.participant} has just disconnected", headers={"Retry-After": "1"}
            )
        return record, row

    def host_of(self, agent: str) -> ParticipantRecord:
        """The participant that runs an agent. Raises `ApiError` if none does."""
        ledger = self._service.ledger
        known = [record for record in ledger.participants.all() if record.holds(agent)]
        live = next((record for record in known if record.live), None)
        if live is not None:
            return live
        lost = next((record for record in known if record.state == LOST), None)
        if lost is not None:
            raise ApiError(
                503,
                "not-connected",
                f"{agent} was at {lost.id}, which is lost" + (f": {lost.cause}" if lost.cause else ""),
                "start it again; on its machine, `cleancut agent history AGENT --local DIR` shows its turns",
            )
        if any(part.holds(agent) for part in ledger.state.suspended):
            raise ApiError(503, "not-connected", f"{agent} is suspended: its participant has left", "start it again")
        raise ApiError(404, "no-agent", f"no participant hosts {agent}", "`cleancut agent list` shows the agents")

    async def try_asking(self, record: ParticipantRecord, query: ConsultRequest) -> QueryResult:
        """Ask one participant. If there is no answer, the result says why."""
        try:
            answer = await self.ask(record, query)
        except ApiError as error:
            return QueryResult(record.id, None, error.message)
        if answer.code:
            return QueryResult(record.id, None, answer.sentence or answer.code)
        return QueryResult(record.id, _document(answer), "it sent an unexpected response")

    async def ask(self, record: ParticipantRecord, query: ConsultRequest) -> Consulted:
        """Ask one participant.

        Raises:
            ApiError: It could not be asked, or gave no answer. The error names it.
        """
        if self._waiting >= WAITING_MAX:
            raise ApiError(
                429,
                "overloaded",
                "too many participant queries are in progress",
                "try again",
                headers={"Retry-After": "1"},
            )
        if not self._may_ask(record.session):
            message = f"rate limit exceeded: more than {PER_SECOND} requests per second to {record.id}"
            raise ApiError(429, "overloaded", message, "try again", headers={"Retry-After": "1"})
        hub = self._service.driver.hub
        self._waiting += 1
        try:
            answer = await hub.asks.ask(
                hub,
                record.session,
                lambda number: consult(record.session, number, query),
                ANSWER_SECONDS_MAX,
            )
        except NotAsked as error:
            message = f"{record.id} has no connection at the moment"
            raise ApiError(error.status, error.code, message, error.hint, headers=error.headers) from None
        except Unanswered as error:
            hint = "the outcome is unknown; it is safe to repeat the request"
            raise ApiError(error.status, error.code, f"{record.id}: {error.message}", hint) from None
        finally:
            self._waiting -= 1
        if not isinstance(answer, Consulted) or len(answer.body) > CONSULT_BYTES_MAX:
            raise ApiError(502, "odd-answer", f"{record.id} sent an unexpected response")
        return answer

    def _may_ask(self, session: int) -> bool:
        now = time.monotonic()
        allowance, last = self._allowances.pop(session, (float(BURST), now))
        allowance = min(BURST, allowance + (now - last) * PER_SECOND)
        self._allowances[session] = (max(0.0, allowance - 1), now)
        if len(self._allowances) > PARTICIPANTS_MAX:
            del self._allowances[next(iter(self._allowances))]  # asked the longest ago
        return allowance >= 1


def document_of(record: ParticipantRecord, answer: Consulted) -> dict[str, Any]:
    """Decode a participant's response, or raise `ApiError` with its error code and message.

    Refusals:
        bad-value: The value does not have the type that the agent expects.
        no-effect: There is no such step.
        no-effects: The participant records no steps.
        no-agent: The participant does not host the agent any more.
        too-large: The answer would be too large.
        limit: A limit is reached; the message names it.
        ledger-unreachable: The effect ledger does not answer.
        cannot-resume: The agent has too many dead letters, or its state cannot be restored.
        not-running: The participant is starting, shutting down or rolling back.
        ledger-failed: The effect ledger has failed.
    """
    if answer.code:
        status, hint = _STATUS_OF.get(answer.code, 409), _HINT_OF.get(answer.code, "")
        details = {"problem": answer.problem} if answer.problem else None
        raise ApiError(status, answer.code, answer.sentence or answer.code, hint, details=details)
    document = _document(answer)
    if document is None:
        raise ApiError(502, "odd-answer", f"the response from {record.id} is not a JSON object")
    return document


def _document(answer: Consulted) -> dict[str, Any] | None:
    try:
        document = json.loads(answer.body)
    except ValueError, RecursionError:
        return None
    return document if isinstance(document, dict) else None


def _rows(asked: QueryResult, name: str) -> list[dict[str, Any]]:
    rows = None if asked.document is None else asked.document.get(name)
    return [row for row in rows if isinstance(row, dict)] if isinstance(rows, list) else []


def pages_of(asked: Sequence[QueryResult], name: str) -> list[Page]:
    """The rows of each answer."""
    pages = []
    for answer in asked:
        rows = [{"host": answer.participant, **row} for row in _rows(answer, name)]
        pages.append(
            Page(rows, more=bool(rows) and answer.document is not None and answer.document.get("more") is True)
        )
    return pages


def listing(
    name: str, page: Page, walked: Sequence[dict[str, Any]], asked: Sequence[QueryResult], silent: Sequence[QueryResult]
) -> dict[str, Any]:
    """One page of rows, and the participants that were queried."""
    return {
        name: page.rows,
        "more": page.more,  # whether there are older ones
        "before": walked[-1]["cursor"] if page.more and walked else None,  # cursor for the next request
        "asked": sorted([answer.participant for answer in (*asked, *silent)]),  # participants
        # participants that gave no answer, and why: what they know is missing here
        "unanswered": [
            {
                "participant": absent.participant,
                "why": absent.why,
                "withdrawn": absent.withdrawn,  # it has left only agents of kinds that a deploy has removed
            }
            for absent in silent
        ],
    }


def page_wanted(request: web.Request) -> tuple[str, str, int]:
    """Parse the filter and pagination parameters.

    Query:
        agent: ``kind/name``: only this agent's.
        before: Pagination cursor: ``before`` from the previous response.
        limit: Page size, up to 1,000. Default: 100.
    """
    agent = request.query.get("agent", "")
    before = request.query.get("before", "")
    if before and cursor_of(before) is None:
        raise ApiError(
            400, "bad-value", f"before is not a valid cursor: {before[:80]!a}", "copy it from the previous response"
        )
    return (
        checked_agent(agent) if agent else "",
        before,
        max(1, query_number(request, "limit", 100, CONSULT_ROWS_MAX)),
    )


def _token(request: web.Request) -> str:
    token = request.match_info["token"]
    if not (token.isascii() and token.isalnum() and 1 <= len(token) <= 64):
        raise ApiError(400, "bad-value", f"{token[:80]!a} is not a valid token", "`cleancut steps list` shows them")
    return token


def add_consult_routes(app: web.Application, service: RunningCoordinator) -> OperatorRequests:
    """Register the step and question routes. Other routes use the returned object, and so share its rate limits."""
    requests = OperatorRequests(service)
    service.driver.hub.waiting.tell = lambda kind, details: service.events.record(
        kind, time.time_ns() // 1_000_000, **details
    )
    app.router.add_get("/v1/effects", requests.effects)
    app.router.add_post("/v1/effects/{token}/settle", requests.settle)
    app.router.add_get("/v1/questions", requests.questions)
    app.router.add_post("/v1/questions/{token}/answer", requests.answer)
    return requests
