"""Routes that move shards between running hosts, for maintenance or by load."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

import msgspec

from coordinator.leader.events import CommandRequested
from coordinator.leader.load_plan import loads_after, plan_moves
from coordinator.ledger.balancing import movable_agents
from coordinator.ledger.commands import CordonCommand, ReserveCommand
from coordinator.runtime.api import views
from coordinator.runtime.api.operations import require_accepted
from coordinator.runtime.driver import REQUEST_SECONDS_MAX
from coordinator.runtime.http.errors import ApiError, json_answer, read_object

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.ledger import ParticipantRecord
    from coordinator.runtime.api.running import RunningCoordinator


class RebalancedHost(msgspec.Struct):
    """What a rebalancing changes at one host."""

    participant: str
    """Its id."""
    load: float
    """Seconds of turns per second."""
    load_after: float
    """The predicted load."""
    swapped: int
    """How many shards it gives away. It gets as many."""


class RebalancePlan(msgspec.Struct):
    """The moves of a rebalancing."""

    dry_run: bool
    """Whether this is only a preview."""
    moves: int
    """How many shards move."""
    hosts: list[RebalancedHost]
    """Those that have shards and are not drained."""


class BalancingRequests:
    """Handlers for draining and rebalancing."""

    def __init__(self, service: RunningCoordinator) -> None:
        self._service = service

    async def drain(self, request: web.Request) -> web.Response:
        """Start to [move all agents off a participant](docs/reference/on-demand.md#draining-a-host), and keep them off.

        Returns:
            `views.participant`, and ``moving``: its named agents that another participant can run.

        Refusals:
            last-host: No other participant can take one of its kinds.
        """
        if not self._service.leads:
            return await self._service.forward.pass_on(request)
        record = await self._cordon(request.match_info["participant"], cordoned=True)
        moving = movable_agents(self._service.ledger.state, record)
        return json_answer(views.participant(record, self._service.live) | {"moving": list(moving)})

    async def undrain(self, request: web.Request) -> web.Response:
        """Give a drained participant its share of the shards again.

        Returns:
            `views.participant`.
        """
        if not self._service.leads:
            return await self._service.forward.pass_on(request)
        record = await self._cordon(request.match_info["participant"], cordoned=False)
        return json_answer(views.participant(record, self._service.live))

    async def rebalance(self, request: web.Request) -> web.Response:
        """Start to [move shards by their load](docs/reference/on-demand.md#rebalancing-by-load).

        Body:
            dry_run: true: only report the plan.

        Returns:
            `RebalancePlan`.
        """
        service = self._service
        if not service.leads:
            return await service.forward.pass_on(request)
        body = await read_object(request, {"dry_run": bool})
        dry_run = body.get("dry_run", False)
        balancer = service.driver.leader.balancer
        hosts = balancer.measured(service.clock.now())
        if isinstance(hosts, str):
            raise ApiError(409, "not-ready", f"the load is not known: {hosts}", "try again in ten seconds")
        moves = plan_moves(hosts)
        if moves and not dry_run:
            await self._commit(balancer.command(moves))
        after = loads_after(hosts, moves)
        swapped = Counter(move.source for move in moves)
        rows = [RebalancedHost(name, host.total, after[name], swapped[name]) for name, host in hosts.items()]
        return json_answer(msgspec.to_builtins(RebalancePlan(dry_run, len(moves), rows)))

    async def _cordon(self, name: str, *, cordoned: bool) -> ParticipantRecord:
        service = self._service
        if name not in service.ledger.state.participants:
            hint = "`cleancut participants` lists them"
            raise ApiError(404, "no-participant", f"there is no participant {name[:80]!a}", hint)
        await self._commit(CordonCommand(participant=name, cordoned=cordoned))
        return service.ledger.state.participants[name]

    async def _commit(self, command: CordonCommand | ReserveCommand) -> None:
        ask = self._service.driver.ask
        require_accepted(await ask(lambda asked: CommandRequested(request=asked, command=command), REQUEST_SECONDS_MAX))


def add_balancing_routes(app: web.Application, service: RunningCoordinator) -> None:
    """Register the routes for draining and rebalancing."""
    requests = BalancingRequests(service)
    app.router.add_post("/v1/participants/{participant}/drain", requests.drain)
    app.router.add_post("/v1/participants/{participant}/undrain", requests.undrain)
    app.router.add_post("/v1/participants/rebalance", requests.rebalance)
