"""`Client`: talks to the agents of a program or a cluster from any process."""

from __future__ import annotations

import asyncio
import math
import os
import secrets
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar, overload
from urllib.parse import quote

import msgspec

from participant.agents.calls.answer_types import schema_of
from participant.agents.calls.answers import value_of
from participant.agents.calls.errors import CallCancelled, CallFailed, CallTimeout
from participant.agents.hosting.cancelling import WhenBusy, check_when_busy
from participant.agents.messaging.messages import MessageRegistry
from participant.agents.steps.rules import nanoseconds
from participant.logs.inputs import check_token
from participant.runtime.api.calling.api_link import NOT_REACHED, UNKNOWN_OUTCOME, ApiLink, Endpoints
from participant.runtime.api.calling.quiet import QUIET_WANTED, until_quiet
from participant.runtime.api.calling.remote import Feed, PendingCall, Remote
from participant.runtime.api.calling.stream import Stream
from participant.runtime.api.calling.undo_methods import UndoMethods
from participant.runtime.api.ingress.input_log import Taken
from participant.runtime.api.ingress.replies import Outcome
from participant.runtime.api.ingress.reply_json import model_json
from participant.runtime.base.trace import input_headers
from participant.runtime.execution.steps.settlement import AnswerResult, Question
from participant.runtime.lifecycle.folder_mode.settings import NamedFolder
from participant.state.encoding.schema import type_name
from protocol.calls import CANCELLED, PENDING
from protocol.errors import ConfigError, Refused, Unsavable, describe
from protocol.headers import Headers
from protocol.ids import agent_id
from protocol.keys import ClusterKeys, read_secret, trust
from protocol.lazy import import_quickly
from protocol.limits import CONSULT_ROWS_MAX
from protocol.offline.work import Work
from protocol.postgres_url import read_database
from protocol.settings import bare, read_api_address, read_bool, read_list
from protocol.system.folder import SECRET_NAME, has_data

if TYPE_CHECKING:
    from participant.clients.database_discovery import DatabaseDiscovery

T = TypeVar("T")

_SOCKET: Final = "coordinator.runtime.embedded.api_socket"
"""Loaded by name when it is needed, because the two packages do not import each other."""
_TURN_SECONDS: Final = 5.0
"""How long to wait for a turn to reach a question that is already in the effect ledger, e.g. after a restart."""
_FIRST_WAIT_SECONDS: Final = 1.0
"""How long a call's first request waits for the reply. It is short, so the client soon knows the call was accepted."""
_GRACE_SECONDS: Final = 1.0
"""Extra time for an attempt that is in progress when the timeout expires."""


class Client(UndoMethods):
    """Talks to agents from any process, such as a web worker. `BlockingClient` is the same for threads.

    ::

        async with Client(folder="./chat") as team:
            reply = await team.call("chat/ann", Say("hello"))

    A client has no id, storage or agents, and closing it does not affect the cluster. It connects on first use, so it
    can be created before the program starts and before a fork. Any event loop may use it. Up to their timeouts, its
    methods wait out restarts, leader elections and backpressure.

    Args:
        folder: The folder of a program that runs alone, or of ``cleancut keys init``. It has all other settings.
        database: The workers' PostgreSQL URL; all other settings are read from there. Without `coordinators`, it
            defaults to ``CLEANCUT_DATABASE``, which also overrides a `folder` without data. "" ignores the variable.
        coordinators: ``host:port`` or ``https://host:port`` of each coordinator's API, or the `api` of a program.
        token: From ``cleancut keys token operator``. A participant's token is enough for all but questions.
        ca_file: Authority that has signed the coordinators' ``https://`` certificates.
        direct: Connect directly to each agent's host if it is reachable. If False, always use the coordinators.

    Raises:
        ConfigError: A setting is wrong or missing.
    """

    def __init__(
        self,
        *,
        folder: str | os.PathLike[str] | None = None,
        database: str | None = None,
        coordinators: str | Sequence[str] = (),
        token: str = "",
        ca_file: str | os.PathLike[str] | None = None,
        direct: bool = True,
    ) -> None:
        self._urls = _urls(coordinators)
        self._token = bare(token)
        self._tls = None if ca_file is None else trust("ca_file", ca_file)
        named = None if folder is None else NamedFolder(folder, also_moved=True)
        self._database = _database_of(database, named, self._urls)
        # A folder that has moved to a database is an error only if no database replaces it.
        self._folder = NamedFolder(folder) if folder is not None and self._database is None else None
        knows_secret = folder is not None or self._database is not None
        if not knows_secret and not self._urls:
            raise ConfigError(
                "folder", "missing: give folder='./shop', database='postgresql://...', or coordinators and token"
            )
        if (not knows_secret or token) and not (self._token and self._token.isascii() and self._token.isprintable()):
            raise ConfigError("token", "give the line that `cleancut keys token operator --dir FOLDER` prints")
        self._registry = MessageRegistry()
        self._unclaimed: dict[str, float] = {}
        """Question that no turn waits for -> when that was first seen."""
        self._link = ApiLink(self._find, patient=True, direct=read_bool("direct", direct))

    async def _find(self) -> Endpoints:
        if self._database is not None:
            endpoints = await self._database.find()
            return Endpoints(
                self._urls or endpoints.urls, self._token or endpoints.token, self._tls or endpoints.tls, workers=True
            )
        folder = self._folder
        if folder is None:
            return Endpoints(self._urls, self._token, self._tls)
        settings = folder.read()
        if not settings:
            raise Refused(NOT_REACHED, f"no program has started in {folder.path} yet")
        if "grown_into" in settings:
            raise ConfigError("folder", f"{folder.path} has grown into a cluster: name {settings['grown_into']}")
        secret_file = settings.get("secret_file", folder.path / SECRET_NAME)
        token = self._token or ClusterKeys.from_secret(read_secret(secret_file)).strongest_token()
        if settings.get("embedded") and not self._urls:
            connect = partial(import_quickly(_SOCKET).connect, folder.path)
            return Endpoints(("http://localhost",), token, connect=connect, name=f"the program of {folder.path}")
        if self._tls is None and settings.get("ca"):
            self._tls = trust("folder", settings["ca"])
        if not (urls := self._urls or _urls(settings.get("coordinators") or ())):
            raise ConfigError("coordinators", f"missing, and {folder.path} names none")
        return Endpoints(urls, token, self._tls)

    async def __aenter__(self) -> Self:
        """Nothing is opened yet."""
        return self

    async def __aexit__(self, *_: object) -> None:
        """See `close`."""
        await self.close()

    async def close(self) -> None:
        """Close this event loop's connections until the next use. They also close when ``asyncio.run`` returns."""
        await self._link.close()

    async def ingest(
        self,
        agent: str,
        message: object,
        *,
        token: str = "",
        when_busy: WhenBusy = "wait",
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
        call: bool = False,
        timeout: float | None = 30,
    ) -> Taken:
        """Give a message to an agent, as `Participant.ingest` does. It is durable when this returns.

        `token` is the idempotency key. If it is omitted, the client generates one, so that its own retries are safe.
        With `call`, the agent keeps its reply and its stream: `call` or `stream` with the same token gets them later.

        Raises:
            Refused: As for `Participant.ingest`. On timeout the code is ``not-reached``, or ``unknown-outcome`` if the
                input may have been accepted.
            Overloaded: No capacity became available before the timeout.
        """
        async with self._within(timeout, "ingest"):
            taken = await self._post(
                agent, message, token, when_busy, input_headers(headers, labels), seconds=timeout, call=call
            )
        if not isinstance(taken, Taken):
            raise Refused("bad-message", f"{agent} handles {type_name(message)} as a read and keeps no reply: use call")
        return taken

    async def _post(
        self,
        agent: str,
        message: object,
        token: str,
        when_busy: WhenBusy,
        headers: Headers,
        *,
        seconds: float | None,
        call: bool,
        wait: float = 0,
    ) -> Taken | Outcome | PendingCall:
        check_when_busy(when_busy)
        remote = Remote(self._link, agent_id(agent))
        encoded = self._registry.encode(message)
        post = partial(
            remote.post,
            encoded,
            seconds=seconds,
            wait=wait,
            once=not token,
            call=call,
            when_busy=when_busy,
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

    @overload
    async def call(
        self,
        agent: str,
        message: object,
        *,
        answer: type[T],
        token: str = "",
        timeout: float | None = 60,
        when_busy: WhenBusy = "wait",
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> T: ...
    @overload
    async def call(
        self,
        agent: str,
        message: object,
        *,
        answer: object = None,
        token: str = "",
        timeout: float | None = 60,
        when_busy: WhenBusy = "wait",
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> Any: ...  # noqa: ANN401 - the handler's own type
    async def call(
        self,
        agent: str,
        message: object,
        *,
        answer: object = None,
        token: str = "",
        timeout: float | None = 60,
        when_busy: WhenBusy = "wait",
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> Any:
        """Return what the agent's handler returns, with the arguments and errors of `Participant.call`."""
        return await self._call(agent, message, answer, token, timeout, when_busy, input_headers(headers, labels))

    async def _call(
        self,
        agent: str,
        message: object,
        wanted: object,
        token: str,
        seconds: float | None,
        when_busy: WhenBusy,
        headers: Headers,
        feed: Feed | None = None,
        on_accepted: Callable[[bytes], None] = lambda _: None,
    ) -> Any:  # noqa: ANN401 - the handler's own type
        if seconds is not None:
            nanoseconds(seconds, "call")
        if wanted is not None:
            schema_of(wanted)
        remote = Remote(self._link, agent_id(agent))
        request = b""
        outcome = Outcome(PENDING)
        try:
            async with asyncio.timeout(seconds) as limit:
                wait = 0 if feed is not None else min(_FIRST_WAIT_SECONDS, (seconds or math.inf) / 2)
                result = await self._post(agent, message, token, when_busy, headers, seconds=None, call=True, wait=wait)
                if isinstance(result, Outcome):
                    outcome = result
                else:
                    request = result.id
                    on_accepted(request)
                    remote.diagnose_before(limit.when(), request, token)
                while outcome.state == PENDING:
                    outcome = await (remote.reply(request, token) if feed is None else feed.reply())
        except TimeoutError:
            why = remote.last_error if request else self._link.last_failure
            why = why or outcome.reason or "run `cleancut status` to see what is blocking it"
            again = "Call again with the same token" if token else "With token=... you could ask for the reply again"
            raise CallTimeout(f"{agent} has not answered within {seconds:g} s: {why}. {again}") from None
        finally:
            remote.close()
        if outcome.answer is None:
            raise (CallCancelled if outcome.state == CANCELLED else CallFailed)(outcome.reason)
        return value_of(outcome.answer, agent, wanted=wanted, request=type(message), module="__main__")

    def stream(
        self,
        agent: str,
        message: object,
        *,
        answer: object = None,
        item: object = None,
        token: str = "",
        after: str = "",
        timeout: float | None = None,
        when_busy: WhenBusy = "wait",
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> Stream:
        """As `call`, with what the agent streams meanwhile. The arguments are those of `Participant.stream`."""
        feed = Feed(Remote(self._link, agent_id(agent)), token)
        call = partial(
            self._call, agent, message, answer, token, timeout, when_busy, input_headers(headers, labels), feed
        )
        return Stream(agent, message, call=call, read=feed.read, close=feed.close, item=item, after=after)

    async def cancel(self, agent: str, token: str | None = None, *, timeout: float | None = 30) -> bool:
        """Cancel an agent's current turn, or the input with this token, as `Participant.cancel` does."""
        if token is not None:
            check_token(token)  # An empty key must not cancel the current turn.
        async with self._within(timeout, "cancel"):
            return await Remote(self._link, agent_id(agent)).cancel(token, timeout)

    async def questions(
        self, agent: str = "", *, partial: bool = False, timeout: float | None = 30
    ) -> tuple[Question, ...]:
        """List the cluster's open questions, oldest first, each with its text as JSON data and its `input_token`.

        Args:
            agent: Only this agent's.
            partial: Omit the questions of unavailable or starting participants instead of waiting for them.
            timeout: Seconds; None: no limit.

        Raises:
            Refused: ``not-reached``: a participant that may have questions has not answered in time.
        """
        rows: list[dict[str, Any]] = []
        query = {"agent": agent and agent_id(agent), "limit": str(CONSULT_ROWS_MAX)}
        began = time.monotonic()
        async with self._within(timeout, "questions"):
            while True:
                left = None if timeout is None else timeout - (time.monotonic() - began)
                page = await self._link.ask("GET", "questions", query=query, seconds=left)
                # A kind that a deploy has removed may never return, and must not block the approvals of all others.
                awaited = [host for host in page["unanswered"] if agent or not host.get("withdrawn")]
                if awaited and not partial:
                    if timeout is not None and time.monotonic() - began >= timeout:
                        silent = "; ".join(f"{host['participant']}: {host['why']}" for host in awaited[:5])
                        raise Refused(NOT_REACHED, f"questions may be missing ({silent}). partial=True gives the rest")
                    await self._link.pause()
                    continue
                if not partial and (left is None or left > 0) and self._turns_may_come(page["questions"]):
                    await self._link.pause()
                    continue
                rows += (row for row in page["questions"] if row["waits"] or row.get("resumes"))
                if not page["before"]:
                    return tuple(map(_question, reversed(rows)))
                query["before"] = page["before"]

    def _turns_may_come(self, rows: list[dict[str, Any]]) -> bool:
        """Whether to wait for turns to reach these questions. Only a waiting turn knows deadline and answer type."""
        now = time.monotonic()
        known = self._unclaimed
        if len(known) > 10 * CONSULT_ROWS_MAX:
            known.clear()
        since = [known.setdefault(row["token"], now) for row in rows if not row["waits"]]
        for row in rows:
            if row["waits"]:
                known.pop(row["token"], None)
        return bool(since) and now < max(since) + _TURN_SECONDS

    async def answer(self, token: str, value: object, *, timeout: float | None = 30) -> AnswerResult:
        """Answer a question anywhere in the cluster, as `Participant.answer` does. The value travels as JSON."""
        try:
            body = {"answer": msgspec.Raw(msgspec.json.encode(value, enc_hook=model_json))}
        except Exception as error:  # noqa: BLE001 - a class's own code may raise anything
            raise Unsavable(
                "", "answer", type_name(value), f"it cannot be encoded as JSON: {describe(error)}"
            ) from None
        if not (token.isascii() and token.isalnum()):
            raise Refused("no-question", f"there is no question {token[:64]!a}")
        try:
            async with self._within(timeout, "answer"):
                response = await self._link.ask("POST", f"questions/{quote(token)}/answer", body=body, seconds=timeout)
        except Refused as error:
            if error.code == "bad-value" and len(token) <= 64:  # of a longer token, the route refuses that
                problem = str(error).partition("cannot be saved: ")[2] or str(error)
                raise Unsavable("", "answer", type_name(value), problem) from None
            if error.code not in {"answered-before", "expired"}:
                raise
            return AnswerResult.LATE if error.code == "expired" else AnswerResult.DUPLICATE
        return AnswerResult.DUPLICATE if response["duplicate"] else AnswerResult.TAKEN

    async def wait_quiet(self, *, timers: bool = False, timeout: float | None = 60) -> int:
        """Wait until a snapshot shows no work left in any mailbox, turn or channel, and return its epoch.

        This starts epochs, so it needs an operator's access token. A turn that waits on a question counts as work.

        Args:
            timers: Also wait until no timer is set. Otherwise only a timer that is due counts as work.
            timeout: Seconds; None: no limit.

        Raises:
            TimeoutError: It names the work that is left.
        """
        return await until_quiet(partial(self._look_for_work, timers=timers), timeout)

    async def _look_for_work(self, *, timers: bool) -> Work:
        ask = partial(self._link.ask, seconds=None)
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
            why = self._link.last_failure or "run `cleancut status` to see what is blocking it"
            raise Refused(UNKNOWN_OUTCOME, f"{operation} has no answer after {seconds:g} s: {why}") from None


def _database_of(given: str | None, folder: NamedFolder | None, urls: tuple[str, ...]) -> DatabaseDiscovery | None:
    setting = "database" if given is not None else "CLEANCUT_DATABASE"
    if given is None and urls:
        return None
    url = bare(os.environ.get(setting, "") if given is None else str(given))
    if not url:
        return None
    if folder is not None and given:
        raise ConfigError(setting, "cannot be combined with folder=: give one of them")
    if folder is not None and has_data(folder.path):
        return None
    from participant.clients.database_discovery import DatabaseDiscovery

    return DatabaseDiscovery(read_database(setting, url), setting)


def _urls(coordinators: str | Sequence[str]) -> tuple[str, ...]:
    addresses = (read_api_address("coordinators", address) for address in read_list("coordinators", coordinators))
    return tuple(
        f"{'https' if tls else 'http'}://{f'[{host}]' if ':' in host else host}:{port}" for host, port, tls in addresses
    )


def _question(row: dict[str, Any]) -> Question:
    return Question(
        agent=row["agent"],
        token=row["token"],
        question=row["question"],
        asked_for=max(0.0, time.time() - row["claimed_at_ms"] / 1000),
        expires_in=None if row["expires_in_ms"] is None else row["expires_in_ms"] / 1000,
        input_token=row["input_token"] or "",
    )
