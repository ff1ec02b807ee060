"""Implements `Participant.call`: accepts the message as input and waits for the reply, wherever the agent runs.

Channels only deliver to agents, so a remote agent's reply is fetched over the HTTP API. Cancellations and input with
``when_busy`` also use HTTP, because only the host knows the agent's current turn. A *read* is a call to a read-only
handler, which bypasses the input log and the mailbox.
"""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from participant.agents.calls.answer_types import schema_of
from participant.agents.calls.answers import failure_message, value_of
from participant.agents.calls.errors import CallCancelled, CallFailed, CallTimeout
from participant.agents.mailbox.cancelling import WhenBusy, check_when_busy
from participant.agents.steps.rules import nanoseconds
from participant.logs.inputs import check_token
from participant.runtime.api.calling.api_link import WAIT_SECONDS, ApiLink, Endpoints
from participant.runtime.api.calling.remote import Feed, Remote
from participant.runtime.api.ingress.input_log import Taken
from participant.runtime.api.ingress.replies import Outcome, Replies
from participant.runtime.base.part import Part
from participant.runtime.network.connection.client import Control, ControlClient
from participant.state.fields import TURN_CONTEXT
from protocol.calls import ANSWERED, CANCELLED, ELSEWHERE, FAILED, ONCE, PENDING
from protocol.errors import LocalProtocolError, Overloaded, Refused, not_a_string
from protocol.ids import agent_id

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.streaming import Event
    from participant.runtime.api.ingress.host_api import HostApi
    from participant.runtime.api.ingress.input_gate import InputGate
    from participant.runtime.api.ingress.reads import Reads
    from participant.runtime.api.ingress.streams import Streams
    from participant.runtime.base.notifier import Notifier
    from participant.runtime.shared.core import Core
    from protocol.headers import Headers


_NOT_YET: Final = Outcome(PENDING)
_MAYBE_READ: Final = Outcome(PENDING)
"""Only the agent's host knows whether the message is a read, and it cannot be asked now."""
_PAUSE_SECONDS: Final = 0.2
_ASK_AGAIN_SECONDS: Final = 1
_POST_SECONDS: Final = 30
"""How long to retry reaching an agent's host. This covers an election or a participant restart."""


class ExternalCaller(Part):
    """Makes calls to agents on behalf of the application code that owns this participant.

    Args:
        core: The participant's shared state.
        gate: Accepts a call's message as input.
        replies: Provides the replies of local agents.
        streams: Provides the streams of local agents.
        control: Knows the coordinators' addresses.
        host_api: Knows the other hosts, and the token for the API.
    """

    def __init__(
        self,
        core: Core,
        *,
        gate: InputGate,
        replies: Replies,
        streams: Streams,
        control: Control,
        host_api: HostApi,
        reads: Reads,
    ) -> None:
        self._core = core
        self._gate = gate
        self._reads = reads
        self._replies = replies
        self._streams = streams
        self._control = control
        self._token = host_api.keys.participant_token(core.id)
        # With separate keys a host takes only tickets, and those come with the coordinators' list.
        hosts = None if host_api.keys.separate else lambda plain: host_api.hosts(plain=plain)
        self._link = ApiLink(self.endpoints, hosts=hosts)

    async def take(
        self, agent: str, message: object, token: str, when_busy: WhenBusy, *, call: bool = False, headers: Headers = ()
    ) -> Taken:
        if when_busy != "wait":
            check_when_busy(when_busy)
            if await self._is_elsewhere(agent):
                taken = await self._remote(agent).post(
                    self._gate.encoded(message),
                    seconds=_POST_SECONDS,
                    call=call,
                    token=token,
                    when_busy=when_busy,
                    headers=headers,
                )
                if not isinstance(taken, Taken):
                    raise Refused("a-read", f"{agent} has a read-only handler for this message: omit when_busy")
                return taken
        return await self._gate.take(agent, message, token, call=call, when_busy=when_busy, headers=headers)

    def reject_read(self, agent: str, message: object) -> None:
        """Raise `Refused` if a message is known to be a read, of which no reply is kept."""
        reads = self._reads
        cls = type(message)
        if reads.may_be_read(agent, cls) and reads.is_read(agent, *self._gate.encoded(message)[:2], cls):
            raise Refused("bad-message", f"{agent} handles {cls.__name__} as a read and keeps no reply: use call")

    async def cancel(self, agent: str, token: str | None) -> bool:
        if token is not None:
            check_token(token)  # An empty key must not cancel the current turn.
        elsewhere = await self._is_elsewhere(agent)
        # Input for an agent without a host is queued here, so its cancellation must be queued behind it.
        if elsewhere and (token is None or self._core.machine.router.reaches(agent)):
            return await self._remote(agent).cancel(token, _POST_SECONDS)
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
        headers: Headers = (),
        on_accepted: Callable[[bytes], None] | None = None,
        feed: Feed | None = None,
    ) -> Any:  # noqa: ANN401 - any type
        """See `Participant.call`. `on_accepted` gets the message's id. `feed` supplies a remote agent's reply."""
        core = self._core
        turn = TURN_CONTEXT.get(None)
        if turn is not None and not turn.closed and getattr(turn, "host", None) in core.roster.hosts:
            raise LocalProtocolError("participant.call inside a turn would run again on replay: use ctx.call")
        if seconds is not None:
            nanoseconds(seconds, "call")
        if wanted is not None:
            schema_of(wanted)
        if not isinstance(token, str):
            raise not_a_string("a token", token)
        caller_key = "" if token.startswith(ONCE) else token
        retry_hint = (
            "Call again with the same token" if caller_key else "With token=... you could ask for the reply again"
        )
        outcome = _NOT_YET
        taken = None
        may_be_read = True
        remote: Remote | None = None
        may_retry = True
        try:
            async with asyncio.timeout(seconds) as limit:
                if not core.lifetime.member.is_set():
                    outcome = Outcome(PENDING, reason=f"{core.id} is still starting")
                    await core.lifetime.wait(core.lifetime.member)
                    outcome = _NOT_YET
                while self._reads.awaits_restore(agent, type(message)):
                    outcome = Outcome(PENDING, reason=f"{core.id} is being restored")
                    await asyncio.sleep(_PAUSE_SECONDS)
                core.lifetime.check()
                self._require_route(agent)
                while outcome.state == PENDING and not core.lifetime.ended.is_set():
                    # Until the host reports whether the message is a read, do both: log it as input, so an ordinary
                    # message is durable, and try it as a read, so a read does not queue behind the agent's turns.
                    may_be_read = may_be_read and self._reads.may_be_read(agent, type(message))
                    read = await self._read(agent, message, headers) if may_be_read else None
                    may_be_read = read is not None
                    if read is not None and read is not _MAYBE_READ:
                        outcome = read
                        retry_hint = "It is a read, so you can just call again"
                        continue
                    if taken is None:
                        taken = await self.take(agent, message, token, when_busy, call=True, headers=headers)
                        if on_accepted is not None:
                            on_accepted(taken.id)
                    wait = _ASK_AGAIN_SECONDS if may_be_read else WAIT_SECONDS
                    outcome = await self._replies.wait(agent, taken.id, wait, new=not taken.duplicate, token=token)
                    if outcome.state == ELSEWHERE:
                        remote = remote or Remote(self._link, agent)
                        remote.diagnose_before(limit.when(), taken.id, token)
                        outcome = await self._fetch(remote, taken.id, caller_key, feed, wait)
                        if may_retry and taken.duplicate and outcome.answer and outcome.answer.retryable:
                            # The local log deduplicated this call, but only the host can retry the failed turn.
                            may_retry = False
                            encoded = self._gate.encoded(message)
                            await remote.post(encoded, seconds=_POST_SECONDS, call=True, token=token)
                            outcome = _NOT_YET
                    elif remote is not None:
                        remote.reached()  # The agent has moved here.
        except TimeoutError:
            failed = "" if taken is None else self._last_error(agent, taken.id, remote)
            why = failed or outcome.reason or "run `cleancut status` to see what is blocking it"
            raise CallTimeout(f"{agent} has not answered within {seconds:g} s: {why}. {retry_hint}") from None
        finally:
            if remote is not None:
                remote.close()
        if outcome.state == PENDING:
            core.lifetime.check()
            raise Refused("ended", f"{core.id} has ended before {agent} answered. {retry_hint}")
        if outcome.answer is None:
            raise (CallCancelled if outcome.state == CANCELLED else CallFailed)(outcome.reason)
        if taken is not None and not caller_key and not outcome.answer.read:
            self._replies.arrived(agent, outcome.answer, surely=True)
        return value_of(
            outcome.answer,
            agent,
            wanted=wanted,
            request=type(message),
            module="__main__",
            for_client=True,
        )

    async def _read(self, agent: str, message: object, headers: Headers) -> Outcome | None:
        """Try a call as a read. Returns None if it is not one, and `_MAYBE_READ` if unknown. Retry if it is pending."""
        reads = self._reads
        router = self._core.machine.router
        name, version, body = self._gate.encoded(message)
        is_read = reads.is_read(agent, name, version, type(message))
        if is_read is False:
            return None
        if is_read is None and not router.reaches(agent):
            return _MAYBE_READ
        reason = f"{agent} is moving between hosts"
        if self._is_here(agent):
            try:
                answer = await reads.answer_client(reads.request(agent, name, version, body, headers))
            except Overloaded as error:
                answer = None
                reason = str(error)
            if answer is not None and (answer.value or answer.error):
                return Outcome(ANSWERED, answer)
            if answer is not None:
                return Outcome(FAILED, reason=failure_message(agent, b"", answer.reason, read=True))
        else:
            try:
                outcome = await self._remote(agent).post((name, version, body), seconds=0, read=True, headers=headers)
            except (Overloaded, Refused) as error:
                code = getattr(error, "code", "")
                reason = str(error)
                if code == "not-a-read":
                    reads.record_host_answer(agent, name, is_read=False)
                    return None
                if is_read is None:
                    return _MAYBE_READ
            else:
                reads.record_host_answer(agent, name, is_read=True)
                assert isinstance(outcome, Outcome), "any other message is refused"
                return outcome
        await asyncio.sleep(_PAUSE_SECONDS)
        return Outcome(PENDING, reason=reason)

    def _last_error(self, agent: str, request: bytes, remote: Remote | None) -> str:
        if self._is_here(agent):
            return self._replies.last_error(agent, request)
        return "" if remote is None else remote.last_error

    def feed(self, agent: str, token: str) -> Feed:
        """Create the reader for the stream of a call to a remote agent."""
        return Feed(Remote(self._link, agent), token)

    async def read_stream(
        self, agent: str, feed: Feed, request: bytes, after: str, seconds: float, wakeup: Notifier
    ) -> list[Event] | None:
        """The next events of a call's stream, wherever it is. None: the agent's host was not reached."""
        if self._is_here(agent) or not isinstance(self._control, ControlClient) or self._core.lifetime.ended.is_set():
            feed.close()
            return await self._streams.read(agent, request, after, seconds, wakeup)
        return await feed.read(request, after, seconds, wakeup)

    async def _is_elsewhere(self, agent: str) -> bool:
        agent_id(agent)
        await self._core.lifetime.wait(self._core.lifetime.member)
        return not self._is_here(agent)

    def _is_here(self, agent: str) -> bool:
        return agent in self._core.machine.router.shards or self._core.roster.get(agent) is not None

    def _require_route(self, agent: str) -> None:
        if not isinstance(self._control, ControlClient) and not self._is_here(agent):
            shards = self._core.machine.router.shards
            named = islice((host.id for host in self._core.roster.hosts if host.id not in shards), 10)
            known = ", ".join((*named, *(f"{kind}/NAME" for kind in shards.kinds))) or "none"
            raise Refused("no-agent", f"this program does not host {agent!r:.200}. It has: {known}")

    def _remote(self, agent: str) -> Remote:
        self._core.lifetime.check()
        self._require_route(agent)
        return Remote(self._link, agent)

    @property
    def has_coordinators(self) -> bool:
        """Whether the coordinators are reached over the network, so that there may be other participants."""
        return isinstance(self._control, ControlClient)

    def endpoints(self) -> Endpoints:
        """The coordinators' HTTP API, with this participant's access token."""
        control = self._control
        if not isinstance(control, ControlClient) or self._core.lifetime.ended.is_set():
            raise Refused("ended", f"{self._core.id} has no connection to coordinators")
        addresses = map(urlsplit, control.urls)
        urls = (f"{'https' if url.scheme in {'https', 'wss'} else 'http'}://{url.netloc}" for url in addresses)
        return Endpoints(tuple(urls), self._token, control.tls, workers=control.of_workers)

    async def _fetch(self, remote: Remote, request: bytes, token: str, feed: Feed | None, seconds: int) -> Outcome:
        self._require_route(remote.agent)
        if self._core.lifetime.ended.is_set():
            return Outcome(PENDING)
        if feed is None:
            return await remote.reply(request, token, seconds)
        return await feed.reply()

    async def close(self) -> None:
        await self._link.close()
