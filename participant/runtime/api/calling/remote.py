"""Input, replies and streams of an agent in another process, as requests to its host or the coordinators."""

from __future__ import annotations

import asyncio
import base64
import json
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import quote

from participant.agents.streaming import Event
from participant.runtime.api.calling.api_link import WAIT_SECONDS
from participant.runtime.api.calling.retry_queue import new_backoff
from participant.runtime.api.ingress.input_log import Taken, TakenInVain
from participant.runtime.api.ingress.replies import Outcome
from participant.runtime.base.news import News
from protocol.calls import ANSWERED, CANCELLED, FAILED, NO_REPLY, PENDING, decode_answer
from protocol.errors import Overloaded, Refused, SnapshotError
from protocol.ids import MessageId
from protocol.streams import ITEM, whole_events

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.runtime.api.calling.api_link import ApiLink
    from participant.runtime.base.backoff import Backoff
    from protocol.headers import Headers

_ENDS: Final = {"call-cancelled": CANCELLED, "call-failed": FAILED, "read-failed": FAILED, NO_REPLY: FAILED}
_LOOK_SECONDS: Final = 1.0
"""A participant that listens looks so often whether the agent has come to it, or it has ended itself."""
_LAST_READ_SECONDS: Final = 0.2
_DIAGNOSIS_SECONDS: Final = 0.5
_NEVER: Final = frozenset({"wrong-token", "wrong-role", "bad-value"})
"""Refusals that waiting does not mend."""


class Awaited(NamedTuple):
    """A call that is taken, and has had no reply in time."""

    id: bytes
    """Of its message."""


class Remote:
    """The requests of one call to one agent."""

    def __init__(self, link: ApiLink, agent: str) -> None:
        self.link = link
        self.agent = agent
        self.path = f"agents/{quote(agent, safe='')}"
        self._backoff: Backoff | None = None
        """None unless the last request has failed."""
        self._diagnosis: asyncio.Task[None] | None = None
        self.last_error = ""
        """What keeps the call from its reply, as far as `diagnose_before` has learned it."""

    async def post(
        self,
        encoded: tuple[str, int, bytes],
        *,
        seconds: float | None,
        wait: float = 0,
        once: bool = False,
        headers: Headers = (),
        **settings: str | bool,
    ) -> Taken | Outcome | Awaited:
        """Give the agent a message. A read has its outcome at once.

        With `wait`, the same request waits so long for the reply of a call. A second attempt does not: if too many wait
        already, the input must still get in, since it may be what they wait for. `once`: nobody else knows the token.
        """
        name, version, body = encoded
        document: dict[str, object] = {"type": name, "version": version, "encoded": base64.b64encode(body).decode()}
        document |= {**settings, "headers": dict(headers)} if headers else settings
        repeatable = bool(settings.get("token") or settings.get("read"))
        query = {"wait": f"{wait * 1000:.0f}ms", "raw": "1", "once": f"{once:d}"} if wait else None
        try:
            found = await self.link.ask(
                "POST",
                f"{self.path}/messages",
                agent=self.agent,
                first_query=query,
                body=document,
                repeatable=repeatable,
                brief=repeatable,
                seconds=seconds,
            )
        except Refused as error:
            if error.code not in _ENDS:
                raise
            return Outcome(_ENDS[error.code], reason=str(error))
        if found.get("state") == PENDING:
            return Awaited(bytes.fromhex(found["message"]))
        if "position" not in found:
            return _answered(found["reply"])
        taken = Taken(MessageId(bytes.fromhex(found["message"])), found["position"], found["duplicate"])
        if found["dead_letter"]:
            taken = TakenInVain(*taken)
            taken.dead_letter = found["dead_letter"]
        return taken

    async def cancel(self, token: str | None, seconds: float | None) -> bool:
        body = {} if token is None else {"token": token}
        found = await self.link.ask(
            "POST", f"{self.path}/cancel", agent=self.agent, body=body, repeatable=bool(body), seconds=seconds
        )
        return bool(found["cancelled"])

    async def reply(self, request: bytes, token: str, seconds: int = WAIT_SECONDS) -> Outcome:
        """Ask once how a call stands. If that does not help, the outcome is pending, with the reason."""
        query = {"wait": f"{seconds}s", **_query(token)}
        try:
            found = await self.link.ask("GET", f"{self.path}/replies/{request.hex()}", agent=self.agent, query=query)
        except (Overloaded, Refused) as error:
            return await self.after_refusal(error)
        self.reached()
        if found["state"] == ANSWERED:
            return _answered(found["reply"])
        return Outcome(PENDING, reason=found.get("last_error") or "")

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
            found = await self.link.ask("GET", path, agent=self.agent, query={"wait": "0s", **_query(token or "-")})
        except SnapshotError as error:
            self.last_error = str(error)
        else:
            self.last_error = found.get("last_error") or ""

    def close(self) -> None:
        """The call has ended."""
        if self._diagnosis is not None:
            self._diagnosis.cancel()

    def reached(self) -> None:
        """A request has been answered."""
        if self._backoff is not None:
            self._backoff = None
            self.link.recovered()

    async def after_refusal(self, error: Overloaded | Refused) -> Outcome:
        """What a refusal means for a call that was taken. If that is still pending, this pauses."""
        code = getattr(error, "code", "")
        if code in _NEVER:
            raise error
        if code not in _ENDS:
            self._backoff = self._backoff or new_backoff()
            await self.link.pause(self._backoff.next())
        return Outcome(_ENDS.get(code, PENDING), reason=str(error))


class Feed:
    """The server-sent events of one call. One connection brings its items as they come, and then its reply.

    Little is read ahead, so a slow listener fills no memory here.
    """

    def __init__(self, remote: Remote, token: str) -> None:
        self._remote = remote
        self._token = token
        self._batches: asyncio.Queue[list[Event]] = asyncio.Queue(1)
        self._following: asyncio.Task[Outcome] | None = None
        self._begun = asyncio.Event()
        self._after = ""
        self._news = News()

    async def read(self, request: bytes, after: str, seconds: float, news: News) -> list[Event] | None:
        """See `Stream`. The wait may be cancelled, and nothing is lost."""
        if self._following is None or after != self._after:
            self.close()  # some items may have been read in another way
            self._batches, self._after = asyncio.Queue(1), after
            self._following = asyncio.create_task(self._follow(request, after), name="stream of an agent elsewhere")
            self._following.add_done_callback(lambda task: task.cancelled() or task.exception())
            self._begun.set()
        if self._batches.empty():
            if not seconds and self._following.done():
                return []
            self._news = news
            await news.wait(seconds or _LAST_READ_SECONDS)
        if self._batches.empty():
            return None
        events = self._batches.get_nowait()
        self._after = events[-1].id
        return events

    async def reply(self) -> Outcome:
        """As `Remote.reply`, while somebody calls `read`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_LOOK_SECONDS):
                await self._begun.wait()
        if (following := self._following) is not None:
            await asyncio.wait({following}, timeout=_LOOK_SECONDS)
            if following.done() and not following.cancelled():
                return following.result()
        return Outcome(PENDING, reason=self._remote.link.trouble)

    def close(self) -> None:
        """Hang up."""
        if self._following is not None:
            self._following.cancel()
            self._following = None
            self._begun.clear()

    async def _follow(self, request: bytes, after: str) -> Outcome:
        remote, outcome = self._remote, Outcome(PENDING)
        while outcome.state == PENDING:
            path, query = f"{remote.path}/streams/{request.hex()}", {"after": after, **_query(self._token)}
            try:
                async with remote.link.open("GET", path, agent=remote.agent, query=query) as response:
                    remote.reached()
                    buffer, last = bytearray(), None
                    async for piece in response.content.iter_any():
                        frames = whole_events(buffer, piece).split(b"\n\n")
                        events = [_event(frame) for frame in frames if frame.startswith(b"id")]
                        if events and events[-1].name in {"reply", "failed"}:
                            last = events.pop()
                        if events:
                            await self._batches.put(events)
                            self._news.tell()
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


def _query(token: str) -> dict[str, str]:
    return {"raw": "1", "called": token, "once": "0" if token else "1"}


def _answered(reply: str) -> Outcome:
    return Outcome(ANSWERED, decode_answer(base64.b64decode(reply)))


def _event(frame: bytes) -> Event:
    fields: Mapping[str, str] = dict(line.partition(": ")[::2] for line in frame.decode().split("\n"))
    data: Any = json.loads(fields["data"])
    if fields["event"] == ITEM:
        data = data["type"], base64.b64decode(data["value"])
    return Event(fields["id"], fields["event"], data)
