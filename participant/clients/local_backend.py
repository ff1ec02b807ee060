"""The backend of `Participant.client`. Input and calls go straight to the participant, without HTTP.

Questions and the task list concern the whole cluster, so a member of a cluster asks the coordinators for them, with the
rights of its own key. A program in folder mode asks itself, with the requests that a coordinator would send.
"""

# ruff: noqa: SLF001 - these members of a participant are private only to keep them out of its public API

from __future__ import annotations

import asyncio
import json
import math
from abc import ABC, abstractmethod
from contextlib import asynccontextmanager
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar, Unpack

import msgspec

from participant.agents.calls.errors import CallTimeout
from participant.runtime.api.calling.api_link import UNKNOWN_OUTCOME, ApiLink, Endpoints
from participant.runtime.api.calling.retry_queue import new_backoff
from participant.runtime.base.threads import SerialThread, in_thread
from protocol.control.catalogs import declared_states
from protocol.control.messages import Consult, Consulted
from protocol.control.operator_requests import (
    AnswerQuestion,
    ListQuestions,
    Page,
    ReadRecords,
    forget_all_pages,
    merged,
)
from protocol.control.tasks import controlled_states
from protocol.errors import Overloaded, Refused
from protocol.limits import CONSULT_ROWS_MAX

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence

    from participant.clients.backend import Backend, InputOptions
    from participant.runtime.api.calling.stream import Stream
    from participant.runtime.api.calling.task_handle import TaskHandle
    from participant.runtime.api.ingress.input_log import Taken
    from participant.runtime.lifecycle.folder_mode.open_folder import OpenFolder
    from participant.runtime.lifecycle.wiring import Wiring
    from protocol.control.messages import Waiter
    from protocol.control.operator_requests import ConsultRequest, DecideTurns, ForgetMatching, ListTurns
    from protocol.control.tasks import BulkResult, TaskAction
    from protocol.offline.agent_search import AgentQuery, FoundPage
    from protocol.offline.totals.pages import SharesPage, SharesQuery
    from protocol.ports import ObjectStore
    from protocol.task_selection import TaskSelection

T = TypeVar("T")

_PAUSE_SECONDS: Final = 0.05
_GRACE_SECONDS: Final = 1.0
"""Extra time for a request that is in progress when the timeout expires."""


class Host(Protocol):
    """What the backend uses of a `Participant`, which imports this module."""

    async def ingest(self, agent: str, message: object, *, call: bool, **options: Unpack[InputOptions]) -> Taken: ...
    async def call(self, agent: str, message: object, *, answer: object, **options: Unpack[InputOptions]) -> object: ...
    def stream(
        self, agent: str, message: object, *, answer: object, item: object, after: str, **options: Unpack[InputOptions]
    ) -> Stream[Any]: ...
    async def cancel(self, agent: str, token: str | None, *, timeout: float | None) -> bool: ...
    def task(self, token: str) -> TaskHandle: ...
    async def wait_quiet(self, *, timers: bool, timeout: float | None) -> int: ...
    async def _consult(self, request: Consult) -> Consulted: ...
    async def _act_on_tasks(self, action: TaskAction, selection: TaskSelection) -> BulkResult: ...
    async def _take_epoch(self, reason: str, waiter: Waiter) -> int: ...
    def _running(self) -> Wiring: ...
    @property
    def _open_folder(self) -> OpenFolder | None: ...


class InProcessBackend(ABC):
    """A `Backend` for a cluster whose participants are all in this process."""

    @abstractmethod
    def _host(self, agent: str) -> Host:
        """The participant that accepts input for an agent."""

    @abstractmethod
    def _members(self) -> Sequence[Host]:
        """All running participants."""

    def _unanswered(self, agent: str) -> list[dict[str, str]]:
        """The participants that are down and may have this agent, or any agent for ""."""
        return []

    async def ingest(self, agent: str, message: object, options: InputOptions, *, call: bool) -> Taken:
        return await self._when_admitted(
            lambda remaining: self._host(agent).ingest(agent, message, call=call, **remaining), options
        )

    async def call(self, agent: str, message: object, options: InputOptions, *, answer: object) -> object:
        return await self._call(
            agent, lambda remaining: self._host(agent).call(agent, message, answer=answer, **remaining), options
        )

    def stream(
        self, agent: str, message: object, options: InputOptions, *, answer: object, item: object, after: str
    ) -> Stream[Any]:
        stream = self._host(agent).stream(agent, message, answer=answer, item=item, after=after, **options)
        return stream.around(lambda start: self._call(agent, lambda _: start(), options))

    async def _call(self, agent: str, attempt: Callable[[InputOptions], Awaitable[T]], options: InputOptions) -> T:
        try:
            return await self._when_admitted(attempt, options)
        except Overloaded as error:
            raise CallTimeout(f"{agent} has not answered within {options['timeout']} s: {error}") from None

    async def _when_admitted(self, attempt: Callable[[InputOptions], Awaitable[T]], options: InputOptions) -> T:
        """Wait out backpressure, as a client does over HTTP. An overloaded participant has not accepted the input."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        timeout = options["timeout"]
        backoff = None
        while True:
            try:
                return await attempt(options)
            except Overloaded:
                backoff = backoff or new_backoff()
                left = math.inf if timeout is None else began + timeout - loop.time()
                delay = backoff.next()
                await asyncio.sleep(min(delay, left))
                if delay >= left:
                    raise
                if timeout is not None:
                    options = options | {"timeout": left - delay}

    async def cancel(self, agent: str, token: str | None, seconds: float | None) -> bool:
        return await self._host(agent).cancel(agent, token, timeout=seconds)

    async def list_questions(self, agent: str, before: str, seconds: float | None) -> dict[str, Any]:
        query = ListQuestions(agent=agent, before=before, limit=CONSULT_ROWS_MAX)
        unanswered = self._unanswered(agent)
        pages = []
        for member in self._members():
            response = await _consult(member, query, seconds)
            pages.append(Page(response["questions"], response["more"]))
            if response.get("starting"):
                unanswered.append({"participant": member._running().id, "why": "its agents are not running yet"})
        page = merged(pages, CONSULT_ROWS_MAX)
        cursor = page.rows[-1]["cursor"] if page.more and page.rows else None
        return {"questions": page.rows, "before": cursor, "unanswered": unanswered}

    async def answer(self, token: str, value: bytes, enums: tuple[str, ...], seconds: float | None) -> dict[str, Any]:
        chosen = None
        for member in self._members():
            for row in (await _consult(member, ListQuestions(token=token, limit=1), seconds))["questions"]:
                # All that share the effect ledger know the question, but only the one that waits knows the answer type.
                if chosen is None or row["waits"] or row.get("resumes"):
                    chosen = member
        if chosen is None:
            raise Refused("no-question", f"there is no question {token[:64]}")
        return await _consult(chosen, AnswerQuestion(token=token, answer=value, enums=enums, by="program"), seconds)

    async def find_agents(self, query: AgentQuery) -> FoundPage:
        from protocol.offline.agent_search import EPOCH_REASON, find_agents

        catalogs = (declared_states(member._running().program.versions.catalog) for member in self._members())
        kinds = {kind: declared for catalog in catalogs for kind, declared in catalog.items()}
        return await self._read_epoch(query.epoch, EPOCH_REASON, partial(find_agents, query=query, kinds=kinds))

    async def read_shares(self, query: SharesQuery) -> SharesPage:
        from protocol.offline.totals.pages import EPOCH_REASON, read_shares

        return await self._read_epoch(query.epoch, EPOCH_REASON, partial(read_shares, query=query))

    async def _read_epoch(self, epoch: int | str | None, reason: str, read: Callable[[ObjectStore, int], T]) -> T:
        """Read a page of an epoch on a thread. Without `epoch`, take one for this reason."""
        if not (members := self._members()):
            raise Refused("not-running", "all participants have crashed; call restore() or resume() first")
        store = members[0]._running().store
        named = await self._take_epoch(reason) if epoch is None else epoch
        return await asyncio.get_running_loop().run_in_executor(
            self._search_thread, lambda: read(store, _number_of(store, named))
        )

    @cached_property
    def _search_thread(self) -> SerialThread:
        """Searches stay on one thread, because glibc keeps a page's freed memory for each thread that has read one."""
        return SerialThread("participant-search")

    async def _take_epoch(self, reason: str) -> int:
        return await self._members()[0]._take_epoch(reason, "reader")

    async def forget_agents(self, request: ForgetMatching, seconds: float | None) -> list[str]:
        if down := self._unanswered(""):
            raise Refused("not-ready", f"{down[0]['participant']} is not running; start it again first")
        agents: list[str] = []
        for member in self._members():
            agents += await forget_all_pages(partial(_consult, member, seconds=seconds), request)
        return sorted(agents)

    async def list_turns(self, query: ListTurns, seconds: float | None) -> dict[str, Any]:
        responses = [await _consult(member, query, seconds) for member in self._members()]
        page = merged([Page(response["turns"], response["more"]) for response in responses], query.limit)
        cursor = page.rows[-1]["cursor"] if page.more and page.rows else None
        return {"turns": page.rows, "before": cursor, "unanswered": self._unanswered(query.agent)}

    async def decide_turns(self, decision: DecideTurns, seconds: float | None) -> dict[str, Any]:
        from protocol.control.blocked_turns import merged_decision

        responses = [await _consult(member, decision, seconds) for member in self._members()]
        silent = [f"{down['participant']}: {down['why']}" for down in self._unanswered("")]
        return merged_decision(decision, responses, silent)

    async def erase_agents(self, body: Mapping[str, object], seconds: float | None) -> dict[str, Any]:
        raise Refused("refused", "a cluster in memory cannot erase agents; test that with Participant(folder=...)")

    async def list_tasks(self, query: Mapping[str, str], seconds: float | None) -> dict[str, Any]:
        from protocol.offline.history import Lookup, Unanswered
        from protocol.offline.tasks import list_tasks, parse_task_query

        wanted = parse_task_query(query)
        members = self._members()
        if not members:
            return {"tasks": [], "before": None, "unanswered": self._unanswered("")}
        # The members come before the store, or a record that is uploaded in between would be missed in both places.
        responses = [await _consult(member, ReadRecords(tasks=True), seconds) for member in members]
        driver = members[0]._running()
        if driver.machine.session and not driver.history.on:
            advice = "`cleancut policy set --keep-history 30d` turns it on"
            raise Refused("no-history", f"this cluster keeps no history; {advice}")
        lookup = Lookup(*driver.history.source())
        if driver.scheduler.controls is not None:
            lookup.overrides = controlled_states(dict(driver.scheduler.controls.table))
        lookup.unanswered += [Unanswered(**source) for source in self._unanswered("")]

        def read() -> dict[str, Any]:
            for response in responses:
                lookup.take(response)
            return dict(msgspec.to_builtins(list_tasks(lookup, wanted)))

        return await in_thread(read)

    async def act_on_tasks(self, action: TaskAction, selection: TaskSelection) -> BulkResult:
        members = self._members()
        if not members:
            raise Refused("not-running", "all participants have crashed; call restore() or resume() first")
        return await members[0]._act_on_tasks(action, selection)

    async def pause(self) -> None:
        await asyncio.sleep(_PAUSE_SECONDS)

    async def close(self) -> None:  # noqa: B027 - there are no connections
        pass


class ParticipantBackend(InProcessBackend):
    """The `Backend` of one participant."""

    def __init__(self, participant: Host) -> None:
        self._participant = participant
        self._http: Backend | None = None

    def _host(self, agent: str) -> Host:
        return self._participant

    def _members(self) -> Sequence[Host]:
        return [self._participant]

    def _coordinators(self) -> Backend | None:
        """The HTTP API of the cluster, or None for a program in folder mode."""
        if self._http is None and self._participant._running().caller.has_coordinators:
            from participant.clients.http_backend import HttpBackend

            self._http = HttpBackend(ApiLink(self._endpoints, patient=True, direct=False))
        return self._http

    def _endpoints(self) -> Endpoints:
        # Not cached, because a worker gets a new driver when it rejoins.
        driver = self._participant._running()
        return driver.caller.endpoints()._replace(token=driver.host_api.keys.strongest_token())

    def task(self, token: str) -> TaskHandle:
        return self._participant.task(token)

    async def wait_quiet(self, seconds: float | None, *, timers: bool) -> int:
        return await self._participant.wait_quiet(timers=timers, timeout=seconds)

    async def list_questions(self, agent: str, before: str, seconds: float | None) -> dict[str, Any]:
        if (coordinators := self._coordinators()) is not None:
            return await coordinators.list_questions(agent, before, seconds)
        return await super().list_questions(agent, before, seconds)

    async def answer(self, token: str, value: bytes, enums: tuple[str, ...], seconds: float | None) -> dict[str, Any]:
        if (coordinators := self._coordinators()) is not None:
            return await coordinators.answer(token, value, enums, seconds)
        return await super().answer(token, value, enums, seconds)

    async def list_tasks(self, query: Mapping[str, str], seconds: float | None) -> dict[str, Any]:
        if (coordinators := self._coordinators()) is not None:
            return await coordinators.list_tasks(query, seconds)
        return await super().list_tasks(query, seconds)

    async def forget_agents(self, request: ForgetMatching, seconds: float | None) -> list[str]:
        if (coordinators := self._coordinators()) is not None:
            return await coordinators.forget_agents(request, seconds)
        return await super().forget_agents(request, seconds)

    async def list_turns(self, query: ListTurns, seconds: float | None) -> dict[str, Any]:
        if (coordinators := self._coordinators()) is not None:
            return await coordinators.list_turns(query, seconds)
        return await super().list_turns(query, seconds)

    async def decide_turns(self, decision: DecideTurns, seconds: float | None) -> dict[str, Any]:
        if (coordinators := self._coordinators()) is not None:
            return await coordinators.decide_turns(decision, seconds)
        return await super().decide_turns(decision, seconds)

    async def find_agents(self, query: AgentQuery) -> FoundPage:
        if (coordinators := self._coordinators()) is not None:
            return await coordinators.find_agents(query)
        folder = self._participant._open_folder
        if folder is None or not isinstance(query.epoch, str):
            return await super().find_agents(query)
        # Only the coordinator knows the names of savepoints.
        async with _api_of(folder) as backend:
            return await backend.find_agents(query)

    async def read_shares(self, query: SharesQuery) -> SharesPage:
        if (coordinators := self._coordinators()) is not None:
            return await coordinators.read_shares(query)
        folder = self._participant._open_folder
        if folder is None or not isinstance(query.epoch, str):
            return await super().read_shares(query)
        async with _api_of(folder) as backend:
            return await backend.read_shares(query)

    async def erase_agents(self, body: Mapping[str, object], seconds: float | None) -> dict[str, Any]:
        if (coordinators := self._coordinators()) is not None:
            return await coordinators.erase_agents(body, seconds)
        if (folder := self._participant._open_folder) is None:
            return await super().erase_agents(body, seconds)
        # The leader's API runs an erasure, so a program in folder mode calls its own.
        async with _api_of(folder) as backend:
            return await backend.erase_agents(body, seconds)

    async def close(self) -> None:
        if self._http is not None:
            await self._http.close()


@asynccontextmanager
async def _api_of(folder: OpenFolder) -> AsyncIterator[Backend]:
    from participant.clients.discovery import Discovery
    from participant.clients.http_backend import HttpBackend

    discovery = Discovery(folder=folder.path, database="", coordinators=(), token="", ca_file=None)
    backend = HttpBackend(ApiLink(discovery.find, patient=True, direct=False))
    try:
        yield backend
    finally:
        await backend.close()


def _number_of(store: ObjectStore, epoch: int | str) -> int:
    """Resolve an epoch of a cluster in memory, which has no savepoints. Blocks."""
    if isinstance(epoch, int):
        return epoch
    from protocol.offline.verify import newest_epoch

    if epoch != "latest":
        raise Refused("no-savepoint", f"a cluster in memory has no savepoint {epoch!r}; give an epoch's number")
    if (newest := newest_epoch(store)) is None:
        raise Refused("no-epoch", "no epoch has committed yet; leave out `epoch` to take one")
    return newest


async def _consult(member: Host, request: ConsultRequest, seconds: float | None) -> dict[str, Any]:
    try:
        async with asyncio.timeout(None if seconds is None else seconds + _GRACE_SECONDS):
            response = await member._consult(Consult(session=0, request=0, what=request))
    except TimeoutError:
        raise Refused(UNKNOWN_OUTCOME, f"no response after {seconds} s; it is safe to repeat the request") from None
    if response.code:
        raise Refused(response.code, response.sentence, problem=response.problem or "")
    return dict(json.loads(response.body))
