"""The group of coordinators in the API: who is in it, and orders to add or remove one."""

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
    """Add them."""
    group = Group(service, reader)
    app.router.add_get("/v1/coordinators", group.coordinators)
    app.router.add_put("/v1/coordinators/{id}", group.add)
    app.router.add_delete("/v1/coordinators/{id}", group.remove)


class Group:
    """The handlers."""

    def __init__(self, service: RunningCoordinator, reader: LedgerReader) -> None:
        self._service = service
        self._reader = reader

    async def coordinators(self, request: web.Request) -> web.Response:
        """The coordinators of the group.

        Returns:
            ``coordinators``: a list of ``id``, ``address`` (of its API), ``raft``, ``role`` (``voter``, ``joining`` or ``leaving``), ``up``, ``leader`` and ``applied``. ``removals``: how often each id was removed, which is the generation that its next certificate needs.
        """
        if (answer := await self._reader.of_leader(request)) is not None:
            return answer
        await self._reader.fresh(request)
        return self._listed()

    async def add(self, request: web.Request) -> web.Response:
        """[Add a coordinator](docs/reference/coordinators.md). It is ``joining`` until it has caught up. Asking twice does no harm.

        Body:
            raft: ``host:port`` where the other coordinators reach it. Required.
            http: ``host:port`` of its API. Required.

        Returns:
            As ``GET /v1/coordinators``.

        Refusals:
            exists: The id or an address belongs to another coordinator.
            one-at-a-time: Another newcomer has not caught up yet.
            too-many: The group has seven coordinators.
            no-raft-port: The only coordinator lacks its certificate, or cannot listen for others.
            no-address: A coordinator's settings do not say where a newcomer reaches it.
            one-folder: The coordinator is part of a program.
        """
        service = self._service
        if not service.leads:
            return await service.forward.pass_on(request)
        body = await read_object(request, {"raft": str, "http": str})
        raft, http = (parse_address(key, body.get(key, "")) for key in ("raft", "http"))
        if raft == http or not (raft.is_target and http.is_target):
            raise ApiError(400, "bad-value", "raft and http are two addresses that others can connect to")
        return await self._change(request, Seat(raft=str(raft), http=str(http)))

    async def remove(self, request: web.Request) -> web.Response:
        """[Remove a coordinator](docs/reference/coordinators.md). It is ``leaving`` for a moment. Asking twice does no harm.

        A leader that is to go steps down and answers 503. Ask again then.

        Returns:
            As ``GET /v1/coordinators``.

        Refusals:
            last-coordinator: No other one votes.
            would-lose-quorum: Too many of the others are down or behind.
            one-folder: The coordinator is part of a program.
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
