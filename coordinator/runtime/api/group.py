"""Routes that list, add and remove the members of the coordinators' Raft group."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.config import parse_address
from coordinator.runtime.http.errors import ApiError, json_answer, read_object
from coordinator.runtime.raft.seats import Seat
from protocol.errors import Refused
from protocol.ids import coordinator_id

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.runtime.api.ledger_reader import LedgerReader
    from coordinator.runtime.api.running import RunningCoordinator


def add_group_routes(app: web.Application, service: RunningCoordinator, reader: LedgerReader) -> None:
    """Register the routes under ``/v1/coordinators``."""
    group = Group(service, reader)
    app.router.add_get("/v1/coordinators", group.coordinators)
    app.router.add_put("/v1/coordinators/{id}", group.add)
    app.router.add_delete("/v1/coordinators/{id}", group.remove)


class Group:
    """Handlers for Raft membership."""

    def __init__(self, service: RunningCoordinator, reader: LedgerReader) -> None:
        self._service = service
        self._reader = reader

    async def coordinators(self, request: web.Request) -> web.Response:
        """The coordinators of the group.

        Returns:
            ``coordinators``: a list of ``id``, ``address`` (of its API), ``raft``, ``role`` (``voter``, ``joining`` or
            ``leaving``), ``up``, ``leader`` and ``applied``. ``removals``: how often each id was removed, which is the
            generation that its next certificate needs.
        """
        if (answer := await self._reader.of_leader(request)) is not None:
            return answer
        await self._reader.fresh(request)
        return self._listed()

    async def add(self, request: web.Request) -> web.Response:
        """[Add a coordinator](docs/reference/clusters.md#adding-and-removing-coordinators). Idempotent.

        It is ``joining`` until it has caught up.

        Body:
            raft: ``host:port`` where the other coordinators reach it. Required.
            http: ``host:port`` of its API. Required.

        Returns:
            As ``GET /v1/coordinators``.

        Refusals:
            exists: The id or an address belongs to another coordinator.
            one-at-a-time: Another new coordinator has not caught up yet.
            too-many: The group has seven coordinators.
            no-raft-port: The only coordinator lacks its certificate, or cannot listen for others.
            no-address: A coordinator has no configured address that the new one could connect to.
            one-folder: The coordinator is embedded in an application.
        """
        service = self._service
        if not service.leads:
            return await service.forward.pass_on(request)
        body = await read_object(request, {"raft": str, "http": str})
        raft, http = (parse_address(key, body.get(key, "")) for key in ("raft", "http"))
        if raft == http or not (raft.is_target and http.is_target):
            raise ApiError(400, "bad-value", "raft and http must be two different addresses that others can connect to")
        return await self._change(request, Seat(raft=str(raft), http=str(http)))

    async def remove(self, request: web.Request) -> web.Response:
        """[Remove a coordinator](docs/reference/clusters.md#adding-and-removing-coordinators). Idempotent.

        It is briefly ``leaving``. If it is the leader, it steps down and responds 503. Repeat the request in that case.

        Returns:
            As ``GET /v1/coordinators``.

        Refusals:
            last-coordinator: It is the only voter.
            would-lose-quorum: Too many of the others are down or behind.
            one-folder: The coordinator is embedded in an application.
        """
        if not self._service.leads:
            return await self._service.forward.pass_on(request)
        return await self._change(request, None)

    async def _change(self, request: web.Request, seat: Seat | None) -> web.Response:
        try:
            await self._service.change_group(coordinator_id(request.match_info["id"]), seat)
        except Refused as refusal:
            if refusal.code == "changing":
                raise ApiError(503, "changing", str(refusal), "try again in a second") from None
            raise
        return self._listed()

    def _listed(self) -> web.Response:
        return json_answer({"coordinators": self._service.coordinators(), "removals": self._service.removals()})
