"""``POST /v1/gaps/close`` (`protocol.control.gaps`)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.leader.events import CommandRequested
from coordinator.ledger.commands import CloseGapCommand
from coordinator.runtime.api.operations import demand
from coordinator.runtime.driver import REQUEST_SECONDS_MAX
from coordinator.runtime.http.errors import ApiError, json_answer, read_object

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.runtime.api.running import RunningCoordinator


class GapRequests:
    """The handler."""

    def __init__(self, service: RunningCoordinator) -> None:
        self._service = service

    async def close(self, request: web.Request) -> web.Response:
        """Close a [gap](docs/reference/disasters.md#gaps). From now on, a step that no effect ledger knows is done.

        Body:
            gap: Its name, as the alert gives it. Required.

        Returns:
            ``gap``: that name, ``duplicate``: whether it was closed already, ``closed``: the names of closed gaps, and
            ``open``: those that the coordinators or a participant still treat as open.

        Refusals:
            no-gap: No alert names this gap.
        """
        body, service = await read_object(request, {"gap": str}), self._service
        if "gap" not in body:
            raise ApiError(400, "bad-value", "gap is missing", "the alert `gap` has its name")
        if not service.leads:
            return await service.forward.pass_on(request, body=body)
        name, driver = body["gap"], service.driver
        duplicate = name in service.ledger.state.gaps.closed
        # A name that is closed ahead of a loss would hide it.
        if not duplicate and name not in (known := self._open()):
            hint = (
                f"open: {', '.join(known)}" if known else "the coordinators and the participants that run know of none"
            )
            raise ApiError(404, "no-gap", f"there is no gap {name[:80]!a}", hint)
        command = CloseGapCommand(gap=name)
        demand(await driver.ask(lambda asked: CommandRequested(request=asked, command=command), REQUEST_SECONDS_MAX))
        if driver.remember is not None:
            await driver.remember()
        closed = list(service.ledger.state.gaps.closed)
        return json_answer({"gap": name, "duplicate": duplicate, "closed": closed, "open": self._open()})

    def _open(self) -> list[str]:
        ledger, hub = self._service.ledger, self._service.driver.hub
        names = set() if ledger.state.gaps.open is None else {ledger.state.gaps.open.name}
        for record in ledger.participants.all():
            if record.live and not isinstance(reported := hub.alerts_of(record.session), str):
                names.update(each.gap for each in reported.listed if each.gap)
        return sorted(names)
