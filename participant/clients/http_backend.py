"""The backend of a `Client` in any process. It uses the HTTP API, and retries through outages."""

from __future__ import annotations

import asyncio
import math
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

import msgspec

from participant.agents.calls.answer_types import schema_of
from participant.agents.calls.answers import value_of
from participant.agents.calls.errors import CallCancelled, CallFailed, CallTimeout
from participant.agents.mailbox.cancelling import check_when_busy
from participant.agents.messaging.messages import MessageRegistry
from participant.agents.steps.rules import nanoseconds
from participant.logs.inputs import check_token
from participant.runtime.api.calling.api_link import NOT_REACHED, UNKNOWN_OUTCOME, ApiLink
from participant.runtime.api.calling.quiet import QUIET_WANTED, until_quiet
from participant.runtime.api.calling.remote import Feed, PendingCall, Remote
from participant.runtime.api.calling.stream import Stream
from participant.runtime.api.calling.task_handle import TaskHandle, http_sender
from participant.runtime.api.ingress.input_log import Taken
from participant.runtime.api.ingress.replies import Outcome
from participant.runtime.base.trace import input_headers
from participant.state.encoding.schema import type_name
from protocol.calls import CANCELLED, PENDING
from protocol.control.tasks import BulkResult, TaskAction
from protocol.errors import ConfigError, Refused, StoreError
from protocol.headers import Headers
from protocol.ids import agent_id
from protocol.limits import BULK_TASKS_SECONDS, CONSULT_ROWS_MAX
from protocol.offline.work import Work
from protocol.task_selection import TaskSelection

if TYPE_CHECKING:
    from participant.clients.backend import InputOptions
    from protocol.control.operator_requests import DecideTurns, ForgetMatching, ListTurns
    from protocol.offline.agent_search import AgentQuery, FoundPage
    from protocol.offline.totals.pages import SharesPage, SharesQuery

_FIRST_WAIT_SECONDS: Final = 1.0
"""How long a call's first request waits for the reply. It is short, so the client soon knows the call was accepted."""
_STORE_SETTINGS: Final = frozenset({"store", "keyring"})
_GRACE_SECONDS: Final = 1.0
"""Extra time for an attempt that is in progress when the timeout expires."""


class HttpBackend:
    """Implements `participant.clients.backend.Backend`. `without_worker` reads an epoch if the API is unreachable."""

    def __init__(
        self, link: ApiLink, without_worker: Callable[[AgentQuery | SharesQuery], Awaitable[object]] | None = None
    ) -> None:
        self.link = link
        self._without_worker = without_worker
        self._registry = MessageRegistry()

    async def ingest(self, agent: str, message: object, options: InputOptions, *, call: bool) -> Taken:
        seconds = options["timeout"]
        async with self._within(seconds, "ingest"):
            taken = await self._post(agent, message, options, _headers(options), seconds=seconds, call=call)
        if not isinstance(taken, Taken):
            raise Refused("bad-message", f"{agent} handles {type_name(message)} as a read and keeps no reply: use call")
        return taken

    async def _post(
        self,
        agent: str,
        message: object,
        options: InputOptions,
        headers: Headers,
        *,
        seconds: float | None,
        call: bool,
        wait: float = 0,
    ) -> Taken | Outcome | PendingCall:
        token = options["token"]
        check_when_busy(options["when_busy"])
        remote = Remote(self.link, agent_id(agent))
        encoded = self._registry.encode(message)
        post = partial(
            remote.post,
            encoded,
            seconds=seconds,
            wait=wait,
            once=not token,
            call=call,
            when_busy=options["when_busy"],
            headers=headers,
        )
        if token:
            return await post(token=check_token(token))
        try:
            result = await post(token=f"client-{secrets.token_hex(16)}")
        except Refused as error:
            if error.code != "no-input-log":
                raise
            return await post()
        return result._replace(duplicate=False) if isinstance(result, Taken) else result

    async def call(self, agent: str, message: object, options: InputOptions, *, answer: object) -> object:
        return await self._call(agent, message, answer, options, _headers(options))

    async def _call(
        self,
        agent: str,
        message: object,
        wanted: object,
        options: InputOptions,
        headers: Headers,
        feed: Feed | None = None,
        on_accepted: Callable[[bytes], None] = lambda _: None,
    ) -> Any:  # noqa: ANN401 - the handler's own type
        token = options["token"]
        seconds = options["timeout"]
        if seconds is not None:
            nanoseconds(seconds, "call")
        if wanted is not None:
            schema_of(wanted)
        remote = Remote(self.link, agent_id(agent))
        request = b""
        outcome = Outcome(PENDING)
        try:
            async with asyncio.timeout(seconds) as limit:
                wait = 0 if feed is not None else min(_FIRST_WAIT_SECONDS, (seconds or math.inf) / 2)
                result = await self._post(agent, message, options, headers, seconds=None, call=True, wait=wait)
                if isinstance(result, Outcome):
                    outcome = result
                else:
                    request = result.id
                    on_accepted(request)
                    remote.diagnose_before(limit.when(), request, token)
                while outcome.state == PENDING:
                    outcome = await (remote.reply(request, token) if feed is None else feed.reply())
        except TimeoutError:
            why = remote.last_error if request else self.link.last_failure
            why = why or outcome.reason or "run `cleancut status` to see what is blocking it"
            again = "Call again with the same token" if token else "With token=... you could ask for the reply again"
            raise CallTimeout(f"{agent} has not answered within {seconds:g} s: {why}. {again}") from None
        finally:
            remote.close()
        if outcome.answer is None:
            raise (CallCancelled if outcome.state == CANCELLED else CallFailed)(outcome.reason)
        return value_of(
            outcome.answer,
            agent,
            wanted=wanted,
            request=type(message),
            module="__main__",
            for_client=True,
        )

    def stream(
        self, agent: str, message: object, options: InputOptions, *, answer: object, item: object, after: str
    ) -> Stream[Any]:
        feed = Feed(Remote(self.link, agent_id(agent)), options["token"])
        call = partial(self._call, agent, message, answer, options, _headers(options), feed)
        return Stream(agent, message, call=call, read=feed.read, close=feed.close, item=item, after=after)

    async def cancel(self, agent: str, token: str | None, seconds: float | None) -> bool:
        async with self._within(seconds, "cancel"):
            return await Remote(self.link, agent_id(agent)).cancel(token, seconds)

    async def list_questions(self, agent: str, before: str, seconds: float | None) -> dict[str, Any]:
        query = {"agent": agent, "limit": str(CONSULT_ROWS_MAX)}
        if before:
            query["before"] = before
        async with self._within(seconds, "questions"):
            return await self.link.ask("GET", "questions", query=query, seconds=seconds)

    async def answer(self, token: str, value: bytes, enums: tuple[str, ...], seconds: float | None) -> dict[str, Any]:
        body: dict[str, object] = {"answer": msgspec.Raw(value)}
        if enums:
            body["enums"] = enums
        async with self._within(seconds, "answer"):
            return await self.link.ask("POST", f"questions/{quote(token)}/answer", body=body, seconds=seconds)

    async def list_tasks(self, query: Mapping[str, str], seconds: float | None) -> dict[str, Any]:
        async with self._within(seconds, "tasks"):
            return await self.link.ask("GET", "tasks", query=query, seconds=seconds)

    async def act_on_tasks(self, action: TaskAction, selection: TaskSelection) -> BulkResult:
        response = await self.link.ask(
            "POST",
            f"tasks/{action}",
            body=msgspec.to_builtins(selection),
            seconds=None,
            slow_seconds=BULK_TASKS_SECONDS,
        )
        return msgspec.convert(response, BulkResult)

    async def list_turns(self, query: ListTurns, seconds: float | None) -> dict[str, Any]:
        filters = {"agent": query.agent, "kind": query.kind, "cause": ",".join(query.causes), "before": query.before}
        given = {name: value for name, value in filters.items() if value} | {"limit": str(query.limit)}
        async with self._within(seconds, "blocked_turns"):
            return await self.link.ask("GET", "blocked-turns", query=given, seconds=seconds)

    async def decide_turns(self, decision: DecideTurns, seconds: float | None) -> dict[str, Any]:
        body = {"turns": decision.turns, "why": decision.why}
        path = f"blocked-turns/{decision.action}"
        async with self._within(seconds, "accept_code" if decision.action == "accept" else "end_turns"):
            # A second request would find no such turns, and report that nothing was done.
            return await self.link.ask("POST", path, body=body, repeatable=False, seconds=seconds)

    async def find_agents(self, query: AgentQuery) -> FoundPage:
        from protocol.offline.agent_search import FoundPage

        return msgspec.convert(await self._read_epoch("agents/find", query), FoundPage)

    async def read_shares(self, query: SharesQuery) -> SharesPage:
        from protocol.offline.totals.pages import SharesPage

        return msgspec.convert(await self._read_epoch("agents/shares", query), SharesPage)

    async def _read_epoch(self, path: str, query: AgentQuery | SharesQuery) -> object:
        try:
            return await self.link.ask("POST", path, body=msgspec.to_builtins(query), brief=True)
        except Refused as error:
            if error.code == "bad-value":
                raise ConfigError(error.setting or "query", error.problem or str(error)) from None
            if error.code not in {NOT_REACHED, UNKNOWN_OUTCOME} or self._without_worker is None:
                raise
            unreached = error
        try:
            page = await self._without_worker(query)
        except (StoreError, ConfigError) as error:
            if isinstance(error, ConfigError) and error.setting not in _STORE_SETTINGS:
                raise
            # Only the workers may have access to the store, and they may be about to return.
            raise Refused(NOT_REACHED, f"{unreached}, and the store cannot be read instead: {error}") from None
        if page is None:
            raise unreached
        return page

    async def forget_agents(self, request: ForgetMatching, seconds: float | None) -> list[str]:
        body: dict[str, object] = {"pattern": request.pattern, "dry_run": request.dry_run}
        if request.ended_ago_ms is not None:
            body["ended_ago_ms"] = request.ended_ago_ms
        async with self._within(seconds, "forget_agents"):
            # A second request could delete new agents with the same names.
            response = await self.link.ask(
                "POST", "agents/forget", body=body, repeatable=request.dry_run, seconds=seconds
            )
        return list(response["agents"])

    async def erase_agents(self, body: Mapping[str, object], seconds: float | None) -> dict[str, Any]:
        async with self._within(seconds, "erase_agents"):
            return await self.link.ask("POST", "agents/erase", body=body, seconds=seconds)

    async def pause(self) -> None:
        await self.link.pause()

    async def close(self) -> None:
        await self.link.close()

    def task(self, token: str) -> TaskHandle:
        return TaskHandle(token, http_sender(self.link))

    async def wait_quiet(self, seconds: float | None, *, timers: bool) -> int:
        return await until_quiet(partial(self._poll_work, timers=timers), seconds)

    async def _poll_work(self, *, timers: bool) -> Work:
        ask = partial(self.link.ask, seconds=None)
        try:
            epoch = (await ask("POST", "epochs", body={"reason": QUIET_WANTED, "wait": True}))["epoch"]
            response = await ask("GET", f"epochs/{epoch}/work", query={"timers": str(int(timers))})
        except Refused as error:
            if error.code not in {"epoch-open", "too-soon", "no-members", "not-ready", "not-committed", "still-open"}:
                raise
            return Work(0, [str(error)])
        return Work(epoch, response["left"], response["inputs"])

    @asynccontextmanager
    async def _within(self, seconds: float | None, operation: str) -> AsyncIterator[None]:
        if seconds is not None:
            nanoseconds(seconds, operation)
        try:
            async with asyncio.timeout(seconds and seconds + _GRACE_SECONDS):
                yield
        except TimeoutError:
            why = self.link.last_failure or "run `cleancut status` to see what is blocking it"
            raise Refused(UNKNOWN_OUTCOME, f"{operation} has no answer after {seconds:g} s: {why}") from None


def _headers(options: InputOptions) -> Headers:
    return input_headers(options["headers"], options["labels"])
