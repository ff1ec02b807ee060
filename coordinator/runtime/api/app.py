"""Builds the HTTP application and implements its basic reads.

Writes are in `operations`, epoch contents in `stored_epochs`.

A coordinator serves reads from its own replica of the ledger (the replicated cluster metadata). After startup it
responds 503 ``not-ready`` until it has caught up. The replica may still lag later; ``?fresh=1`` waits on a read
barrier, so that the response includes everything committed before the request. Heartbeat ages and epoch phases are not
replicated, so reads that need them go to the leader, if there is one. The `Cleancut-Leader` header shows whether the
leader produced a response.
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Awaitable, Callable
from importlib import resources
from typing import TYPE_CHECKING, Any, Final

from aiohttp import web

from coordinator.leader.blame import why
from coordinator.runtime.api import views
from coordinator.runtime.api.agent_messages import add_ingest_routes
from coordinator.runtime.api.agent_search import AgentSearch
from coordinator.runtime.api.agents import add_agent_routes
from coordinator.runtime.api.alerts import ClusterAlerts, add_alert_metrics
from coordinator.runtime.api.balancing import add_balancing_routes
from coordinator.runtime.api.blocked_turns import add_blocked_turn_routes
from coordinator.runtime.api.dead_letters import add_dead_letter_routes
from coordinator.runtime.api.gaps import GapRequests
from coordinator.runtime.api.group import add_group_routes
from coordinator.runtime.api.health import (
    add_health_metrics,
    cluster_checks,
    elections,
    failed_checks,
    has_quorum,
)
from coordinator.runtime.api.history import add_history_routes
from coordinator.runtime.api.keys import KeyRequests, add_key_routes
from coordinator.runtime.api.ledger_reader import LedgerReader
from coordinator.runtime.api.limits import add_limit_metrics, add_limit_routes
from coordinator.runtime.api.metrics import RAFT_HELP, Exposition
from coordinator.runtime.api.operations import add_write_routes
from coordinator.runtime.api.operator_requests import add_consult_routes
from coordinator.runtime.api.own_checks import OwnChecks
from coordinator.runtime.api.page import add_page
from coordinator.runtime.api.participant_metrics import participant_metrics
from coordinator.runtime.api.quantities import QuantityRequests, add_quantity_metrics
from coordinator.runtime.api.restore_check import add_check_routes
from coordinator.runtime.api.retention import StoreCollection, retention_status
from coordinator.runtime.api.rules import add_rule_routes
from coordinator.runtime.api.sources import add_source_metrics, add_source_routes
from coordinator.runtime.api.stored_epochs import add_stored_routes
from coordinator.runtime.api.tasks import add_task_routes
from coordinator.runtime.api.through_leader import LeaderRouter
from coordinator.runtime.api.undo import add_undo_routes
from coordinator.runtime.api.watchdogs import add_watchdog_route
from coordinator.runtime.api.work import add_work_route
from coordinator.runtime.http.access import ROLE_KEY, AccessCounts, access_middleware, name_of
from coordinator.runtime.http.audit import Audit
from coordinator.runtime.http.command_log import CommandLog
from coordinator.runtime.http.errors import (
    BODY_BYTES_MAX,
    errors_middleware,
    json_answer,
    query_flag,
    query_number,
)
from coordinator.runtime.http.integers import integers_middleware
from coordinator.runtime.http.leader_client import LEADER
from coordinator.runtime.http.plain_posts import in_middlewares
from protocol.control.same_version import OTHER_RELEASE_HEADER, PROTOCOL_HEADER, PROTOCOL_VERSION, UNHEARD_HEADER
from protocol.version import __version__

if TYPE_CHECKING:
    from coordinator.runtime.api.running import RunningCoordinator

log = logging.getLogger("cleancut.api")

_OPENAPI: Final = resources.files("coordinator.runtime.api") / "openapi.json"
"""``make docs`` writes it from the routes."""
EPOCHS_LISTED_MAX: Final = 1_000


class Api:
    """Read-only handlers."""

    def __init__(self, service: RunningCoordinator, reader: LedgerReader, own: OwnChecks) -> None:
        self._service = service
        self._own = own
        self._reader = reader
        self._alerts = ClusterAlerts(service)

    async def status(self, request: web.Request) -> web.Response:
        """The cluster at a glance.

        Returns:
            `views.status`, and ``waiting``: `coordinator.runtime.participants.waiting_agents.WaitingAgents.document`,
            and ``alerts``: `coordinator.runtime.participants.alerts.alerts`. Both are null if no leader answers.
            So are ``work``: the unfinished messages by substate, as in ``GET /v1/work``, and ``needs_people``:
            `coordinator.runtime.api.alerts.needs_people`.
            ``restarts``: a list of `coordinator.runtime.api.alerts.restart` for participants that log their turns, the
            slowest first. ``takeover``: `coordinator.runtime.api.takeover.takeover`; null unless several participants
            log their turns. ``ending``: the participants that are leaving because of a signal. ``retention``:
            `coordinator.runtime.api.retention.retention_status`. ``elections``:
            `coordinator.runtime.api.health.elections`, null with one coordinator. ``quorum``: whether most coordinators
            are reached, and one leads. ``problems``: a list of `coordinator.runtime.api.health.check`, empty if all is
            well. ``sources``: `coordinator.runtime.api.sources.SourceList`, null if no leader answers.
            ``expiries``: a list of `coordinator.runtime.api.expiry.expiry`, the 100 most urgent of each kind.
            ``coordinator_checks``: a list of `coordinator.runtime.api.health.check`, of the store, the journal's disk
            and the audit log. ``caught_up``: whether this coordinator has caught up since its start.
        """
        await self._own.probe_store_if_due()
        answer = await self._reader.of_leader(request)
        if answer is None:
            await self._reader.fresh(request)
            return json_answer(self._status({}))
        return json_answer(self._status(json.loads(answer.text or ""))) if answer.status == 200 else answer

    def _status(self, of_leader: dict[str, Any]) -> dict[str, Any]:
        """Add the health verdict to the leader's status, or to the local status if `of_leader` is empty."""
        service = self._service
        document = of_leader or views.status(
            service.ledger,
            service.live,
            coordinators=service.coordinators(),
            leader=service.leader_id,
            version=__version__,
            sealed_for=service.sealed_for,
        ) | self._alerts.here() | {
            "ending": service.driver.hub.ending,
            "retention": retention_status(service),
            "elections": self._elections(),
        }
        document |= {
            "caught_up": service.caught_up,
            "coordinator_checks": self._own.checks(of_leader.get("coordinator_checks", [])),
            "expiries": self._own.expiries(of_leader.get("expiries", [])),
        }
        quorum = has_quorum(document) and document["leader"] is not None
        return {**document, "quorum": quorum, "problems": failed_checks(document)}

    def _elections(self) -> dict[str, Any] | None:
        """Count recent elections. None for a single coordinator, which elects itself at every start."""
        service = self._service
        alone = len(service.coordinators()) == 1
        return None if alone else elections(service.events.since(0)[1], time.time_ns() // 1_000_000)

    async def incarnations(self, request: web.Request) -> web.Response:
        """Rollbacks, newest first.

        Returns:
            `views.incarnations`.
        """
        await self._reader.fresh(request)
        return json_answer(views.incarnations(self._service.ledger))

    async def participants(self, request: web.Request) -> web.Response:
        """List all known participants, including those that have left or are lost.

        Returns:
            ``participants``: a list of `views.participant`, each with
            `coordinator.runtime.participants.waiting_agents.WaitingAgents.participant` if it is there.
        """
        if (answer := await self._reader.of_leader(request)) is not None:
            return answer
        await self._reader.fresh(request)
        document = views.participants(self._service.ledger, self._service.live)
        if self._service.leads:
            for row in document["participants"]:
                if row["ended_at"] is None:
                    row.update(self._service.driver.hub.waiting.participant(row["session"]))
        return json_answer(document)

    async def topology(self, request: web.Request) -> web.Response:
        """Members and channels.

        Returns:
            `views.topology`.
        """
        await self._reader.fresh(request)
        return json_answer(views.topology(self._service.ledger))

    async def epochs(self, request: web.Request) -> web.Response:
        """Epochs, newest first.

        Query:
            named: 1: only savepoints.
            limit: Page size, up to 1,000. Default: 50.
            before: Only epochs with a lower number. 0: from the newest.

        Returns:
            ``epochs``: a list of `views.epoch_short`. ``more``: whether there are older ones.
        """
        await self._reader.fresh(request)
        named = query_flag(request, "named")
        limit = max(1, query_number(request, "limit", 50, EPOCHS_LISTED_MAX))
        before = query_number(request, "before", 0, 1 << 62)
        if self._service.ledger.epochs.open() and (answer := await self._reader.of_leader(request)) is not None:
            return answer
        return json_answer(
            views.epochs(self._service.ledger, self._service.live, limit=limit, before=before, named=named)
        )

    async def epoch(self, request: web.Request) -> web.Response:
        """Show the details of one epoch.

        Returns:
            `views.epoch_full`.
        """
        await self._reader.fresh(request)
        record = self._reader.record(request)
        if record.open and (answer := await self._reader.of_leader(request)) is not None:
            return answer
        return json_answer(views.epoch_full(record, self._service.live, self._service.ledger))

    async def savepoints(self, request: web.Request) -> web.Response:
        """Epochs that are named and kept.

        Returns:
            ``savepoints``: a list of `views.savepoint`, by name.
        """
        await self._reader.fresh(request)
        return json_answer(views.savepoints(self._service.ledger))

    async def why(self, request: web.Request) -> web.Response:
        """Explain what an epoch waited for.

        Returns:
            `coordinator.leader.blame.why`.
        """
        await self._reader.fresh(request)
        record = self._reader.record(request)
        # Only the leader knows the phase of a participant that has not reported yet, and what has delayed a commit.
        if record.abort is None and (answer := await self._reader.of_leader(request)) is not None:
            return answer
        service = self._service
        explanation = service.driver.leader.why(record.epoch, service.clock.now()) if service.leads else None
        return json_answer(explanation if explanation is not None else why(record))

    async def policy(self, request: web.Request) -> web.Response:
        """The policy in force.

        Returns:
            The [settings of the policy](docs/reference/settings.md#policy) and the
            [rules of retention](docs/reference/storage.md#rules-of-retention).
        """
        await self._reader.fresh(request)
        return json_answer(views.policy(self._service.ledger))

    async def events(self, request: web.Request) -> web.StreamResponse:
        """Stream cluster events as server-sent events.

        The first event is ``stream`` and identifies the coordinator's process. ``gap`` reports how many events were
        missed. Sequence numbers are local to each coordinator.

        Returns:
            A stream. Each event has ``seq``, ``kind``, ``at_ms`` and fields specific to its kind.
        """
        self._reader.require_ready()
        following = asyncio.create_task(self._alerts.follow(request), name="alerts of the leader")
        try:
            return await self._service.events.serve(request)
        finally:
            following.cancel()

    async def whoami(self, request: web.Request) -> web.Response:
        """Who the token belongs to.

        Returns:
            ``role``, and ``name``: empty for a token without one.
        """
        return json_answer({"role": request[ROLE_KEY], "name": name_of(request)})

    async def health(self, _: web.Request) -> web.Response:
        """Readiness check: 200 if this coordinator is ready, otherwise 503.

        Returns:
            ``ready``, and ``reasons``: a list of sentences.
        """
        reasons = self._service.unready()
        return json_answer({"ready": not reasons, "reasons": reasons}, status=503 if reasons else 200)

    async def doctor(self, request: web.Request) -> web.Response:
        """Run diagnostic checks on the cluster, the store, the disk and the credentials.

        Returns:
            ``ok``, and ``checks``: a list of ``name``, ``ok``, ``detail`` and ``hint``.
        """
        await self._own.probe_store()
        checks = cluster_checks(self._status(await self._alerts.status_of_leader(request)))
        return json_answer({"checks": checks, "ok": all(result["ok"] for result in checks)})

    async def metrics(self, request: web.Request) -> web.Response:
        """Metrics for Prometheus.

        Returns:
            Text. Each metric has a line that explains it.
        """
        await self._own.probe_store_if_due()
        out = self._exposition(self._status(await self._alerts.status_of_leader(request)))
        add_limit_metrics(out, self._service)
        add_source_metrics(out, self._service)
        add_quantity_metrics(out, self._service.ledger)
        measure = getattr(self._service, "measure", None)  # only an embedded coordinator has one
        more = b"" if measure is None else participant_metrics(await measure())
        return web.Response(body=out.text().encode() + more, headers={"Content-Type": Exposition.CONTENT_TYPE})

    async def openapi(self, _: web.Request) -> web.Response:
        """This API as an OpenAPI 3.1 document.

        Returns:
            The document.
        """
        return web.Response(body=await asyncio.to_thread(_OPENAPI.read_bytes), content_type="application/json")

    def _exposition(self, status: dict[str, Any]) -> Exposition:
        service = self._service
        ledger = service.ledger
        driver = service.driver
        state = ledger.state
        out = Exposition()
        out.gauges("build_info", "Version of this build.", "version", {__version__: 1})
        out.gauge("ready", "1 if this coordinator is ready.", int(not service.unready()))
        out.gauge("leader", "1 if this coordinator leads.", int(service.leads))
        out.gauge("term", "Newest term in the ledger.", state.term)
        out.gauge("topology_version", "Version of the current topology.", state.topology.version)
        out.gauge("topology_members", "Members of the current topology.", len(state.topology.members))
        out.counter("epochs_committed_total", "Epochs committed, ever.", state.committed_count)
        out.counter("epochs_aborted_total", "Epochs aborted, ever.", state.aborted_count)
        out.gauge("incarnation", "Generation of the cluster; every rollback begins the next one.", state.incarnation)
        out.gauge("recovery_stopped", "1 if automatic recovery has stopped.", int(bool(state.stopped)))
        out.gauge("epochs_open", "Epochs that are neither committed nor aborted.", len(ledger.epochs.open()))
        out.gauge("epoch_newest", "Newest epoch started.", state.epoch)
        out.gauge("epoch_committed", "Newest epoch committed.", state.committed)
        out.gauge("savepoints", "Names of epochs that are kept.", len(state.savepoints))
        out.gauge("epoch_failures_in_a_row", "Aborts since the last commit.", state.failures)
        newest = ledger.epochs.newest_committed()
        if newest is not None:
            out.gauge("epoch_committed_timestamp_seconds", "When the last epoch committed.", newest.ended_at / 1e9)
            out.gauge("epoch_duration_seconds", "How long the last committed epoch took.", newest.duration_ns / 1e9)
            out.gauge("epoch_state_bytes", "State in the last committed epoch.", newest.state_bytes)
            out.gauge("epoch_new_bytes", "Bytes written for the last committed epoch.", newest.new_bytes)
            out.gauge("epoch_in_flight", "In-flight messages in the last committed epoch.", newest.in_flight)
        by_state = {"joining": 0, "member": 0, "leaving": 0, "lost": 0, "left": 0}
        for record in ledger.participants.listed():
            by_state[record.state] = by_state.get(record.state, 0) + 1
        out.gauges("participants", "Participants by state.", "state", by_state)
        add_health_metrics(out, status)
        add_alert_metrics(out, status.get("alerts"))
        out.gauge("control_connections_open", "Open control connections.", driver.hub.open_count)
        out.counters("control_connections_total", "Control connections and what ended them.", "what", driver.hub.counts)
        out.counters("requests_refused_total", "Requests refused, by cause.", "cause", service.access.refused)
        out.counters("inputs_total", "Outside input over the API, by outcome.", "what", driver.hub.ingests.counts)
        out.counter(
            "connections_turned_away_total", "Connections over the limit.", service.listener.rejected_connections
        )
        out.gauges("machine", "State of the leader's machine.", "what", driver.leader.statistics())
        out.counters("driver_total", "What the leader's driver did.", "what", driver.counts)
        out.gauge("epochs_kept", "Epochs that can be restored.", len(ledger.retirement.kept()))
        out.counters(
            "collector_total", "Rounds of the collector, and what they removed.", "what", driver.collecting.counts
        )
        out.gauge("store_threads_busy", "Store operations in progress.", driver.store_threads_busy)
        for name, value in sorted(service.raft_numbers().items()):
            out.gauge(f"raft_{name}", RAFT_HELP.get(name, f"{name} of the Raft group."), value)
        return out


PLAIN_POST_KEY: Final = web.AppKey[Callable[[web.Request], Awaitable[web.StreamResponse]]]("plain_post")
"""The route for input with all its middleware, for `coordinator.runtime.http.plain_posts.PlainPosts`."""


def build_app(service: RunningCoordinator) -> web.Application:
    """Build the application: all routes, with middleware for auditing, errors and access control."""

    async def add_cluster_headers(_: web.Request, response: web.StreamResponse) -> None:
        """Add the headers to every response, including a participant's WebSocket handshake."""
        response.headers.setdefault(LEADER, "1" if service.leads else "0")
        response.headers.setdefault(PROTOCOL_HEADER, str(PROTOCOL_VERSION))
        if urls := service.coordinator_urls():
            response.headers.setdefault("Cleancut-Coordinators", ",".join(urls))
        response.headers.setdefault("X-Content-Type-Options", "nosniff")

    async def serve_participant(request: web.Request) -> web.StreamResponse:
        """Serve a control connection, or just tell a participant that is starting what it must know first."""
        if request.query.get("only") != "durability":
            return await service.driver.hub.serve(request)
        policy = service.ledger.state.policy if service.caught_up else None
        durability = "unknown" if policy is None else policy.durability
        leader = service.driver.leader
        members = {OTHER_RELEASE_HEADER: leader.other_release, UNHEARD_HEADER: leader.unheard}
        headers = {"Cleancut-Durability": durability, "Cache-Control": "no-store"}
        return web.Response(status=204, headers=headers | {name: member for name, member in members.items() if member})

    hosts = {service.config.http.host, *service.config.hosts}
    hosts |= {service.config.member(name).http.host for name in service.config.members}
    service.access = AccessCounts()
    reader = LedgerReader(service)
    audit = Audit(service.store, service.keys, writes=service.keeps_audit)
    command_log = CommandLog(service.config.id, audit.refused, audit)
    keys = KeyRequests(service, reader, audit)
    app = web.Application(
        client_max_size=BODY_BYTES_MAX,
        middlewares=[
            command_log.around,
            errors_middleware(log),
            access_middleware(service.keys, hosts, service.access, named=keys.tokens),
            command_log.ahead,
            integers_middleware,
        ],
    )
    app.on_response_prepare.append(add_cluster_headers)
    app.on_cleanup.append(lambda _: keys.close())
    own = OwnChecks(service, keys)
    app.on_cleanup.append(lambda _: own.close())
    api = Api(service, reader, own)
    app.router.add_get("/healthz", api.health)
    app.router.add_get("/metrics", api.metrics)
    app.router.add_get("/v1/openapi.json", api.openapi)
    app.router.add_get("/v1/status", api.status)
    app.router.add_get("/v1/participants", api.participants)
    app.router.add_get("/v1/topology", api.topology)
    app.router.add_get("/v1/incarnations", api.incarnations)
    app.router.add_get("/v1/epochs", api.epochs)
    app.router.add_get("/v1/epochs/{epoch}", api.epoch)
    app.router.add_get("/v1/epochs/{epoch}/why", api.why)
    app.router.add_get("/v1/savepoints", api.savepoints)
    app.router.add_get("/v1/policy", api.policy)
    app.router.add_get("/v1/doctor", api.doctor)
    app.router.add_get("/v1/events", api.events)
    app.router.add_get("/v1/whoami", api.whoami)
    app.router.add_get("/v1/participant", serve_participant)
    add_watchdog_route(app, service)
    app.router.add_post("/v1/store/gc", StoreCollection(service).collect)
    add_group_routes(app, service, reader)
    add_stored_routes(app, service, reader)
    add_write_routes(app, service, reader)
    router = LeaderRouter(service, reader)
    messages = add_ingest_routes(app, router, service.driver)
    add_undo_routes(app, router, messages)
    post = in_middlewares(messages.post, app.middlewares)

    async def post_with_headers(request: web.Request) -> web.StreamResponse:
        response: web.StreamResponse = await post(request)
        await add_cluster_headers(request, response)
        return response

    app[PLAIN_POST_KEY] = post_with_headers
    add_check_routes(app, service, reader)
    asking = add_consult_routes(app, service)
    add_history_routes(app, service, asking)
    add_task_routes(app, service)
    add_agent_routes(app, service, reader, asking)
    search = AgentSearch(service, reader)
    app.router.add_post("/v1/agents/find", search.find)
    app.router.add_post("/v1/agents/shares", search.shares)
    add_dead_letter_routes(app, service, asking)
    add_blocked_turn_routes(app, service, asking)
    add_key_routes(app, keys)
    app.router.add_post("/v1/gaps/close", GapRequests(service).close)
    add_rule_routes(app, service, reader)
    app.router.add_get("/v1/quantities", QuantityRequests(service, reader).quantities)
    add_limit_routes(app, service, reader)
    add_balancing_routes(app, service)
    add_source_routes(app, service, reader)
    add_work_route(app, service, reader)
    add_page(app)
    return app
