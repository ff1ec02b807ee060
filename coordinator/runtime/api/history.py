"""Routes that read the history: an agent's turns, a task, the list of tasks, and who writes to whom.

The leader first asks participants for the records that they have not stored yet, and then reads the store. Without a leader,
any coordinator answers from the store, and from the logs in a program's folder.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from coordinator.ledger.records import LOST
from coordinator.runtime.api.operator_requests import Asked, document_of
from coordinator.runtime.api.way import checked_agent
from coordinator.runtime.http.errors import ApiError, json_answer, query_number
from protocol.control.operator_requests import ReadHistory, ReadRecords
from protocol.limits import CONSULT_ROWS_MAX
from protocol.system.folder import COORDINATOR_NAME, LOCAL_NAME, local_root

if TYPE_CHECKING:
    from collections.abc import Callable

    from aiohttp import web

    from coordinator.runtime.api.operator_requests import OperatorRequests
    from coordinator.runtime.api.running import RunningCoordinator
    from protocol.offline.history import Lookup

READ_SECONDS_MAX: Final = 20.0
_TURN_ON: Final = "`cleancut policy set --keep-history 30d` turns it on"
_T = TypeVar("_T")


class HistoryRoutes:
    """The handlers."""

    def __init__(self, service: RunningCoordinator, asking: OperatorRequests) -> None:
        self._service = service
        self._asking = asking

    async def history(self, request: web.Request) -> web.Response:
        """Turns of one agent, oldest first. Without a [history](docs/history.md) they come from its log of turns.

        Query:
            limit: At most so many, up to 1,000. Without it 50.
            before: Only turns before the one with this number. 0: up to the newest.

        Returns:
            `protocol.offline.history.AgentHistory`.

        Refusals:
            no-turn-log: The cluster keeps no history, and the participant logs no turns.
        """
        from protocol.offline.history import AgentHistory

        agent = checked_agent(request.match_info["agent"])
        limit = max(1, query_number(request, "limit", 50, CONSULT_ROWS_MAX))
        before = query_number(request, "before", 0, 1 << 62)
        service, asking = self._service, self._asking
        if not service.ledger.policy.keep_history_ns:
            if not service.leads:
                return await asking.passed_on(request)
            record = asking.host_of(agent)
            answer = await asking.ask(record, ReadHistory(agent=agent, before=before, limit=limit))
            return json_answer(msgspec.to_builtins(msgspec.convert(document_of(record, answer), AgentHistory)))
        if (passed := await self._of_leader(request)) is not None:
            return passed
        hosts = sorted((not each.live, each.id) for each in service.ledger.participants.all() if each.holds(agent))
        host = hosts[0][1] if hosts else ""
        what = ReadRecords(agent=agent, before=before, limit=limit)
        found = await self._read(what, lambda lookup: lookup.agent(agent, host, before=before, limit=limit))
        if not (found.turns or host or before or any(each.holds(agent) for each in service.ledger.state.suspended)):
            raise ApiError(404, "no-agent", f"no participant hosts {agent}", "`cleancut agent list` says who is here")
        return json_answer(msgspec.to_builtins(found))

    async def task(self, request: web.Request) -> web.Response:
        """All turns that came of one input, over all agents. The token is the input's, or a turn's ``origin``.

        Returns:
            `protocol.offline.history.Task`.

        Refusals:
            no-history: The cluster keeps no history.
            no-task: The history has no turn of this input.
        """
        token = request.match_info["token"]
        if (passed := await self._of_leader(request)) is not None:
            return passed
        if not self._service.ledger.policy.keep_history_ns:
            raise ApiError(409, "no-history", "this cluster keeps no history", _TURN_ON)
        found = await self._read(ReadRecords(origin=token), lambda lookup: lookup.task(token))
        if not found.turns:
            raise ApiError(404, "no-task", *found.why_empty())
        return json_answer(msgspec.to_builtins(found))

    async def tasks(self, request: web.Request) -> web.Response:
        """[Tasks](docs/reference/history.md#the-list-of-tasks), the one that changed last first. Each ``label.NAME=VALUE`` in the query keeps those with this label.

        Query:
            state: ``running``, ``waiting`` for a person, ``failed``, ``cancelled`` or ``done``.
            kind: Only those that have reached an agent of this kind.
            prefix: The beginning of the token.
            since_ms: Only those with a turn that ended or began to wait then or later.
            until_ms: The same for then or earlier.
            limit: At most so many, up to 1,000. Without it 50.
            before: The cursor from the page before.

        Returns:
            `protocol.offline.tasks.TaskList`.

        Refusals:
            no-history: The cluster keeps no history.
        """
        from protocol.offline.tasks import list_tasks, wanted_by

        wanted = wanted_by(request.query)
        if (passed := await self._of_leader(request)) is not None:
            return passed
        if not self._service.ledger.policy.keep_history_ns:
            raise ApiError(409, "no-history", "this cluster keeps no history", _TURN_ON)
        found = await self._read(ReadRecords(tasks=True), lambda lookup: list_tasks(lookup, wanted))
        return json_answer(msgspec.to_builtins(found))

    async def graph(self, request: web.Request) -> web.Response:
        """Who writes to whom, by kind. It is empty if the cluster keeps no history.

        Returns:
            `protocol.offline.history.Graph`.
        """
        if (passed := await self._of_leader(request)) is not None:
            return passed
        return json_answer(msgspec.to_builtins(await self._read(ReadRecords(), lambda lookup: lookup.graph())))

    async def _of_leader(self, request: web.Request) -> web.Response | None:
        """The leader's answer; None: this coordinator leads, or finds no leader."""
        try:
            return None if self._service.leads else await self._asking.passed_on(request)
        except ApiError:
            return None

    async def _ask(self, what: ReadRecords) -> list[Asked]:
        """Ask an agent's host, or all. One that has left in order has stored its records, and is not missed."""
        known = [each for each in self._service.ledger.participants.all() if each.live or each.state == LOST]
        if what.agent:
            hosts = [each for each in known if each.holds(what.agent)]
            live = [await self._asking.try_asking(each, what) for each in hosts if each.live]
            return live or [Asked(each.id, None, "it is lost") for each in hosts]
        answers, silent = await self._asking.ask_all(what)
        return answers + [each for each in silent if any(each.participant == one.id for one in known)]

    async def _read(self, what: ReadRecords, find: Callable[[Lookup], _T]) -> _T:
        from protocol.offline.history import Lookup, Unanswered
        from protocol.storage.listing import list_sizes

        service, config = self._service, self._service.config
        lookup, local = Lookup(service.store, list_sizes, service.ledger.lineage.ancestry.links()), None
        answers: list[Asked] = []
        rows = getattr(service, "stored_logs", None)
        if service.leads:
            answers = await self._ask(what)
            lookup.unanswered += [Unanswered(each.participant, each.why) for each in answers if each.document is None]
        elif rows is not None:
            local = rows
        elif config.data_dir.name == COORDINATOR_NAME and (config.data_dir.parent / LOCAL_NAME).is_dir():
            local = local_root(config.data_dir.parent / LOCAL_NAME, config.cluster)
        else:
            lookup.unanswered.append(
                Unanswered("the leader", "none answers, so open turns and the newest ones may be missing")
            )

        def read() -> _T:
            for each in answers:
                lookup.take(each.document or {})
            if local is not None and ((name := what.agent or what.origin) or what.tasks):
                reader = importlib.import_module("participant.runtime.offline.folder_reader")
                lookup.unstored += reader.history_records(local, name)
            if local is not None and (what.origin or what.tasks):
                importlib.import_module("participant.runtime.offline.stored_turns").add_open_turns(
                    lookup,
                    rows or config.data_dir.parent,
                    service.store,
                    cluster=config.cluster,
                    epoch=service.ledger.lineage.recovery_epoch,
                    incarnation=service.ledger.state.incarnation,
                    left_out=service.ledger.state.left_out,
                    origin=what.origin,
                )
            return find(lookup)

        try:
            return await service.driver.in_thread(read, READ_SECONDS_MAX)
        except TimeoutError:
            raise ApiError(503, "store", "the store does not answer", "`cleancut doctor` looks at it") from None


def add_history_routes(app: web.Application, service: RunningCoordinator, asking: OperatorRequests) -> None:
    """What reads the history."""
    routes = HistoryRoutes(service, asking)
    app.router.add_get("/v1/agents/{agent:.+}/history", routes.history)
    app.router.add_get("/v1/tasks", routes.tasks)
    app.router.add_get("/v1/tasks/{token:.+}", routes.task)
    app.router.add_get("/v1/graph", routes.graph)
