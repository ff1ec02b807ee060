"""Routes that read the turn history: an agent's turns, tasks (all turns caused by one input), and the message graph.

The leader first asks participants for the records that they have not stored yet, and then reads the store. Without a
leader, any coordinator answers from the store, and from the logs in a program's folder.
"""

from __future__ import annotations

import importlib
import threading
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec

from coordinator.ledger.records import LOST
from coordinator.runtime.api.operator_requests import OperatorRequests, QueryResult, document_of
from coordinator.runtime.api.routing import checked_agent
from coordinator.runtime.http.errors import ApiError, json_answer, query_number
from coordinator.runtime.http.named_tokens import may_reach
from protocol.control.operator_requests import ProbeTasks, ReadHistory, ReadRecords
from protocol.control.tasks import controlled_states
from protocol.errors import StoreError
from protocol.limits import CONSULT_ROWS_MAX
from protocol.substates import with_timers
from protocol.system.folder import COORDINATOR_NAME, LOCAL_NAME, local_root

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from aiohttp import web

    from coordinator.runtime.api.running import RunningCoordinator
    from protocol.offline.history import Lookup, Unanswered
    from protocol.offline.task_census import TaskCensus
    from protocol.offline.tasks import TaskList
    from protocol.task_counts import TaskCounts

READ_SECONDS_MAX: Final = 20.0
_TIMERS_SECONDS: Final = 3.0
"""The first census of a large program takes longer. It continues, and later requests use its cache."""
_TURN_ON: Final = "`cleancut policy set --keep-history 30d` turns it on"


class HistoryRoutes:
    """Handlers that read the history."""

    def __init__(self, service: RunningCoordinator, asking: OperatorRequests) -> None:
        self._service = service
        self._asking = asking
        self._census: TaskCensus | None = None
        self._census_lock = threading.Lock()

    async def history(self, request: web.Request) -> web.Response:
        """Turns of one agent, oldest first. Without a [history](docs/history.md) they come from its turn log.

        Query:
            limit: Page size, up to 1,000. Default: 50.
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
        service = self._service
        asking = self._asking
        if not service.ledger.policy.keep_history_ns:
            if not service.leads:
                return await asking.passed_on(request)
            record = asking.host_of(agent)
            answer = await asking.ask(record, ReadHistory(agent=agent, before=before, limit=limit))
            return json_answer(msgspec.to_builtins(msgspec.convert(document_of(record, answer), AgentHistory)))
        if (passed := await self._of_leader(request)) is not None:
            return passed
        hosts = sorted(
            (not member.live, member.id) for member in service.ledger.participants.all() if member.holds(agent)
        )
        host = hosts[0][1] if hosts else ""
        query = ReadRecords(agent=agent, before=before, limit=limit)
        history = await self._read(query, lambda lookup: lookup.agent(agent, host, before=before, limit=limit))
        if not (history.turns or host or before or any(part.holds(agent) for part in service.ledger.state.suspended)):
            raise ApiError(404, "no-agent", f"no participant hosts {agent}", "`cleancut agent list` shows the agents")
        return json_answer(msgspec.to_builtins(history))

    async def task(self, request: web.Request) -> web.Response:
        """Show all turns caused by one input, across agents. The token is the input's, or a turn's ``origin``.

        Query:
            limit: Page size, up to 2,000, which is the default. The totals always cover the whole task.
            after: The cursor from the previous page.
            progress: ``1``: if the program is stopped, and so has no task status, also count the timers in ``kinds``.

        Returns:
            `protocol.offline.history.Task`.

        Refusals:
            no-history: The cluster keeps no history.
            no-task: The history has no turn of this input.
        """
        from protocol.history.reader import TASK_TURNS_MAX

        token = request.match_info["token"]
        limit = max(1, query_number(request, "limit", TASK_TURNS_MAX, TASK_TURNS_MAX))
        after = query_number(request, "after", 0, 1 << 62)
        if (passed := await self._of_leader(request)) is not None:
            return passed
        if not self._service.ledger.policy.keep_history_ns:
            raise ApiError(409, "no-history", "this cluster keeps no history", _TURN_ON)
        lookup, task = await self._read(
            ReadRecords(origin=token), lambda lookup: (lookup, lookup.task(token, after=after, limit=limit))
        )
        if not (task.turns or task.turn_count):
            raise ApiError(404, "no-task", *task.why_empty())
        if request.query.get("progress") in {"1", "true"}:
            task.unanswered += await self._add_stored_timers(lookup, {token: task.kinds})
            if task.state == "done":
                task.substate = with_timers(task.state, task.kinds)
        return json_answer(msgspec.to_builtins(task))

    async def tasks(self, request: web.Request) -> web.Response:
        """List [tasks](docs/reference/history.md#the-list-of-tasks), most recently changed first.

        Each ``label.NAME=VALUE`` in the query filters by that label.
        A client gets only the tasks that started at its agents, so a page may be short or empty before the last.

        Query:
            state: ``running``, ``waiting`` for a person or a message, ``paused``, ``failed``, ``cancelled`` or
                ``done``. ``open`` stands for the first three, and for failed tasks that still have work. Or a
                [substate](docs/reference/tasks.md#states), such as ``held``; such a page may be short before the last.
            parent: Only the children of this workflow, such as ``batch/7``.
            kind: Only those that have reached an agent of this kind.
            workflow_status: Only workflows whose latest status is this text.
            prefix: Only those whose token starts with this.
            search: Only those with this text in their token, or as the value of a label. Case is ignored.
            since_ms: Only those with a turn that ended or started waiting at or after this time.
            until_ms: Likewise, at or before this time.
            limit: Page size, up to 1,000. Default: 50.
            before: The cursor from the page before.
            all_running: ``1``: append the tasks of all later pages that have a running or queued turn.
            progress: ``1``: also count each task's messages.

        Returns:
            `protocol.offline.tasks.TaskList`.

        Refusals:
            no-history: The cluster keeps no history.
        """
        from protocol.offline.tasks import list_tasks, parse_task_query

        wanted = parse_task_query(request.query)
        if (passed := await self._of_leader(request)) is not None:
            return passed
        if not self._service.ledger.policy.keep_history_ns:
            raise ApiError(409, "no-history", "this cluster keeps no history", _TURN_ON)
        progress = request.query.get("progress") in {"1", "true"}
        lookup, tasks = await self._read(
            ReadRecords(tasks=True), lambda lookup: (lookup, list_tasks(lookup, wanted, progress=progress))
        )
        tasks.tasks = [task for task in tasks.tasks if may_reach(request, task.agent)]
        if wanted.parent and not may_reach(request, wanted.parent):
            tasks.children = {}
        for task in tasks.tasks:
            if task.at and not may_reach(request, task.at):
                task.at = task.reason = ""
        if progress and self._service.leads:
            await self._add_pending(tasks)
        elif progress:
            # Queued messages are not counted here, so any other task would seem to have only timers left.
            done = {task.token: task.kinds for task in tasks.tasks if task.state == "done"}
            tasks.unanswered += await self._add_stored_timers(lookup, done)
        for task in tasks.tasks:
            task.substate = with_timers(task.substate, task.kinds) if task.state == "done" else task.substate
        return json_answer(msgspec.to_builtins(tasks))

    async def _add_stored_timers(self, lookup: Lookup, tasks: Mapping[str, dict[str, TaskCounts]]) -> list[Unanswered]:
        """Add a stopped program's timers to each task's counts by kind. Returns what could not be read."""
        from protocol.offline.history import Unanswered
        from protocol.offline.task_census import TaskCensus
        from protocol.task_counts import TaskCounts

        count_timers = lookup.count_timers
        if count_timers is None or not tasks:
            return []

        def count() -> Mapping[tuple[str, str], int]:
            if not self._census_lock.acquire(timeout=_TIMERS_SECONDS):
                raise TimeoutError
            try:
                self._census = self._census or TaskCensus(self._service.store)
                return count_timers(self._census, tasks)
            finally:
                self._census_lock.release()

        try:
            timers = await self._service.driver.in_thread(count, _TIMERS_SECONDS)
        except TimeoutError:
            return [Unanswered("progress", "the timers have not been counted yet")]
        except StoreError as error:
            return [Unanswered("progress", f"the timers cannot be read: {error}")]
        for (token, agent), number in timers.items():
            tasks[token].setdefault(agent.partition("/")[0], TaskCounts()).timers += number
        return []

    async def _add_pending(self, page: TaskList) -> None:
        """Add the messages that participants hold to the counts from the history."""
        from coordinator.runtime.tasks.members import probe, work_of
        from protocol.control.task_reports import counts_by_kind, unfinished_by_kind
        from protocol.offline.history import Unanswered
        from protocol.task_counts import TaskCounts

        tokens = tuple(task.token for task in page.tasks)
        timers = await self._service.driver.task_service().timers.in_last_epoch(tokens)
        if timers is None:
            page.unanswered.append(Unanswered("progress", "the timers of sleeping agents have not been counted yet"))
            timers = {}
        # A probe is small, so it names a bounded number of agents, with a share for each task.
        share = max(1, CONSULT_ROWS_MAX // max(1, len(timers)))
        owners = tuple(agent for by_agent in timers.values() for agent in islice(by_agent, share))
        query = ProbeTasks(tokens=tokens, details=True, counts_only=True, maybe_asleep=owners)
        answers = await probe(self._service.driver, query)
        asleep = {agent for report in answers.reports for agent in report.asleep}
        page.unanswered += [Unanswered("progress", why) for why in answers.unanswered]
        for task in page.tasks:
            parts = work_of(answers, task.token)
            task.kinds = counts_by_kind(task.kinds, parts)
            task.unfinished = unfinished_by_kind(parts)
            for agent, count in timers.get(task.token, {}).items():
                if agent in asleep:  # the epoch may be out of date for any other
                    task.kinds.setdefault(agent.partition("/")[0], TaskCounts()).timers += count
            task.retrying = sum(part.retrying for part in parts)
            task.retryable = sum(part.counts.failed for part in parts)

    async def graph(self, request: web.Request) -> web.Response:
        """Show which kinds of agents send messages to which. Empty if the cluster keeps no history.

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

    async def _ask(self, query: ReadRecords) -> list[QueryResult]:
        """Query the agent's host, or all hosts. One that shut down gracefully has already stored its records."""
        known = [record for record in self._service.ledger.participants.all() if record.live or record.state == LOST]
        if query.agent:
            hosts = [record for record in known if record.holds(query.agent)]
            live = [await self._asking.try_asking(host, query) for host in hosts if host.live]
            return live or [QueryResult(host.id, None, "it is lost") for host in hosts]
        answers, silent = await self._asking.ask_all(query)
        return answers + [result for result in silent if any(result.participant == record.id for record in known)]

    async def _read[T](self, query: ReadRecords, find: Callable[[Lookup], T]) -> T:
        from protocol.offline.history import Lookup, Unanswered
        from protocol.storage.listing import list_sizes

        service = self._service
        config = self._service.config
        lookup = Lookup(service.store, list_sizes, service.ledger.lineage.ancestry.links())
        lookup.overrides = controlled_states(service.ledger.state.tasks)
        local = None
        answers: list[QueryResult] = []
        rows = getattr(service, "stored_logs", None)
        if service.leads:
            answers = await self._ask(query)
            lookup.unanswered += [
                Unanswered(answer.participant, answer.why) for answer in answers if answer.document is None
            ]
        elif rows is not None:
            local = rows
        elif config.data_dir.name == COORDINATOR_NAME and (config.data_dir.parent / LOCAL_NAME).is_dir():
            local = local_root(config.data_dir.parent / LOCAL_NAME, config.cluster)
        else:
            lookup.unanswered.append(
                Unanswered("the leader", "none answers, so open turns and the newest ones may be missing")
            )

        if lookup.unanswered or not service.leads:
            lookup.durable_until = service.ledger.lineage.durable_until

        def read() -> T:
            for answer in answers:
                lookup.take(answer.document or {})
            if local is not None and ((name := query.agent or query.origin) or query.tasks):
                reader = importlib.import_module("participant.runtime.offline.folder_reader")
                lookup.unstored += reader.history_records(local, name)
            if local is not None and (query.origin or query.tasks):
                importlib.import_module("participant.runtime.offline.stored_turns").add_open_turns(
                    lookup,
                    rows or config.data_dir.parent,
                    service.store,
                    cluster=config.cluster,
                    epoch=service.ledger.lineage.recovery_epoch,
                    incarnation=service.ledger.state.incarnation,
                    left_out=service.ledger.state.left_out,
                    origin=query.origin,
                )
            return find(lookup)

        try:
            return await service.driver.in_thread(read, READ_SECONDS_MAX)
        except TimeoutError:
            raise ApiError(503, "store", "the store does not answer", "run `cleancut doctor` to check it") from None


def add_history_routes(app: web.Application, service: RunningCoordinator, asking: OperatorRequests) -> None:
    """Register the history routes."""
    routes = HistoryRoutes(service, asking)
    app.router.add_get("/v1/agents/{agent:.+}/history", routes.history)
    app.router.add_get("/v1/tasks", routes.tasks)
    app.router.add_get("/v1/tasks/{token:.+}", routes.task)
    app.router.add_get("/v1/graph", routes.graph)
