"""Checks the HTTP API by reading raw requests and responses on the wire.

* I48: under a strict lease, a host accepts no input and returns no reply once another host runs the agent in a later
  incarnation.
* P10: the server never responds with status 500, and never rejects a request of Cleancut's own client as malformed.
"""

from __future__ import annotations

import json
import re
from functools import partial
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from simulations.cluster.participant import ParticipantProcess
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.cluster.api.connections import Endpoint
    from simulations.cluster.cluster import SimulatedCluster

INVALID_CREDENTIAL: Final = "a-stranger"
"""An access token that the cluster never issued."""
_REQUEST: Final = re.compile(rb"((?:GET|POST|PUT|DELETE) /\S*) HTTP/1\.1\r\n")
_TOKEN: Final = re.compile(rb'"token":"([^"]+)"')
_FOR_AGENT: Final = re.compile(r"\w+ /v1/agents/(.+)/(messages|replies)\b")


class RequestOracle:
    """The oracle's state for one run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self.logs: dict[str, list[str]] = {}
        """Input id -> the participants that reported having logged it."""
        self.tokens: list[str] = []
        """Idempotency keys of the inputs, in order of arrival."""

    def arrived(self, server: Endpoint, data: bytes) -> Callable[[bytes], None] | None:
        """If `data` starts a request, return a callback that checks the first bytes of the response."""
        if (head := _REQUEST.match(data)) is None:
            return None
        request = head[1].decode()
        self.tokens += (token.decode() for token in _TOKEN.findall(data))
        match = _FOR_AGENT.match(request) if isinstance(server, ParticipantProcess) else None
        successor = (
            self._successor(server, unquote(match[1])) if match and isinstance(server, ParticipantProcess) else ""
        )
        return partial(self._answered, server, request, successor, INVALID_CREDENTIAL.encode() in data)

    def _successor(self, process: ParticipantProcess, agent: str) -> str:
        """Return the host that runs this agent in a later incarnation, or "" if there is none."""
        for other in self._cluster.processes.values():
            later = other.alive and other.member and other.machine.incarnation > process.machine.incarnation
            if later and other.machine.router.is_here(agent):
                return other.name
        return ""

    def _answered(self, server: Endpoint, request: str, successor: str, has_bad_token: bool, response: bytes) -> None:  # noqa: FBT001 - bound by `partial`
        cluster = self._cluster
        status = int(response[9:12])
        body = response.partition(b"\r\n\r\n")[2]
        cluster.trace.note(server.now, server.name, "Answered", f"{request}: {status} {body[:200]!r}", response[9:12])
        wrong_status = status != 401 if has_bad_token else status in {400, 401, 403}
        if status == 500 or wrong_status:
            server.loop.fail(Violation("P10", f"{server.name} answers {request} with {status}: {body[:300]!r}"))
        is_input = request.startswith("POST /v1/agents/") and "/messages" in request
        if is_input and status < 300:
            cluster.probes.hit(
                "http.taken_at_host" if isinstance(server, ParticipantProcess) else "http.taken_by_leader"
            )
            receipt = json.loads(body)
            if receipt.get("position") and receipt["participant"] not in self.logs.setdefault(receipt["message"], []):
                self.logs[receipt["message"]].append(receipt["participant"])
        if not successor:
            return
        assert isinstance(server, ParticipantProcess), "only hosts have successors"
        assert server.driver is not None, "it serves"
        if status == 421:
            cluster.probes.hit("http.refused_by_former_host")
        elif (status < 300 if is_input else status == 200) and server.driver.lease.lease.rule == "strict":
            text = f"{server.name} answers {request} with {status}, though {successor} had got that agent before"
            server.loop.fail(Violation("I48", text))
