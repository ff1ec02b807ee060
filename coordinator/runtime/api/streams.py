"""Routes that deliver what an agent streams during an external call, as server-sent events or in pages.

The agent's host buffers the stream. The leader polls it for pages and writes them as events, which a follower relays.
Each hop resumes from the last event id, so an open stream survives elections and participant restarts. A host serves
its own agents' events the same way, and ends the response when the agent moves.
"""

from __future__ import annotations

import asyncio
import json
import re
from contextlib import aclosing, suppress
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from aiohttp import web

from coordinator.runtime.api.replies import ASK_SECONDS, GRACE_SECONDS, PAUSE_SECONDS, ReplyRequests, wait_wanted
from coordinator.runtime.api.routing import AgentRouter, checked_agent
from coordinator.runtime.http.errors import ApiError, error_answer, json_answer, query_flag
from coordinator.runtime.http.event_stream import KEEPALIVE_SECONDS, events_response, write_events
from coordinator.runtime.http.leader_client import was_forwarded
from coordinator.runtime.http.named_tokens import require_agent
from protocol.control.operator_requests import Listener
from protocol.streams import EVENT_ID, RateLimiter

PAGES_WAITING_MAX: Final = 4_096
_END: Final = "end"
"""Id of the final event. A browser that reconnects with it gets 204, which stops further reconnects."""
_LAST_READS_MAX: Final = 25
_KEEPALIVE: Final = b": keep-alive\n\n"


class _Call(NamedTuple):
    agent: str
    message: str
    raw: bool
    called: str
    once: bool


class StreamRequests:
    """Handlers for streams."""

    def __init__(self, router: AgentRouter, replies: ReplyRequests) -> None:
        self._router = router
        self._replies = replies
        self._pages = 0
        self._pace = RateLimiter()

    async def by_token(self, request: web.Request) -> web.StreamResponse:
        """Stream the items of the call with this token, followed by its reply.

        Returns:
            [Server-sent events](docs/reference/long-turns.md#live-streams-over-http). With ``wait``:
            `StreamRequests.stream_page`.
        """
        token = request.match_info["token"]
        last_id(request)  # reject an invalid event id early
        if not token.isprintable():
            raise ApiError(400, "bad-value", f"{token[:40]!a} is not a valid token")
        with self._replies.waiting_slot():
            if self._router.reaches():
                call = await self._router.find(token, asyncio.get_running_loop().time() + ASK_SECONDS)
            else:
                answer = await self._of_leader(request, f"/v1/streams/{quote(token, safe='')}?wait=0s", ASK_SECONDS)
                if answer.status != 200:
                    return answer
                call = document_of(answer)
        require_agent(request, call["agent"])
        return await self.serve(request, call["agent"], call["message"], wait_wanted(request))

    async def by_message(self, request: web.Request) -> web.StreamResponse:
        """Stream the items of the call with this message id, followed by its reply. Only the agent's host is queried.

        Returns:
            [Server-sent events](docs/reference/long-turns.md#live-streams-over-http). With ``wait``:
            `StreamRequests.stream_page`.
        """
        agent = checked_agent(request.match_info["agent"])
        message = request.match_info["message"]
        if not re.fullmatch("[0-9a-f]{32}", message):
            raise ApiError(400, "bad-value", f"{message[:40]!a} is not a valid message id")
        return await self.serve(request, agent, message, wait_wanted(request))

    async def serve(self, request: web.Request, agent: str, message: str, wait: float | None) -> web.StreamResponse:
        """Answer with one page, or without `wait` with all events.

        Query:
            raw: 1: items and the reply in the participants' wire encoding, as base64.
            called: The call's token. An alert names it if a rollback undoes the call.
            once: 1: the call had no token, so its agent need not keep the reply any longer.
        """
        raw = query_flag(request, "raw")
        called = request.query.get("called", "")
        once = query_flag(request, "once")
        call = _Call(agent, message, raw, called, once)
        after = last_id(request)
        if after == _END:
            return web.Response(status=204)
        if wait is not None:
            if self._pages >= PAGES_WAITING_MAX:
                text = f"{PAGES_WAITING_MAX} clients are already waiting for stream pages"
                raise ApiError(429, "overloaded", text, "try again", headers={"Retry-After": "1"})
            self._pages += 1
            try:
                return await self.stream_page(request, call, after, wait)
            finally:
                self._pages -= 1
        with self._replies.waiting_slot():
            first = await self._page_or_error(request, call, after, 0)
            if first.status in {404, 421}:
                return first
            response = events_response()
            with suppress(ConnectionError, TimeoutError):  # the client reconnects with its Last-Event-ID
                await response.prepare(request)
                while after != _END and not self._router.closed:
                    if self._router.reaches(call.agent):
                        after = await self._follow(request, response, call, after)
                    elif was_forwarded(request) or not self._router.relays:
                        break
                    else:
                        after = await self._relay(request, response, call, after)
            return response

    async def _relay(self, request: web.Request, response: web.StreamResponse, call: _Call, after: str) -> str:
        """Relay the leader's events while this coordinator is a follower. Returns the last event id."""
        router = self._router
        loop = asyncio.get_running_loop()
        path = f"/v1/agents/{quote(call.agent, safe='')}/streams/{call.message}"
        path += f"?raw={call.raw:d}&once={call.once:d}&called={quote(call.called, safe='')}"
        written = loop.time()
        while not router.reaches(call.agent) and not router.closed:
            upstream = router.forward.events(request, f"{path}&after={after}", KEEPALIVE_SECONDS + GRACE_SECONDS)
            try:
                async with aclosing(upstream):
                    async for frames in upstream:
                        await write_events(response, frames)
                        ids = re.findall(rb"(?m)^id: (.*)$", frames)
                        written = loop.time()
                        after = ids[-1].decode() if ids else after
            except ApiError as error:
                await write_events(response, _frame(_failed(error)))
                return _END
            if after == _END:
                break
            if loop.time() - written >= KEEPALIVE_SECONDS:
                await write_events(response, _KEEPALIVE)
                written = loop.time()
            await asyncio.sleep(PAUSE_SECONDS + self._pace.wait(loop.time()))
        return after

    async def _follow(self, request: web.Request, response: web.StreamResponse, call: _Call, after: str) -> str:
        """Write events while the agent is reached from here. Returns the id of the last one."""
        reply = asyncio.create_task(self._end(call), name="reply to a stream")
        page: asyncio.Task[web.Response] | None = None
        loop = asyncio.get_running_loop()
        failed_reads = 0
        written = loop.time()
        try:
            while self._router.reaches(call.agent) and not self._router.closed:
                ended = reply.done()
                page = asyncio.create_task(self._page_or_error(request, call, after, 0 if ended else KEEPALIVE_SECONDS))
                await asyncio.wait({page} if ended else {page, reply}, return_when=asyncio.FIRST_COMPLETED)
                if page.cancel():
                    continue
                reached = page.result().status == 200
                events = document_of(page.result())["events"] if reached else []
                failed_reads += ended and not reached
                # Send the reply only after a page requested after it was empty, so that no item is skipped.
                if ended and not events and (reached or failed_reads >= _LAST_READS_MAX):
                    await write_events(response, _frame(reply.result()))
                    return _END
                if events or loop.time() - written >= KEEPALIVE_SECONDS:
                    await write_events(response, b"".join(map(_frame, events)) or _KEEPALIVE)
                    after = events[-1]["id"] if events else after
                    written = loop.time()
                if not reached:
                    await asyncio.sleep(PAUSE_SECONDS)
        finally:
            reply.cancel()
            if page is not None:
                page.cancel()
        return after

    async def _end(self, call: _Call) -> dict[str, Any]:
        """Wait for the call's outcome and return it as the final event."""
        while True:
            end = asyncio.get_running_loop().time() + ASK_SECONDS
            try:
                answer = await self._replies.reply(
                    call.agent, call.message, end, raw=call.raw, called=call.called, once=call.once
                )
            except ApiError as error:
                return _failed(error)
            if answer.status == 200:
                document = document_of(answer)
                return {"id": _END, "event": "reply", "data": document["reply"], "warning": document["warning"]}
            if not self._router.reaches(call.agent):
                await asyncio.sleep(PAUSE_SECONDS)

    async def _page_or_error(self, request: web.Request, call: _Call, after: str, seconds: float) -> web.Response:
        try:
            return await self.stream_page(request, call, after, seconds)
        except ApiError as error:
            return error_answer(error)

    async def stream_page(self, request: web.Request, call: _Call, after: str, seconds: float) -> web.Response:
        """The next events, once there are some or the time is up. The reply is not among them."""
        if not self._router.reaches(call.agent):
            if pause := self._pace.wait(asyncio.get_running_loop().time()):
                await asyncio.sleep(pause)
            path = f"/v1/agents/{quote(call.agent, safe='')}/streams/{call.message}"
            query = f"wait={round(seconds * 1000)}ms&after={after}&raw={call.raw:d}"
            return await self._of_leader(request, f"{path}?{query}", seconds)
        self._router.require_host(call.agent)
        listener = Listener(call.agent, bytes.fromhex(call.message), after, call.raw, waits=seconds > 0)
        events = await self._router.read(listener, seconds)
        if events is None:
            text = f"the participant of {call.agent} is unavailable or starting"
            raise ApiError(503, "not-connected", text, "try again", headers={"Retry-After": "1"})
        return json_answer(
            {
                "agent": call.agent,  # its id
                "message": call.message,  # the id of the call's message
                "events": events,  # each with id, event and data
            }
        )

    async def _of_leader(self, request: web.Request, path: str, seconds: float) -> web.Response:
        forward = self._router.forward
        return await forward.pass_on(request, seconds_max=seconds + ASK_SECONDS, path=path, lasting=True, reads=True)


def last_id(request: web.Request) -> str:
    """Return the id of the last event that the client received.

    Query:
        after: Only events after the one with this id. The ``Last-Event-ID`` header takes precedence.
    """
    event_id = request.headers.get("Last-Event-ID") or request.query.get("after", "")
    if event_id not in {"", _END} and not EVENT_ID.fullmatch(event_id):
        raise ApiError(400, "bad-value", f"{event_id[:60]!a} is not a valid event id", "omit it to read from the start")
    return event_id


def document_of(answer: web.Response) -> dict[str, Any]:
    """Decode the JSON body of a response."""
    assert isinstance(answer.body, bytes), "answers are made of bytes"
    return dict(json.loads(answer.body))


def _failed(error: ApiError) -> dict[str, Any]:
    return {"id": _END, "event": "failed", "data": document_of(error_answer(error))["error"]}


def _frame(event: dict[str, Any]) -> bytes:
    # ASCII JSON on one line: nothing in it can end the field or the event.
    fields = f"id: {event['id']}\nevent: {event['event']}\ndata: {json.dumps(event['data'])}\n"
    if warning := event.get("warning"):
        fields += f"warning: {json.dumps(warning)}\n"  # a client that does not know a field skips it
    return f"{fields}\n".encode()
