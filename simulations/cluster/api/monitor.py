"""A monitoring client that reads random API endpoints on any coordinator, and occasionally sends a harmless command.

During the fault phase any error response is acceptable, but no request may hang. After it, every read endpoint must
succeed (property P10). `simulations.oracles.views` checks the content of the responses.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import quote

import aiohttp

from simulations.cluster.api.clients import ClientProcess
from simulations.oracles.delivery.requests import INVALID_CREDENTIAL
from simulations.oracles.views import ViewOracle
from simulations.world.event_queue import SECOND
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.cluster.cluster import SimulatedCluster

_ANSWER_SECONDS: Final = 150
"""The check of a restore may take 105 s, and a frozen coordinator wakes when the faults end."""
_LAST_ATTEMPTS: Final = 5
"""A participant may be found lost, or a leader replaced, even after the faults have ended."""


class Request(NamedTuple):
    """A request template, with the check for its response."""

    line: str
    """Method and path. Placeholders: an agent, a recent idempotency key, the newest epoch, two committed epochs."""
    check: Callable[[ViewOracle, Any], None] | None = None
    body: dict[str, object] | None = None
    refusals: tuple[str, ...] = ()
    """Codes that a healthy cluster may answer with."""


_GONE: Final = ("no-agent", "not-connected", "not-in-memory")
_DAMAGED: Final = ("object-missing", "object-corrupt", "refused")
VIEWS: Final = (
    Request("GET /v1/status", ViewOracle.status),
    Request("GET /v1/status?fresh=1", ViewOracle.status),
    Request("GET /v1/doctor", ViewOracle.doctor),
    Request("GET /healthz"),
    Request("GET /metrics"),
    Request("GET /v1/coordinators"),
    Request("GET /v1/participants", ViewOracle.members),
    Request("GET /v1/topology", ViewOracle.members),
    Request("GET /v1/incarnations"),
    Request("GET /v1/policy"),
    Request("GET /v1/savepoints"),
    Request("GET /v1/rules"),
    Request("GET /v1/keys"),
    Request("GET /v1/audit"),
    Request("GET /v1/epochs?fresh=1", ViewOracle.epochs),
    Request("GET /v1/epochs/{newest}?fresh=1", ViewOracle.epoch),
    Request("GET /v1/epochs/{newest}/why?fresh=1"),
    Request("GET /v1/agents"),
    Request("GET /v1/agents?busy=1"),
    Request("GET /v1/timers"),
    Request("GET /v1/agents/{agent}/state", refusals=_GONE),
    Request("GET /v1/agents/{agent}/history", refusals=(*_GONE, "no-turn-log")),
    Request("GET /v1/tasks/p1-1", refusals=("no-history", "no-task")),
    Request("GET /v1/tasks", refusals=("no-history",)),
    Request("GET /v1/graph"),
)
LISTINGS: Final = (
    Request("GET /v1/questions", ViewOracle.listing),
    Request("GET /v1/effects", ViewOracle.listing),
    Request("GET /v1/effects?in_doubt=1", ViewOracle.listing),
    Request("GET /v1/dead-letters", ViewOracle.listing),
)
STORED: Final = (
    Request("GET /v1/epochs/{epoch}/manifest?fresh=1"),
    Request("GET /v1/epochs/{epoch}/agents?fresh=1", ViewOracle.stored_agents),
    Request("GET /v1/epochs/{epoch}/state?fresh=1&agent={agent}", ViewOracle.stored_state, refusals=("no-agent",)),
    Request("GET /v1/epochs/{epoch}/state?fresh=1&agent={agent}&limit=2&offset=1", refusals=("no-agent",)),
    Request("GET /v1/epochs/{epoch}/changes/{since}?fresh=1&agent={agent}", refusals=("no-agent", "not-committed")),
    Request("GET /v1/epochs/{epoch}/channels?fresh=1"),
    Request("GET /v1/epochs/{epoch}/work?fresh=1&timers=1"),
    Request("POST /v1/epochs/{epoch}/verify?fresh=1", ViewOracle.verified),
    Request("POST /v1/epochs/{epoch}/check"),
)
COMMANDS: Final = (
    Request("POST /v1/epochs", ViewOracle.epoch, {"reason": "an onlooker is curious"}),
    Request("POST /v1/epochs/{epoch}/pin", body={"name": "seen"}),
    Request("DELETE /v1/savepoints/seen"),
    Request("POST /v1/store/gc", body={"dry_run": True, "keep_last": 1}),
    Request("POST /v1/keys", body={"name": "guest", "role": "viewer"}),
    Request("POST /v1/keys/guest/renew"),
    Request("POST /v1/keys/guest/revoke"),
    Request("POST /v1/dead-letters/retry", body={"ids": ["0" * 32]}),
)
_INPUT_QUERIES: Final = (
    Request("GET /v1/inputs/{token}?wait=1s"),
    Request("GET /v1/streams/{token}?wait=1s"),
    Request("GET /v1/streams/{token}?wait=0s"),
    Request("GET /v1/inputs/{token}"),
)
_HOST_METRICS: Final = Request("GET /metrics")
_EVENTS: Final = Request("GET /v1/events?since=0")
_UNAUTHORIZED: Final = Request("GET /v1/whoami")


class MonitoringClient(ClientProcess):
    """The monitoring client. Its connections get no faults, so a missing response is a server bug."""

    spared = True

    def __init__(self, cluster: SimulatedCluster, tokens: list[str]) -> None:
        super().__init__(cluster, "onlooker")
        self._tokens = tokens

    async def send_random_request(self) -> None:
        """Send one random request."""
        kinds = (
            VIEWS,
            VIEWS,
            LISTINGS,
            LISTINGS,
            STORED,
            STORED,
            COMMANDS,
            _INPUT_QUERIES,
            (_EVENTS, _UNAUTHORIZED, _HOST_METRICS),
        )
        async with self._session() as session:
            await self._send(session, self.random.pick(self.random.pick(kinds)))

    def check_views(self) -> None:
        """Check, at the end of the run, that all earlier requests complete and every read endpoint works.

        Raises:
            Violation: P10.
        """
        cluster = self.cluster
        if cluster.lost_threads:
            # A verification waits for its thread for ten minutes, and others wait for the verification.
            for task in self.unfinished:
                self.loop.call_soon(task.cancel)
        stored = STORED if cluster.oracles.history.committed and not cluster.lost_threads else ()
        self.enter(self.run, self._read_all((*VIEWS, *LISTINGS, *stored, _EVENTS)))
        if not cluster.world.run(cluster.world.now + 2 * _ANSWER_SECONDS * SECOND, until=lambda: not self.unfinished):
            raise LivenessViolation("P10", "API reads did not complete after all faults ended")

    async def _read_all(self, requests: tuple[Request, ...]) -> None:
        async def read(request: Request) -> None:
            code = ""
            for _ in range(_LAST_ATTEMPTS):
                code = await self._send(session, request)
                if code in {"", *request.refusals} or (code in _DAMAGED and self.cluster.store.spoiled.originals):
                    return
                await asyncio.sleep(1)
            raise LivenessViolation("P10", f"{request.line} is refused after all faults ended: {code}")

        # Read concurrently: simulating the cluster's background work for longer would cost more than the requests.
        async with self._session() as session:
            await asyncio.gather(*map(read, requests))
        self.cluster.probes.hit("view.all_read")

    @staticmethod
    def _session() -> aiohttp.ClientSession:
        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(),
        )

    def _fill_placeholders(self, line: str) -> str:
        history = self.cluster.oracles.history
        random = self.random
        committed = [number for number, state in history.states.items() if state == "committed"][-2:] or [1]
        hosted = [str(host.id) for process in self.cluster.processes.values() for host in process.hosts]
        agent = quote(random.pick(hosted or ["nobody/here"]), safe="")
        token = quote(random.pick(self._tokens[-3:] or ["none"]), safe="")
        return line.format(
            token=token, newest=max(history.states, default=1), epoch=committed[-1], since=committed[0], agent=agent
        )

    async def _send(self, session: aiohttp.ClientSession, request: Request) -> str:
        """Send a request to a random server and check the response. Return the error code, or "" on success."""
        cluster = self.cluster
        line = self._fill_placeholders(request.line)
        at_host = request is _HOST_METRICS and cluster.options.listens and cluster.workload.has_external_effects
        at_host &= not cluster.keys.separate  # then a host takes only tickets, which the customers' clients fetch
        name, (method, path) = self.random.pick(cluster.participants if at_host else cluster.log.names), line.split()
        token = INVALID_CREDENTIAL if request is _UNAUTHORIZED else cluster.keys.token("operator")
        oracle = ViewOracle(cluster, f"{line} at {name}")
        headers = {"Authorization": f"Bearer {token}"}
        try:
            async with (
                asyncio.timeout(_ANSWER_SECONDS),
                session.request(method, f"http://{name}:1{path}", json=request.body, headers=headers) as response,
            ):
                if request is _EVENTS and response.ok:
                    await self._follow(response, oracle)
                    return ""
                body = await response.read()
        except aiohttp.ClientError:
            return "not-reached"
        except TimeoutError:
            if cluster.lost_threads:
                return "not-reached"  # see `check_views`
            raise LivenessViolation("P10", f"{line} at {name} has no answer after {_ANSWER_SECONDS} s") from None
        if not response.ok:
            return str(json.loads(body).get("error", {}).get("code", response.status))
        if request.check is not None:
            request.check(oracle, json.loads(body))
        return ""

    async def _follow(self, response: aiohttp.ClientResponse, oracle: ViewOracle) -> None:
        events = []
        with suppress(TimeoutError):
            async with asyncio.timeout(0.1 if self.cluster.healing else 2):
                async for line in response.content:
                    if line.startswith(b"data: "):
                        events.append(json.loads(line[6:]))  # noqa: PERF401 - the timeout ends the loop
        oracle.events(events)
