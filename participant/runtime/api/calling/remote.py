"""Sends input to an agent in another process, and fetches its replies and streams, over the HTTP API."""

from __future__ import annotations

import asyncio
import base64
import json
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import quote

from participant.agents.streaming import Event
from participant.runtime.api.calling.api_link import WAIT_SECONDS, ApiLink
from participant.runtime.api.calling.retry_queue import new_backoff
from participant.runtime.api.ingress.input_log import DeadLetterReceipt, Taken
from participant.runtime.api.ingress.replies import Outcome
from participant.runtime.base.notifier import Notifier
from protocol.calls import ANSWERED, CANCELLED, FAILED, FOLLOW_TYPE, NO_REPLY, PENDING, decode_answer
from protocol.errors import Overloaded, Refused, SnapshotError
from protocol.ids import MessageId
from protocol.streams import ITEM, take_complete_events

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.runtime.base.backoff import JitteredBackoff
    from protocol.headers import Headers

_TERMINAL_STATES: Final = {"call-cancelled": CANCELLED, "call-failed": FAILED, "read-failed": FAILED, NO_REPLY: FAILED}
_POLL_SECONDS: Final = 1.0
"""How often a streaming caller checks whether the agent has moved to its own participant, or that has stopped."""
_LAST_READ_SECONDS: Final = 0.2
_DIAGNOSIS_SECONDS: Final = 0.5
_PERMANENT_ERRORS: Final = frozenset({"wrong-token", "wrong-role", "bad-value"})
"""Error codes that a retry cannot fix."""


class PendingCall(NamedTuple):
    """A call that was accepted but not answered within the request's wait."""

    id: bytes
    """The id of the call's message."""


class Remote:
    """The requests of one call to one agent."""

    def __init__(self, link: ApiLink, agent: str) -> None:
        self.link = link
        self.agent = agent
        self.path = f"agents/{quote(agent, safe='')}"
        self._backoff: JitteredBackoff | None = None
        """None unless the last request has failed."""
        self._diagnosis: asyncio.Task[None] | None = None
        self.last_error = ""
        """What is delaying the reply, as fetched by `diagnose_before`."""

    async def post(
        self,
        encoded: tuple[str, int, bytes],
        *,
        seconds: float | None,
        wait: float = 0,
        once: bool = False,
        headers: Headers = (),
        **settings: str | bool,
    ) -> Taken | Outcome | PendingCall:
        """Send the agent a message. A read-only call returns its outcome immediately.

        The first attempt waits `wait` seconds for the reply. Retries do not wait: the host limits waiting requests,
        and this input may be what they are waiting for. `once` means that no other caller knows the idempotency key.
        """
        name, version, body = encoded
        document: dict[str, object] = {"type": name, "version": version, "encoded": base64.b64encode(body).decode()}
        document |= {**settings, "headers": dict(headers)} if headers else settings
        repeatable = bool(settings.get("token") or settings.get("read"))
        query = {"wait": f"{wait * 1000:.0f}ms", "raw": "1", "once": f"{once:d}"} if wait else None
        try:
            response = await self.link.ask(
                "POST",
                f"{self.path}/messages",
                agent=self.agent,
                first_query=query,
                body=document,
                repeatable=repeatable,
                brief=repeatable and name != FOLLOW_TYPE,
                seconds=seconds,
            )
        except Refused as error:
            if error.code not in _TERMINAL_STATES:
                raise
            return Outcome(_TERMINAL_STATES[error.code], reason=str(error))
        if response.get("state") == PENDING:
            return PendingCall(bytes.fromhex(response["message"]))
        if "position" not in response:
            return _answered(response["reply"])
        taken = Taken(MessageId(bytes.fromhex(response["message"])), response["position"], response["duplicate"])
        if response["dead_letter"]:
            taken = DeadLetterReceipt(taken.id, taken.position, taken.duplicate)
            taken.dead_letter = response["dead_letter"]
        return taken

    async def cancel(self, token: str | None, seconds: float | None) -> bool:
        body = {} if token is None else {"token": token}
        response = await self.link.ask(
            "POST", f"{self.path}/cancel", agent=self.agent, body=body, repeatable=bool(body), seconds=seconds
        )
        return bool(response["cancelled"])

    async def reply(self, request: bytes, token: str, seconds: int = WAIT_SECONDS) -> Outcome:
        """Poll once for a call's outcome. A transient error yields a pending outcome with the reason."""
        query = {"wait": f"{seconds}s", **_query(token)}
        try:
            response = await self.link.ask("GET", f"{self.path}/replies/{request.hex()}", agent=self.agent, query=query)
        except (Overloaded, Refused) as error:
            return await self.after_refusal(error)
        self.reached()
        if response["state"] == ANSWERED:
            return _answered(response["reply"])
        return Outcome(PENDING, reason=response.get("last_error") or "")

    def diagnose_before(self, deadline: float | None, request: bytes, token: str) -> None:
        """Fetch `last_error` shortly before the call times out. Asking afterwards would make it outlive its timeout."""
        if deadline is not None and self._diagnosis is None:
            self._diagnosis = asyncio.create_task(self._diagnose(deadline, request, token), name="diagnose a call")

    async def _diagnose(self, deadline: float, request: bytes, token: str) -> None:
        left = deadline - asyncio.get_running_loop().time()
        await asyncio.sleep(left - min(left / 2, _DIAGNOSIS_SECONDS))
        path = f"{self.path}/replies/{request.hex()}"
        try:
            # With a token the agent keeps the reply, which the call's own request may still fetch.
            response = await self.link.ask("GET", path, agent=self.agent, query={"wait": "0s", **_query(token or "-")})
        except SnapshotError as error:
            self.last_error = str(error)
        else:
            self.last_error = response.get("last_error") or ""

    def close(self) -> None:
        """Cancel the background diagnosis when the call ends."""
        if self._diagnosis is not None:
            self._diagnosis.cancel()

    def reached(self) -> None:
        """Reset the backoff after a successful request."""
        if self._backoff is not None:
            self._backoff = None
            self.link.recovered()

    async def after_refusal(self, error: Overloaded | Refused) -> Outcome:
        """Convert an error to the outcome of an accepted call. Backs off first if the call is still pending."""
        code = getattr(error, "code", "")
        if code in _PERMANENT_ERRORS:
            raise error
        if code not in _TERMINAL_STATES:
            self._backoff = self._backoff or new_backoff()
            await self.link.pause(self._backoff.next())
        return Outcome(_TERMINAL_STATES.get(code, PENDING), reason=str(error))


class Feed:
    """Reads one call's server-sent events: the streamed items and then the reply, on one connection.

    Little is read ahead, so a slow listener fills no memory here.
    """

    def __init__(self, remote: Remote, token: str) -> None:
        self._remote = remote
        self._token = token
        self._batches: asyncio.Queue[list[Event]] = asyncio.Queue(1)
        self._following: asyncio.Task[Outcome] | None = None
        self._begun = asyncio.Event()
        self._after = ""
        self._wakeup = Notifier()

    async def read(self, request: bytes, after: str, seconds: float, wakeup: Notifier) -> list[Event] | None:
        """See `Stream`. The wait may be cancelled, and nothing is lost."""
        if self._following is None or after != self._after:
            self.close()  # some items may have been read in another way
            self._batches = asyncio.Queue(1)
            self._after = after
            self._following = asyncio.create_task(self._follow(request, after), name="stream of an agent elsewhere")
            self._following.add_done_callback(lambda task: task.cancelled() or task.exception())
            self._begun.set()
        if self._batches.empty():
            if not seconds and self._following.done():
                return []
            self._wakeup = wakeup
            await wakeup.wait(seconds or _LAST_READ_SECONDS)
        if self._batches.empty():
            return None
        events = self._batches.get_nowait()
        self._after = events[-1].id
        return events

    async def reply(self) -> Outcome:
        """As `Remote.reply`, while somebody calls `read`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_POLL_SECONDS):
                await self._begun.wait()
        if (following := self._following) is not None:
            await asyncio.wait({following}, timeout=_POLL_SECONDS)
            if following.done() and not following.cancelled():
                return following.result()
        return Outcome(PENDING, reason=self._remote.link.last_failure)

    def close(self) -> None:
        """Close the connection."""
        if self._following is not None:
            self._following.cancel()
            self._following = None
            self._begun.clear()

    async def _follow(self, request: bytes, after: str) -> Outcome:
        remote = self._remote
        outcome = Outcome(PENDING)
        while outcome.state == PENDING:
            path = f"{remote.path}/streams/{request.hex()}"
            query = {"after": after, **_query(self._token)}
            try:
                async with remote.link.open("GET", path, agent=remote.agent, query=query) as response:
                    remote.reached()
                    buffer = bytearray()
                    last = None
                    async for piece in response.content.iter_any():
                        frames = take_complete_events(buffer, piece).split(b"\n\n")
                        events = [_event(frame) for frame in frames if frame.startswith(b"id")]
                        if events and events[-1].name in {"reply", "failed"}:
                            last = events.pop()
                        if events:
                            await self._batches.put(events)
                            self._wakeup.notify()
                            after = events[-1].id
            except (Overloaded, Refused) as error:
                outcome = await remote.after_refusal(error)
                continue
            if last is None:
                await remote.link.pause()  # the server is ending, or the agent has left it
            elif last.name == "failed":
                outcome = await remote.after_refusal(Refused(last.data["code"], last.data["message"]))
            else:
                outcome = _answered(last.data)
        return outcome


def _query(token: str | None) -> dict[str, str]:
    return {"raw": "1", "called": token or "", "once": "0" if token else "1"}


def _answered(reply: str) -> Outcome:
    return Outcome(ANSWERED, decode_answer(base64.b64decode(reply)))


def _event(frame: bytes) -> Event:
    fields: Mapping[str, str] = dict(line.partition(": ")[::2] for line in frame.decode().split("\n"))
    data: Any = json.loads(fields["data"])
    if fields["event"] == ITEM:
        data = data["type"], base64.b64decode(data["value"])
    return Event(fields["id"], fields["event"], data)
