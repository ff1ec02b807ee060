"""Routes that wait for the reply to an external call.

The agent stores its replies, so these routes long-poll its host. On the leader, polling continues across host restarts.
"""

from __future__ import annotations

import asyncio
import json
import re
from functools import lru_cache
from typing import TYPE_CHECKING, Final, Self
from urllib.parse import quote

from coordinator.runtime.api.routing import AgentRouter, checked_agent
from coordinator.runtime.http.errors import ApiError, json_answer, query_flag
from coordinator.runtime.http.named_tokens import require_agent
from protocol.calls import ANSWERED, CANCELLED, ELSEWHERE, FAILED, NO_REPLY, NO_REPLY_REASON, PENDING, REJECTED
from protocol.control.operator_requests import ReadReply
from protocol.limits import REPLY_WAIT_SECONDS_MAX
from protocol.settings import read_duration_ms

if TYPE_CHECKING:
    from aiohttp import web


ASK_SECONDS: Final = 10.0
"""Maximum duration of one poll, so that a participant soon stops waiting for a client that has disconnected."""
GRACE_SECONDS: Final = 3.0
PAUSE_SECONDS: Final = 0.2


def wait_wanted(request: web.Request) -> float | None:
    """Return how many seconds the client wants to wait for a reply, or None if unspecified.

    Query:
        wait: How long to wait for the reply: ``30s``, ``500ms``, at most ``5m``.
    """
    text = request.query.get("wait")
    return None if text is None else _seconds(text)


@lru_cache(64)
def _seconds(text: str) -> float:
    seconds = read_duration_ms("wait", text, unit="s") / 1000
    if seconds > REPLY_WAIT_SECONDS_MAX:
        raise ApiError(
            400, "bad-value", f"wait is too long: {text[:40]!a}", f"use 0s to {REPLY_WAIT_SECONDS_MAX}s, such as 30s"
        )
    return seconds


class ReplyRequests:
    """Handlers for replies. Also limits the number of waiting clients."""

    def __init__(self, router: AgentRouter) -> None:
        self._router = router
        self._waiting = 0

    def waiting_slot(self) -> Self:
        """Return a context manager that holds a slot for a waiting client. Raises 429 if none is free."""
        if self._waiting >= self._router.waiting_max:
            text = f"{self._router.waiting_max} clients are already waiting for replies"
            raise ApiError(429, "overloaded", text, "try again, with the same token", headers={"Retry-After": "1"})
        return self

    def __enter__(self) -> None:
        self._waiting += 1

    def __exit__(self, *_: object) -> None:
        self._waiting -= 1

    async def by_token(self, request: web.Request) -> web.Response:
        """The reply to the call with this token.

        Returns:
            200, or 202 if there is none yet: `ReplyRequests.reply`.
        """
        token = request.match_info["token"]
        seconds = wait_wanted(request) or 0.0
        if not token.isprintable():
            raise ApiError(400, "bad-value", f"{token[:40]!a} is not a valid token")
        with self.waiting_slot():
            if not self._router.reaches():
                return await self._passed_on(request, seconds)
            end = asyncio.get_running_loop().time() + seconds
            call = await self._router.find(token, end)
            require_agent(request, call["agent"])
            return await self.reply(call["agent"], call["message"], end, token=token)

    async def by_message(self, request: web.Request) -> web.Response:
        """The reply to the call with this message id. Only the agent's host is asked.

        Query:
            raw: 1: the reply in the participants' wire encoding, as base64.
            called: The call's token. An alert names it if a rollback undoes the call.
            once: 1: the call had no token, so its agent need not keep the reply any longer.

        Returns:
            200, or 202 if there is none yet: `ReplyRequests.reply`.
        """
        agent = checked_agent(request.match_info["agent"])
        message = request.match_info["message"]
        if not re.fullmatch("[0-9a-f]{32}", message):
            raise ApiError(400, "bad-value", f"{message[:40]!a} is not a valid message id")
        seconds = wait_wanted(request) or 0.0
        with self.waiting_slot():
            if not self._router.reaches(agent):
                return await self._passed_on(request, seconds)
            self._router.require_host(agent)
            end = asyncio.get_running_loop().time() + seconds
            raw = query_flag(request, "raw")
            called = request.query.get("called", "")
            return await self.reply(agent, message, end, raw=raw, called=called, once=query_flag(request, "once"))

    async def _passed_on(self, request: web.Request, seconds: float) -> web.Response:
        return await self._router.forward.pass_on(request, seconds_max=seconds + ASK_SECONDS, lasting=True)

    async def reply(
        self,
        agent: str,
        message: str,
        end: float,
        *,
        token: str = "",
        called: str = "",
        raw: bool = False,
        once: bool = False,
        known: bytes = b"",
        ignored: tuple[str, ...] = (),
    ) -> web.Response:
        """The state of a call when it completes or the wait times out. `known`: see `Ingested.reply`."""
        loop = asyncio.get_running_loop()
        while True:
            began = loop.time()
            wait_ms = round(1000 * max(0, min(ASK_SECONDS, end - began)))
            query = ReadReply(
                agent=agent, message=bytes.fromhex(message), wait_ms=wait_ms, raw=raw, called=token or called, once=once
            )
            outcome = json.loads(known) if known else await self._router.ask(query)
            if outcome["state"] not in {PENDING, ELSEWHERE} or loop.time() >= end or not self._router.reaches(agent):
                break
            await asyncio.sleep(min(end, began + PAUSE_SECONDS) - loop.time())
        if outcome["state"] == REJECTED:
            details = {key: outcome[key] for key in ("type", "data", "warning") if key in outcome}
            raise ApiError(422, "rejected", outcome["reason"], details=details)
        if "refusal" in outcome:
            raise ApiError(
                409,
                "untyped-reply",
                outcome["refusal"],
                "the call was handled: correct the class, then ask again with the same token",
            )
        if outcome["state"] == FAILED and outcome.get("is_final"):
            raise ApiError(422, "call-failed", outcome["reason"], "check the workflow, then post it with a new token")
        if outcome["state"] == FAILED and known:
            raise ApiError(422, "read-failed", outcome["reason"], "nothing has changed, and it is not tried again")
        if outcome["state"] == FAILED:
            raise ApiError(422, "call-failed", outcome["reason"], "after the retry, ask again with the same token")
        if outcome["state"] == CANCELLED:
            raise ApiError(409, "call-cancelled", outcome["reason"], "to have it handled, post it with a new token")
        if outcome["state"] == NO_REPLY:
            raise no_reply()
        answered = outcome["state"] == ANSWERED
        # HTTP clients normalize "." and ".." away, so such a token cannot be a path segment.
        if token.strip("."):
            location = f"/v1/inputs/{quote(token, safe='')}"
        else:
            location = f"/v1/agents/{quote(agent)}/replies/{message}"
        response = json_answer(
            {
                "agent": agent,  # its id
                "message": message,  # the id of the call's message
                "state": ANSWERED if answered else PENDING,  # answered or pending
                "reply": outcome.get("reply"),  # what the handler returned; null while it is pending
                "last_error": outcome.get("reason")
                or None,  # while it is pending: what has failed, if that is the cause
                "warning": outcome.get("warning"),  # why the reply lacks the form of its class, if it does
                "location": None if known else location,  # where to ask again; null for a read
                "ignored": ignored,  # fields of the body just posted that the message does not have
            },
            status=200 if answered else 202,
            has_raw=True,
        )
        if not answered:
            response.headers["Location"] = location
        return response


def no_reply() -> ApiError:
    """Build the error for an input that was accepted but has no reply."""
    return ApiError(410, "no-reply", NO_REPLY_REASON, "post a call with ?wait=, and a new token")
