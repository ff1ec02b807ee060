"""Routes for dead letters and stopped agents. The participants that host the agents answer them."""

from __future__ import annotations

import json
import re
import time
from typing import TYPE_CHECKING, Any, Final

from coordinator.runtime.api.operator_requests import document_of, listing, page_wanted, pages_of
from coordinator.runtime.api.way import checked_agent
from coordinator.runtime.http.access import caller_of
from coordinator.runtime.http.errors import ApiError, json_answer, read_large_object
from coordinator.runtime.http.order_log import WHAT_KEY
from protocol.control.operator_requests import DecideLetters, ListLetters, ResumeAgent, merged
from protocol.limits import CONSULT_ROWS_MAX, MIB

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.runtime.api.operator_requests import Asked, OperatorRequests
    from coordinator.runtime.api.running import RunningCoordinator
    from protocol.control.operator_requests import FailureRequest

_ID: Final = re.compile("[0-9a-f]{32}")
_LIST: Final = "`cleancut dead-letters list` shows them"


class DeadLetterRequests:
    """The handlers."""

    def __init__(self, service: RunningCoordinator, asking: OperatorRequests) -> None:
        self._service = service
        self._asking = asking

    async def listed(self, request: web.Request) -> web.Response:
        """Dead letters, newest first.

        Returns:
            ``dead_letters``: a list of `protocol.offline.reader.shown_letter`, and `listing`.
        """
        agent, before, limit = page_wanted(request)
        if not self._service.leads:
            return await self._asking.passed_on(request)
        asked, silent = await self._ask(ListLetters(agent=agent, before=before, limit=limit))
        page = merged(pages_of(asked, "dead_letters"), limit)
        return json_answer(listing("dead_letters", page, page.rows, asked, silent))

    async def retry(self, request: web.Request) -> web.Response:
        """Give dead letters to their agents again, oldest first.

        Returns:
            200, or 202 if it is not durable yet: `DeadLetterRequests._decide`.
        """
        return await self._decide(request, retry=True)

    async def drop(self, request: web.Request) -> web.Response:
        """Delete dead letters.

        Returns:
            200, or 202 if it is not durable yet: `DeadLetterRequests._decide`.
        """
        return await self._decide(request, retry=False)

    async def resume(self, request: web.Request) -> web.Response:
        """Start a stopped agent again.

        Returns:
            200, or 202 if it is not durable yet: ``agent``, ``resumed``: false if it was not stopped, and ``durable``.
        """
        agent = checked_agent(request.match_info["agent"])
        if not self._service.leads:
            return await self._asking.passed_on(request, {})
        record = self._asking.host_of(agent)
        done = document_of(record, await self._asking.ask(record, ResumeAgent(agent=agent, by=caller_of(request))))
        resumed, durable = bool(done.get("count")), done.get("durable") is True
        if resumed:
            self._service.events.record("agent-resumed", time.time_ns() // 1_000_000, agent=agent)
        return json_answer({"agent": agent, "resumed": resumed, "durable": durable}, status=200 if durable else 202)

    async def _decide(self, request: web.Request, *, retry: bool) -> web.Response:
        """What a retry or a drop has done.

        Body:
            ids: The dead letters with these ids, up to 1,000. Required without ``agent`` or ``all``.
            agent: ``kind/name``: those of this agent.
            all: true: those of all agents.
        """
        body = await read_large_object(request, {"ids": list, "agent": str, "all": bool}, MIB)
        request[WHAT_KEY] = json.dumps(body, default=str)
        what = _chosen(body, caller_of(request), retry=retry)
        if not self._service.leads:
            return await self._asking.passed_on(request, body)
        asked, silent = await self._ask(what)
        answers = [each.document or {} for each in asked]
        count = sum(each.get("count", 0) for each in answers)
        unknown = sorted(set(what.ids or ()).difference(*(each.get("ids", ()) for each in answers)))
        if what.ids is not None and not unknown:
            silent = []
        if silent and not count:
            named = "; ".join(f"{each.participant}: {each.why}" for each in silent[:5])
            raise ApiError(503, "not-found-yet", f"not all have answered: {named}", "try again when they are back")
        if unknown and not count:
            raise ApiError(404, "no-dead-letter", f"there is no dead letter {unknown[0]}", _LIST)
        if count:
            kind = "dead-letters-retried" if retry else "dead-letters-dropped"
            self._service.events.record(kind, time.time_ns() // 1_000_000, count=count, agent=what.agent)
        durable = all(each.get("durable") is True for each in answers)
        return json_answer(
            {
                "count": count,  # of dead letters
                "durable": durable,  # false: no epoch has it yet, and a rollback brings the dead letters back
                "unknown": unknown,  # ids that were not found
                # participants that gave no answer, and why: their dead letters may be left
                "unanswered": [{"participant": each.participant, "why": each.why} for each in silent],
            },
            status=200 if durable else 202,
        )

    async def _ask(self, what: FailureRequest) -> tuple[list[Asked], list[Asked]]:
        """Ask the host of the agent, or all participants. Returns the answers, and those that gave none."""
        if not what.agent:
            return await self._asking.ask_all(what)
        asked = await self._asking.try_asking(self._asking.host_of(what.agent), what)
        return ([], [asked]) if asked.document is None else ([asked], [])


def _chosen(body: dict[str, Any], by: str, *, retry: bool) -> DecideLetters:
    agent = checked_agent(body["agent"]) if "agent" in body else ""
    if "ids" not in body and (agent or body.get("all")):
        return DecideLetters(retry=retry, agent=agent, ids=None, by=by)
    ids = body.get("ids")
    if not isinstance(ids, list) or body.get("all"):
        raise ApiError(400, "bad-value", "say which: a list of ids, or agent, or all", _LIST)
    if len(ids) > CONSULT_ROWS_MAX:
        raise ApiError(400, "bad-value", f"{len(ids)} ids; at most {CONSULT_ROWS_MAX} are taken", "name their agent")
    for each in ids:
        if not isinstance(each, str) or not _ID.fullmatch(each):
            raise ApiError(400, "bad-value", f"{str(each)[:80]!a} is no id of a dead letter", _LIST)
    return DecideLetters(retry=retry, agent=agent, ids=tuple(ids), by=by)


def add_dead_letter_routes(app: web.Application, service: RunningCoordinator, asking: OperatorRequests) -> None:
    """Dead letters and stopped agents."""
    requests = DeadLetterRequests(service, asking)
    app.router.add_get("/v1/dead-letters", requests.listed)
    app.router.add_post("/v1/dead-letters/retry", requests.retry)
    app.router.add_post("/v1/dead-letters/drop", requests.drop)
    app.router.add_post("/v1/agents/{agent:.+}/resume", requests.resume)
