"""Routes for blocked turns: the list, and an operator's two exits. The leader asks the agents' hosts."""

from __future__ import annotations

import json
import time
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from coordinator.runtime.api.operator_requests import OperatorRequests, listing, page_wanted, pages_of
from coordinator.runtime.api.previews import changed, read_seen
from coordinator.runtime.http.access import caller_of
from coordinator.runtime.http.command_log import WHAT_KEY
from coordinator.runtime.http.errors import ApiError, json_answer, read_large_object
from protocol.control.blocked_turns import BlockedTurn, checked_decision, checked_listing, merged_decision
from protocol.control.operator_requests import ListTurns, merged
from protocol.errors import Refused
from protocol.limits import MIB
from protocol.previews import Consequence, Difference, differences

if TYPE_CHECKING:
    from collections.abc import Iterable

    from aiohttp import web

    from coordinator.runtime.api.running import RunningCoordinator

_COMPARED_MAX: Final = 20
"""Each skipped turn takes a request to look at."""


class BlockedTurnRequests:
    """Handlers that list, accept and end blocked turns."""

    def __init__(self, service: RunningCoordinator, asking: OperatorRequests) -> None:
        self._service = service
        self._asking = asking

    async def listed(self, request: web.Request) -> web.Response:
        """Turns that [wait for an operator](docs/reference/deploys.md#blocked-turns), with their side effects.

        Query:
            kind: Only those of this kind of agent.
            cause: Only those with one of these causes, separated by commas.

        Returns:
            ``turns``: a list of `protocol.control.blocked_turns.BlockedTurn`, and `listing`.
        """
        agent, before, limit = page_wanted(request)
        causes = filter(None, request.query.get("cause", "").split(","))
        try:
            query = checked_listing(agent, request.query.get("kind", ""), causes, before, limit)
        except Refused as error:
            raise ApiError(400, "bad-value", str(error)) from None
        if not self._service.leads:
            return await self._asking.passed_on(request)
        asked, silent = await self._asking.ask_all(query, agent)
        page = merged(pages_of(asked, "turns"), limit)
        for row in page.rows:
            row["preview"] = msgspec.to_builtins([_preview(msgspec.convert(row, BlockedTurn))])
        return json_answer(listing("turns", page, page.rows, asked, silent))

    async def accept(self, request: web.Request) -> web.Response:
        """Let held turns continue on the code that holds them, and agents without their undone side effects.

        Returns:
            200, or 202 if it is not durable yet: `protocol.control.blocked_turns.merged_decision`.
        """
        return await self._decide(request, "accept")

    async def end(self, request: web.Request) -> web.Response:
        """End blocked turns without their cleanup. Their side effects stay as they were listed.

        Returns:
            200, or 202 if it is not durable yet: `protocol.control.blocked_turns.merged_decision`.
        """
        return await self._decide(request, "end")

    async def _decide(self, request: web.Request, action: Literal["accept", "end"]) -> web.Response:
        """Apply a decision to the turns that are still as they were listed.

        Body:
            turns: Up to 200 agents, each with the ``id`` of its turn in the list. Required without ``seen``.
            seen: The ``preview`` of each listed turn that this [confirms](docs/reference/previews.md), up to 200.
            why: A note for the history. The callers of an ended turn see it too.

        Refusals:
            preview-changed: With ``seen``: no turn was decided, and some are not as they were listed.
            not-decided: All turns have changed since they were listed, or the decision does not apply to them.
        """
        body = await read_large_object(request, {"turns": dict, "seen": list, "why": str}, MIB)
        seen = read_seen(request, body) or []
        turns = body.get("turns", {item.subject: item.id for item in seen})
        request[WHAT_KEY] = json.dumps({"turns": turns, "why": body.get("why", "")}, default=str)
        try:
            decision = checked_decision(action, turns, body.get("why", ""), caller_of(request))
        except Refused as error:
            raise ApiError(400, "bad-value", str(error)) from None
        if not self._service.leads:
            return await self._asking.passed_on(request, body)
        asked, silent = await self._asking.ask_all(
            decision, next(iter(decision.turns)) if len(decision.turns) == 1 else ""
        )
        responses = [result.document for result in asked if result.document is not None]
        try:
            done = merged_decision(decision, responses, [f"{result.participant}: {result.why}" for result in silent])
        except Refused as error:
            if found := await self._differences(seen, decision.turns):
                raise changed(found) from None
            raise ApiError(409, "not-decided", str(error), "`cleancut turns list` shows the turns now") from None
        kind = "turns-accepted" if action == "accept" else "turns-ended"
        self._service.events.record(kind, time.time_ns() // 1_000_000, count=len(done["decided"]))
        for difference in await self._differences(seen, done["skipped"]):
            done["skipped"][difference.now.subject] = f"it has changed since the preview: {difference.now.text}"
        return json_answer(done, status=200 if done["durable"] else 202)

    async def _differences(self, seen: list[Consequence], skipped: Iterable[str]) -> list[Difference]:
        """Find out how turns have changed. Their hosts have compared the ids, at the moment of the decision."""
        now: list[Consequence] = []
        for agent in list(skipped)[:_COMPARED_MAX] if seen else ():
            asked, _ = await self._asking.ask_all(ListTurns(agent=agent), agent)
            now += (
                _preview(msgspec.convert(row, BlockedTurn)) for page in pages_of(asked, "turns") for row in page.rows
            )
        return differences(seen, now)


def _preview(turn: BlockedTurn) -> Consequence:
    names = [effect.name + ("" if effect.finished else " (unfinished)") for effect in turn.effects]
    if more := turn.effect_count - len(names):
        names.append(f"and {more:,} more")
    text = f"{turn.agent} is {turn.cause}: {turn.reason}. Side effects: {', '.join(names) or 'none'}"
    return Consequence("turn", turn.agent, turn.id, text)


def add_blocked_turn_routes(app: web.Application, service: RunningCoordinator, asking: OperatorRequests) -> None:
    """Register the routes for blocked turns."""
    requests = BlockedTurnRequests(service, asking)
    app.router.add_get("/v1/blocked-turns", requests.listed)
    app.router.add_post("/v1/blocked-turns/accept", requests.accept)
    app.router.add_post("/v1/blocked-turns/end", requests.end)
