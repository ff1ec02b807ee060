"""The route that closes a gap: a period whose step records may be missing (`protocol.control.gaps`).

A gap is a period in which steps may have run that no effect ledger records, for example after a restore from a backup.
Until an operator closes it, a missing record does not prove that a step has not run.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.leader.events import CommandRequested
from coordinator.ledger.commands import CloseGapCommand
from coordinator.runtime.api.operations import require_accepted
from coordinator.runtime.driver import REQUEST_SECONDS_MAX
from coordinator.runtime.http.errors import ApiError, json_answer, read_object

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.runtime.api.running import RunningCoordinator


class GapRequests:
    """Handler for ``POST /v1/gaps/close``."""

    def __init__(self, service: RunningCoordinator) -> None:
        self._service = service

    async def close(self, request: web.Request) -> web.Response:
        """Close a [gap](docs/reference/disasters.md#gaps). Steps that no effect ledger records will then run normally.

        Body:
            gap: Its name, as the alert gives it. Required.

        Returns:
            ``gap``: that name, ``duplicate``: whether it was closed already, ``closed``: the names of closed gaps, and
            ``open``: those that the coordinators or a participant still treat as open.

        Refusals:
            no-gap: No alert names this gap.
        """
        body = await read_object(request, {"gap": str})
        service = self._service
        if "gap" not in body:
            raise ApiError(400, "bad-value", "gap is missing", "the alert `gap` has its name")
        if not service.leads:
            return await service.forward.pass_on(request, body=body)
        name = body["gap"]
        driver = service.driver
        duplicate = name in service.ledger.state.gaps.closed
        # Closing a gap in advance would hide a later data loss.
        if not duplicate and name not in (known := self._open()):
            hint = f"open: {', '.join(known)}" if known else "no coordinator or running participant reports an open gap"
            raise ApiError(404, "no-gap", f"there is no gap {name[:80]!a}", hint)
        command = CloseGapCommand(gap=name)
        require_accepted(
            await driver.ask(lambda asked: CommandRequested(request=asked, command=command), REQUEST_SECONDS_MAX)
        )
        if driver.flush_ledger_copy is not None:
            await driver.flush_ledger_copy()
        closed = list(service.ledger.state.gaps.closed)
        return json_answer({"gap": name, "duplicate": duplicate, "closed": closed, "open": self._open()})

    def _open(self) -> list[str]:
        ledger = self._service.ledger
        hub = self._service.driver.hub
        names = set() if ledger.state.gaps.open is None else {ledger.state.gaps.open.name}
        for record in ledger.participants.all():
            if record.live and not isinstance(reported := hub.alerts_of(record.session), str):
                names.update(alert.gap for alert in reported.listed if alert.gap)
        return sorted(names)
