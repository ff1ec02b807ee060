"""`Participant.call`: takes the message as input, and waits for the reply wherever the agent is.

Channels lead only to agents. So the reply of an agent at another participant is fetched over the coordinators' API.
Only an agent's host knows its current turn, so orders to cancel and input with ``when_busy`` go there that way, too.
"""

from __future__ import annotations

import asyncio
import base64
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, urlsplit

from participant.agents.calls.answer_types import schema_of
from participant.agents.calls.answers import failure_sentence, value_of
from participant.agents.calls.errors import CallCancelled, CallFailed, CallTimeout
from participant.agents.cancelling import WhenBusy, check_when_busy
from participant.agents.steps.rules import nanoseconds
from participant.logs.inputs import check_token
from participant.runtime.base.part import Part
from participant.runtime.control.connection import ControlClient
from participant.runtime.outside.input_log import Taken
from participant.runtime.outside.listener import events_of
from participant.runtime.outside.replies import Outcome
from participant.state.fields import TURN_CONTEXT
from protocol.calls import ANSWERED, CANCELLED, ELSEWHERE, FAILED, NO_REPLY, PENDING, decode_answer
from protocol.errors import LocalProtocolError, Overloaded, Refused, describe
from protocol.ids import MessageId, agent_id
from protocol.streams import Pace

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    import aiohttp

    from participant.agents.streaming import Event
    from participant.runtime.control.connection import Control
    from participant.runtime.core import Core
    from participant.runtime.outside.input_gate import InputGate
    from participant.runtime.outside.replies import Replies
    from participant.runtime.outside.streams import Streams


_WAIT_SECONDS: Final = 10
"""One wait. After it a coordinator that has gone silent is given up, and the next one is asked."""
_PAUSE_SECONDS: Final = 0.2
_WHY_SECONDS: Final = 1
"""After a timeout, another participant is asked so long for the cause."""
_POST_SECONDS: Final = 30
"""So long an agent's host is looked for. That covers an election, and the restart of a participant."""
_CONNECTIONS_MAX: Final = 256


class OutsideCaller(Part):
    """The calls that the program of one participant makes.

    Args:
        core: See `Core`.
        gate: Takes the message of a call.
        replies: Has the replies of the agents here.
        streams: Has what is streamed for the calls to them.
        control: Knows the coordinators' addresses.
        token: For the coordinators' API.
    """

    def __init__(
        self, core: Core, *, gate: InputGate, replies: Replies, streams: Streams, control: Control, token: str
    ) -> None:
        self._core = core
        self._gate = gate
        self._replies = replies
        self._streams = streams
        self._pace = Pace()
        self._control = control
        self._token = token
        self._sessions: dict[bool, aiohttp.ClientSession] = {}
        """Streams have connections of their own. Otherwise the waits for their replies could take them all."""
        self._coordinator = 0

    async def take(self, agent: str, message: object, token: str, when_busy: WhenBusy, *, call: bool = False) -> Taken:
        """See `Participant.ingest`."""
        if when_busy != "wait":
            check_when_busy(when_busy)
            if await self._is_elsewhere(agent):
                name, version, body = self._gate.encoded(message)
                document = {"type": name, "version": version, "encoded": base64.b64encode(body).decode(), "call": call}
                document |= {"token": token, "when_busy": when_busy}
                found = await self._post(agent, "messages", document, repeatable=bool(token))
                return Taken(MessageId(bytes.fromhex(found["message"])), found["position"], found["duplicate"])
        return await self._gate.take(agent, message, token, call=call, when_busy=when_busy)

    async def cancel(self, agent: str, token: str | None) -> bool:
        """See `Participant.cancel`."""
        if token is not None:
            check_token(token)  # an empty one must not hit whatever runs
        elsewhere = await self._is_elsewhere(agent)
        # An input for an agent without a host waits here, and the order follows it.
        if elsewhere and (token is None or self._core.machine.router.reaches(agent)):
            body = {} if token is None else {"token": token}
            return bool((await self._post(agent, "cancel", body, repeatable=token is not None))["cancelled"])
        return bool(await self._gate.cancel(agent, token or ""))

    async def call(
        self,
        agent: str,
        message: object,
        *,
        token: str,
        seconds: float | None,
        wanted: object,
        when_busy: WhenBusy,
        told: Callable[[bytes], None] | None = None,
    ) -> Any:  # noqa: ANN401 - any type
        """See `Participant.call`. `told` gets the id of the message when that is taken."""
        core = self._core
        turn = TURN_CONTEXT.get(None)
        if turn is not None and not turn.closed and getattr(turn, "host", None) in core.roster.hosts:
            raise LocalProtocolError("participant.call inside of a turn would be repeated with it: use ctx.call")
        if seconds is not None:
            nanoseconds(seconds, "call")
        if wanted is not None:
            schema_of(wanted)
        again = "Call again with the same token" if token else "With token=... you could ask for the reply again"
        outcome, taken = Outcome(PENDING, reason=f"{core.id} is no member yet"), None
        try:
            async with asyncio.timeout(seconds):
                await core.lifetime.wait(core.lifetime.member)
                self._demand_way(agent)
                outcome = Outcome(PENDING)
                while outcome.state == PENDING and not core.lifetime.ended.is_set():
                    if taken is None and (read := await self._read(agent, message)) is not None:
                        outcome, again = read, "It is a read, so you can just call again"
                        continue
                    if taken is None:
                        taken = await self.take(agent, message, token, when_busy, call=True)
                        if told is not None:
                            told(taken.id)
                    found = await self._replies.wait(
                        agent, taken.id, _WAIT_SECONDS, new=not taken.duplicate, token=token
                    )
                    outcome = await self._fetch(agent, taken.id, token) if found.state == ELSEWHERE else found
        except TimeoutError:
            failed = "" if taken is None else await self._last_error(agent, taken.id, token)
            why = failed or outcome.reason or "`cleancut status` says what holds it up"
            raise CallTimeout(f"{agent} has not answered within {seconds:g} s: {why}. {again}") from None
        if outcome.state == PENDING:
            core.lifetime.check()
            raise Refused("ended", f"{core.id} has ended before {agent} has answered. {again}")
        if outcome.answer is None:
            raise (CallCancelled if outcome.state == CANCELLED else CallFailed)(outcome.reason)
        if taken is not None and not token:
            self._replies.arrived(agent, outcome.answer, surely=True)
        return value_of(outcome.answer, agent, wanted=wanted, request=type(message), module="__main__")

    async def _read(self, agent: str, message: object) -> Outcome | None:
        """Try to answer a call as a read. None: it is none. A pending one is to be tried again."""
        reads, router = self._gate.reads, self._core.machine.router
        if not reads.may_be_read(agent, type(message)):
            return None
        name, version, body = self._gate.encoded(message)
        is_read = reads.is_read(agent, name, version, type(message))
        if is_read is False or (is_read is None and not router.reaches(agent)):
            return None
        reason = f"{agent} is between two hosts"
        if self._is_here(agent):
            if (answer := await reads.answer(reads.request(agent, name, version, body))) is not None:
                failed = Outcome(FAILED, reason=failure_sentence(agent, b"", answer.reason, read=True))
                return Outcome(ANSWERED, answer) if answer.value or answer.error else failed
        else:
            document = {"type": name, "version": version, "encoded": base64.b64encode(body).decode(), "read": True}
            try:
                found = await self._post(agent, "messages", document, repeatable=True, seconds=0)
            except (Overloaded, Refused) as error:
                code, reason = getattr(error, "code", ""), str(error)
                if code == "read-failed":
                    return Outcome(FAILED, reason=reason)
                if code == "not-a-read":
                    reads.told(agent, name, is_read=False)
                if code == "not-a-read" or is_read is None:
                    return None
                self._coordinator += 1
            else:
                reads.told(agent, name, is_read=True)
                return Outcome(ANSWERED, decode_answer(base64.b64decode(found["reply"])))
        await asyncio.sleep(_PAUSE_SECONDS)
        return Outcome(PENDING, reason=reason)

    async def _last_error(self, agent: str, request: bytes, token: str) -> str:
        if self._is_here(agent):
            return self._replies.last_error(agent, request)
        with suppress(TimeoutError, Refused):
            async with asyncio.timeout(_WHY_SECONDS):
                outcome = await self._fetch(agent, request, token, seconds=0)
                return outcome.reason
        return ""

    async def read_stream(self, agent: str, request: bytes, after: str, seconds: float) -> list[Event] | None:
        """The next events of a call's stream, wherever it is. None: the agent's host was not reached."""
        if self._is_here(agent) or not isinstance(self._control, ControlClient) or self._core.lifetime.ended.is_set():
            return await self._streams.read(agent, request, after, seconds)
        import aiohttp

        if pause := self._pace.wait(asyncio.get_running_loop().time()):
            await asyncio.sleep(pause)
        if self._core.lifetime.ended.is_set():
            return None
        chosen, (session, url) = self._coordinator, self._way(agent, streams=True)
        query = {"wait": f"{round(seconds * 1000)}ms", "raw": "1", "after": after}
        with suppress(TimeoutError, aiohttp.ClientError, ValueError):
            async with session.get(f"{url}/streams/{request.hex()}", params=query, allow_redirects=False) as response:
                if response.status == 200:
                    return events_of((await response.json())["events"])
        self._coordinator = chosen + 1
        await asyncio.sleep(_PAUSE_SECONDS)
        return None

    async def _is_elsewhere(self, agent: str) -> bool:
        agent_id(agent)
        await self._core.lifetime.wait(self._core.lifetime.member)
        return not self._is_here(agent)

    def _is_here(self, agent: str) -> bool:
        return agent in self._core.machine.router.shards or self._core.roster.get(agent) is not None

    def _demand_way(self, agent: str) -> None:
        if not isinstance(self._control, ControlClient) and not self._is_here(agent):
            raise Refused("no-agent", f"{self._core.id} does not host {agent!r:.200}, and can call only its own agents")

    async def _post(
        self, agent: str, path: str, body: Mapping[str, object], *, repeatable: bool, seconds: float = _POST_SECONDS
    ) -> dict[str, Any]:
        """Give something to an agent's host. Unless it is `repeatable`, it is sent again only if it cannot have arrived."""
        import aiohttp

        loop = asyncio.get_running_loop()
        end = loop.time() + seconds
        while True:
            self._core.lifetime.check()
            session, url = self._way(agent)
            try:
                async with session.post(f"{url}/{path}", json=body, allow_redirects=False) as response:
                    status, document = response.status, await response.json()
            except (TimeoutError, aiohttp.ClientError, ValueError) as error:
                reason = f"coordinator {urlsplit(url).netloc}: {describe(error)}"
                not_sent = isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError)
            else:
                if "error" not in document:
                    return dict(document)
                code, reason = document["error"]["code"], document["error"]["message"]
                not_sent = status == 503 and code != "leader-unreachable"
                if status < 500:
                    raise Overloaded(reason) if code == "overloaded" else Refused(code, reason)
            if not (not_sent or repeatable) or loop.time() >= end:
                raise Refused("not-reached" if not_sent else "unknown-outcome", f"no answer for {agent}: {reason}")
            self._coordinator += 1
            await asyncio.sleep(_PAUSE_SECONDS)

    def _way(self, agent: str, *, streams: bool = False) -> tuple[aiohttp.ClientSession, str]:
        """The session, and the agent's URL at the coordinator that is to be asked."""
        import aiohttp

        self._demand_way(agent)
        control = self._control
        assert isinstance(control, ControlClient), "checked just now"
        if streams not in self._sessions:
            self._sessions[streams] = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=0 if streams else _CONNECTIONS_MAX, ssl=control.tls or True),
                headers={"Authorization": f"Bearer {self._token}"},
                timeout=aiohttp.ClientTimeout(sock_connect=2, sock_read=_WAIT_SECONDS + 5),
            )
        address = urlsplit(control.urls[self._coordinator % len(control.urls)])
        scheme = "https" if address.scheme in {"https", "wss"} else "http"
        return self._sessions[streams], f"{scheme}://{address.netloc}/v1/agents/{quote(agent, safe='')}"

    async def _fetch(self, agent: str, request: bytes, token: str, seconds: int = _WAIT_SECONDS) -> Outcome:
        """Ask one coordinator. If that does not help, the outcome is pending, with the reason."""
        import aiohttp

        self._demand_way(agent)
        if self._core.lifetime.ended.is_set():
            return Outcome(PENDING)
        chosen, (session, url) = self._coordinator, self._way(agent)
        try:
            query = {"wait": f"{seconds}s", "raw": "1", "called": token, "once": "0" if token else "1"}
            async with session.get(f"{url}/replies/{request.hex()}", params=query, allow_redirects=False) as response:
                document = await response.json()
        except (TimeoutError, aiohttp.ClientError, ValueError) as error:
            reason = f"coordinator {urlsplit(url).netloc}: {describe(error)}"
        else:
            if document.get("state") == ANSWERED:
                return Outcome(ANSWERED, decode_answer(base64.b64decode(document["reply"])))
            if document.get("state") == PENDING:
                return Outcome(PENDING, reason=document.get("last_error") or "")
            refusal = document.get("error", {})
            reason = refusal.get("message", f"status {response.status}")
            if refusal.get("code") == "call-cancelled":
                return Outcome(CANCELLED, reason=reason)
            if refusal.get("code") in {"call-failed", NO_REPLY}:
                return Outcome(FAILED, reason=reason)
        self._coordinator = chosen + 1
        await asyncio.sleep(_PAUSE_SECONDS)
        return Outcome(PENDING, reason=reason)

    async def close(self) -> None:
        """See `Part`."""
        for session in list(self._sessions.values()):
            await session.close()
