"""Routes that list, show and delete agents.

The ledger lists the agents that programs declare by name. On-demand agents, which are created by their first message,
are known only to their hosts, so the leader queries those.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from coordinator.ledger.catalogs import declared_kinds
from coordinator.ledger.handovers import unhosted_kinds
from coordinator.ledger.records import LOST
from coordinator.ledger.shards import placed_shards
from coordinator.runtime.api.erasure import AgentErasure
from coordinator.runtime.api.operator_requests import OperatorRequests, QueryResult, document_of, pages_of
from coordinator.runtime.api.routing import checked_agent, checked_pattern
from coordinator.runtime.http.errors import ApiError, json_answer, query_flag, query_number, read_object
from coordinator.runtime.unused_kinds import forget_kind
from protocol.control.alerts import DEAD_LETTERS, STOPPED
from protocol.control.operator_requests import (
    AGENTS_LISTED,
    ForgetAgent,
    ForgetMatching,
    ListAgents,
    Page,
    ReadAgent,
    agents_page,
    forget_all_pages,
)
from protocol.errors import IllegalName, Refused, StoreError
from protocol.ids import check_name
from protocol.limits import CONSULT_ROWS_MAX
from protocol.shards import SHARDS, Shards, whole_kind

if TYPE_CHECKING:
    from collections.abc import Iterator

    from aiohttp import web

    from coordinator.ledger import ParticipantRecord
    from coordinator.runtime.api.ledger_reader import LedgerReader
    from coordinator.runtime.api.running import RunningCoordinator
    from protocol.agent_selection import AgentPattern

_CONCURRENCY: Final = 32
_FORGET_SECONDS_MAX: Final = 600.0
_WAITS_SECONDS: Final = 2.0
_SEARCH_CHARACTERS_MAX: Final = 1_000


class ForgottenAgents(msgspec.Struct):
    """The agents that matched a pattern."""

    agents: list[str]
    """Their ids, sorted."""
    dry_run: bool
    """Whether nothing was changed."""
    retires_kind: bool = False
    """Whether nobody hosts their kind, which is therefore removed too."""


class AgentRequests:
    """Handlers for ``/v1/agents`` and ``/v1/timers``."""

    def __init__(self, service: RunningCoordinator, reader: LedgerReader, asking: OperatorRequests) -> None:
        self._service = service
        self._reader = reader
        self._asking = asking

    async def listed(self, request: web.Request) -> web.Response:
        """List agents by id, with their hosts, whether they are asleep, and what they are waiting for.

        Query:
            agent: Only this agent. With ``busy`` it is listed even if its turn is sleeping.
            kind: Only agents of this kind.
            asleep: 1: only sleeping agents. 0: only the others.
            search: Only agents whose id contains this text, ignoring case.
            busy: 1: only agents that are in a turn. Each has ``turn``: ``message``, ``type``, ``source``, ``token``,
                ``task`` and ``attempt``.
            after: Pagination cursor: ``after`` from the previous response.
            limit: Page size, up to 1,000. Default: 100, or all if there are no on-demand agents.

        Returns:
            ``agents``: a list of `AgentRequests.agents`; ``more``; ``after``; and ``unanswered``: hosts whose agents
            are missing, and why. ``workflow_kinds``: the kinds that are workflows, if there are any.
        """
        from protocol.offline.field_paths import is_workflow

        query = request.query
        selection = ListAgents(
            kind=_kind(request),
            only=checked_agent(query["agent"]) if query.get("agent") else "",
            asleep=query_flag(request, "asleep") if "asleep" in query else None,
            after=checked_agent(query["after"]) if query.get("after") else "",
            limit=max(1, query_number(request, "limit", AGENTS_LISTED, CONSULT_ROWS_MAX)),
            busy=query_flag(request, "busy"),
            search=query.get("search", "")[:_SEARCH_CHARACTERS_MAX].lower(),
        )
        if (answer := await self._reader.of_leader(request)) is not None:
            return answer
        await self._reader.fresh(request)
        asked = await self._ask_hosts(selection)
        pages = pages_of(asked, "agents")
        states = {record.id: record.state for record in self._service.ledger.participants.listed()}
        for row in (row for page in pages for row in page.rows):
            host = row.pop("host")
            row.update(participant=host, participant_state=states.get(host))
        declared = (
            [] if selection.busy else [row for row in self.agents() if selection.wants(row["agent"], asleep=False)]
        )
        limit = selection.limit if asked or "limit" in query else len(declared)
        unanswered = [
            {"participant": result.participant, "why": result.why} for result in asked if result.document is None
        ]
        page = agents_page([Page(declared, more=False), *pages], limit)
        await self._add_waits([row for row in page["agents"] if row.get("waits_for") is None], selection)
        kinds = declared_kinds(self._service.ledger.state)
        if workflows := sorted(kind for kind, state in kinds.items() if is_workflow(state.fields)):
            page["workflow_kinds"] = workflows
        return json_answer({**page, "unanswered": unanswered})

    async def timers(self, request: web.Request) -> web.Response:
        """List timers and schedules, earliest first. Sleeping agents are not woken.

        Query:
            agent: Only this agent's.
            kind: Only those of agents of this kind.
            limit: Page size, up to 1,000. Default: 100.

        Returns:
            ``timers``: a list of `protocol.control.timer_list.timer_row`; ``more``; and ``unanswered``: hosts whose
            timers are missing, and why.
        """
        from protocol.control.timer_list import merged_timers

        selection = ListAgents(
            timers=True,
            kind=_kind(request),
            only=checked_agent(request.query["agent"]) if request.query.get("agent") else "",
            limit=max(1, query_number(request, "limit", AGENTS_LISTED, CONSULT_ROWS_MAX)),
        )
        if (answer := await self._reader.of_leader(request)) is not None:
            return answer
        await self._reader.fresh(request)
        asked = await self._ask_hosts(selection)
        unanswered = [
            {"participant": result.participant, "why": result.why} for result in asked if result.document is None
        ]
        timed = [Page([row for row in rows if _is_timer(row)], more) for rows, more in pages_of(asked, "timers")]
        for row in (row for page in timed for row in page.rows):
            del row["host"]
        return json_answer(
            {**merged_timers((page for page in timed if page.rows), selection.limit), "unanswered": unanswered}
        )

    async def _add_waits(self, declared: list[dict[str, Any]], selection: ListAgents) -> None:
        """Fill in ``waits_for``. The timeout is short, because the list is needed most when a participant hangs."""
        hosts = {row["participant"] for row in declared} if self._service.leads else set()
        request = replace(selection, declared=True, limit=CONSULT_ROWS_MAX)
        gate = asyncio.Semaphore(_CONCURRENCY)

        async def ask(record: ParticipantRecord) -> None:
            async with gate:
                asked = await self._asking.try_asking(record, request)
            (page,) = pages_of([asked], "agents")
            waits = {row.get("agent"): row.get("waits_for") for row in page.rows}
            for row in declared:
                if row["participant"] == record.id and asked.document is not None:
                    row["waits_for"] = waits.get(row["agent"], None if page.more else [])

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_WAITS_SECONDS):
                records = self._service.ledger.participants.all()
                await asyncio.gather(*(ask(record) for record in records if record.live and record.id in hosts))

    def agents(self) -> Iterator[dict[str, Any]]:
        """An agent, declared or on demand."""
        service = self._service
        board = service.driver.hub.waiting if service.leads else None
        suspended: dict[str, set[str]] = {}
        for part in service.ledger.state.suspended:
            suspended.setdefault(part.participant, set()).update(part.agents)
        for record in service.ledger.participants.all():
            left = suspended.get(record.id, set())
            hosted = record.agents if record.live or record.state == LOST else ()
            waits = {} if board is None else {waiter.agent: waiter for waiter in board.of(record.session).agents}
            alerts = service.driver.hub.alerts_of(record.session)
            counts = (
                {} if isinstance(alerts, str) else {(alert.kind, alert.agent): alert.count for alert in alerts.listed}
            )
            for agent in left.union(hosted):
                turn = waits.get(agent)
                yield {
                    "agent": agent,  # its id
                    "participant": record.id,  # that hosts it
                    # member, joining, leaving, lost or left
                    "participant_state": "left" if agent in left else record.state,
                    "state_version": record.agent_versions.get(agent.partition("/")[0]),  # of the saved state
                    "asleep": False,  # whether its state is only in the store
                    # null if it waits for no decision
                    "waiting": None if turn is None else {"step": turn.step, "token": turn.token, "cause": turn.cause},
                    # its turn's waits, each with what (question, call, step or sleep), count and which; null if unknown
                    "waits_for": None,
                    "stopped": (STOPPED, agent) in counts,  # whether a listed alert says that it has stopped
                    "dead_letters": counts.get((DEAD_LETTERS, agent), 0),  # how many, if an alert lists them
                }  # fmt: skip

    async def _ask_hosts(self, selection: ListAgents) -> list[QueryResult]:
        """Query each host that may have matching agents. Returns its response, or the reason why there is none."""
        ledger = self._service.ledger
        gate = asyncio.Semaphore(_CONCURRENCY)

        def wanted(shards: Shards) -> bool:
            return (
                selection.busy or selection.timers or bool(shards.count(selection.kind) if selection.kind else shards)
            )

        async def ask(record: ParticipantRecord) -> QueryResult:
            if not record.live or not self._service.leads:
                return QueryResult(
                    record.id, None, "no leader is available to query it" if record.live else "it is lost"
                )
            async with gate:
                return await self._asking.try_asking(record, selection)

        hosts = [
            record
            for record in ledger.participants.all()
            if (record.live or record.state == LOST) and wanted(record.shards)
        ]
        waiting = [
            QueryResult(
                part.participant,
                None,
                f"{part.shards or 'its agents'} wait for a host; `cleancut epoch state {part.epoch}` has them",
            )
            for part in ledger.state.suspended
            if wanted(part.shards)
        ]
        return [*await asyncio.gather(*map(ask, hosts)), *waiting]

    async def now(self, request: web.Request) -> web.Response:
        """Show an agent's current state, mailbox and timers. A sleeping agent is not woken.

        Query:
            field: Only this field.
            key: Only the entry with this key: a plain string, or any key as JSON.
            limit: Maximum number of entries of each map and list, up to 1,000. Default: 100.
            offset: Number of entries to skip.

        Returns:
            `participant.runtime.cluster.operators.live_agent.agent_now`, and ``participant`` (values beyond a megabyte
            in all are given as ``left_out_bytes``).

        Refusals:
            not-in-memory: The agent is asleep or has not started. Read a sleeping agent from the newest epoch.
        """
        query = ReadAgent(
            agent=checked_agent(request.match_info["agent"]),
            field=request.query.get("field"),
            key=request.query.get("key"),
            offset=query_number(request, "offset", 0, 1 << 40),
            limit=max(1, query_number(request, "limit", 100, CONSULT_ROWS_MAX)),
        )
        if not self._service.leads:
            return await self._asking.passed_on(request)
        record = self._asking.host_of(query.agent)
        return json_answer(document_of(record, await self._asking.ask(record, query)))

    async def message_types(self, request: web.Request) -> web.Response:
        """List the messages that an agent accepts, with their schemas. A sleeping agent is not woken.

        Returns:
            ``types``: a list of `participant.agents.interface.message_form`.
        """
        query = ReadAgent(agent=checked_agent(request.match_info["agent"]), limit=1, message_types=True)
        if not self._service.leads:
            return await self._asking.passed_on(request)
        record = self._asking.host_of(query.agent)
        answer = await self._asking.ask(record, query)
        return json_answer(document_of(record, answer))

    async def forget(self, request: web.Request) -> web.Response:
        """Delete an on-demand agent, with its state, timers, mailbox and dead letters.

        Returns:
            200, or 202 if it is not durable yet: ``agent``, ``forgotten``: false if there was no such agent, and
            ``durable``.
        """
        agent = checked_agent(request.match_info["agent"])
        if not self._service.leads:
            return await self._asking.passed_on(request, {})
        record = self._asking.host_of(agent)
        if agent in record.agents:
            hint = "only agents of hosts=[...] can be forgotten"
            raise ApiError(409, "declared", f"{agent} is declared by name in a program", hint)
        done = document_of(record, await self._asking.ask(record, ForgetAgent(agent=agent)))
        forgotten = bool(done.get("count"))
        durable = done.get("durable") is True
        if forgotten:
            # Omit the agent's name, which is often part of the data to be erased.
            self._service.events.record("agent-forgotten", time.time_ns() // 1_000_000, participant=record.id)
        return json_answer({"agent": agent, "forgotten": forgotten, "durable": durable}, status=200 if durable else 202)

    async def forget_matching(self, request: web.Request) -> web.Response:
        """Durably delete all on-demand agents that match a pattern.

        Body:
            pattern: Such as ``customer/test-*``. ``customer/*`` also retires a kind that nobody hosts. Required.
            dry_run: true: only list them.
            ended_ago_ms: Only workflows that have ended at least this long ago. 0: all that have ended.

        Returns:
            `ForgottenAgents`.

        Refusals:
            not-ready: Shards of the kind are moving, or have no running host. Some agents may be forgotten already.
        """
        if not self._service.leads:
            return await self._service.forward.pass_on(request, seconds_max=_FORGET_SECONDS_MAX)
        body = await read_object(request, {"pattern": str, "dry_run": bool, "ended_ago_ms": int})
        pattern = checked_pattern(body.get("pattern", ""))
        dry_run = body.get("dry_run", False)
        ended_ago_ms = body.get("ended_ago_ms")
        if ended_ago_ms is not None and not 0 <= ended_ago_ms < 2**63:
            raise ApiError(
                400, "bad-value", "ended_ago_ms is out of range", "give a duration, or 0 for all that have ended"
            )
        selection = ForgetMatching(pattern=pattern.text, dry_run=dry_run, ended_ago_ms=ended_ago_ms)
        ledger = self._service.ledger
        if pattern.kind in unhosted_kinds(ledger.state):
            if ended_ago_ms is not None:
                problem = f"no participant hosts {pattern.kind}, so it is not known which have ended"
                raise ApiError(409, "not-ready", problem, "start one that does")
            return await self._forget_kind(pattern, dry_run=dry_run)

        async def ask(record: ParticipantRecord, query: ForgetMatching) -> dict[str, Any]:
            return document_of(record, await self._asking.ask(record, query))

        version = ledger.state.topology.version
        hosts = [record for record in ledger.participants.all() if record.live and record.shards.count(pattern.kind)]
        hosted = sum(record.shards.count(pattern.kind) for record in hosts)
        if pattern.kind in placed_shards(ledger.state).kinds and hosted < SHARDS:
            problem = f"{SHARDS - hosted} shards of {pattern.kind} have no running host"
            raise ApiError(409, "not-ready", problem, "see `cleancut participants`, and try again")
        agents: list[str] = []
        for record in hosts:
            matches = await forget_all_pages(partial(ask, record), selection)
            agents += matches
            if matches and not dry_run:
                self._service.events.record("agent-forgotten", time.time_ns() // 1_000_000, participant=record.id)
        if ledger.state.topology.version != version:
            raise ApiError(409, "not-ready", "the hosts have changed, so agents may have been missed", "try again")
        return json_answer(msgspec.to_builtins(ForgottenAgents(sorted(agents), dry_run)))

    async def _forget_kind(self, pattern: AgentPattern, *, dry_run: bool) -> web.Response:
        service = self._service
        if pattern.text != whole_kind(pattern.kind):
            hint = f"start one that does, or forget the whole kind with --match '{pattern.kind}/*'"
            raise ApiError(409, "not-ready", f"no participant hosts {pattern.kind}", hint)
        try:
            agents = await forget_kind(service.driver, service.store, pattern.kind, dry_run=dry_run)
        except (Refused, StoreError) as error:
            raise ApiError(409, "not-ready", str(error), "see `cleancut status`, and try again") from None
        return json_answer(msgspec.to_builtins(ForgottenAgents(agents, dry_run, retires_kind=True)))


def _kind(request: web.Request) -> str:
    try:
        return check_name("agent kind", request.query["kind"]) if "kind" in request.query else ""
    except IllegalName as error:
        raise ApiError(400, "bad-value", str(error)) from None


def _is_timer(row: dict[str, Any]) -> bool:
    """Validate a timer row, since a participant's response may be malformed."""
    return type(row.get("at_ms")) is int and type(row.get("agent")) is str


def add_agent_routes(
    app: web.Application, service: RunningCoordinator, reader: LedgerReader, asking: OperatorRequests
) -> None:
    """Register the routes for agents and timers."""
    requests = AgentRequests(service, reader, asking)
    erasure = AgentErasure(service, asking)
    app.router.add_get("/v1/agents", requests.listed)
    app.router.add_get("/v1/timers", requests.timers)
    app.router.add_get("/v1/agents/{agent:.+}/state", requests.now)
    app.router.add_get("/v1/agents/{agent:.+}/message-types", requests.message_types)
    app.router.add_post("/v1/agents/{agent:.+}/forget", requests.forget)
    app.router.add_post("/v1/agents/{agent:.+}/erase", erasure.erase)
    app.router.add_post("/v1/agents/forget", requests.forget_matching)
    app.router.add_post("/v1/agents/erase", erasure.erase_matching)
