"""Receives watchdog reports, which keep a busy participant from being declared lost.

A watchdog is a participant's child process. It reports while the participant's event loop is too blocked to send
heartbeats.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from coordinator.leader.events import ParticipantBusy
from coordinator.runtime.http.access import PARTICIPANT_KEY
from coordinator.runtime.http.errors import ApiError, json_answer, read_body
from protocol.control.busy import Busy
from protocol.errors import printable
from protocol.keys import is_named

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.runtime.api.running import RunningCoordinator

PASS_ON_SECONDS_MAX: Final = 0.5
"""Short, because the watchdog sends this coordinator no new report until it has a response."""


def add_watchdog_route(app: web.Application, service: RunningCoordinator) -> None:
    """Add ``POST /v1/participant``. A follower passes it on, since a watchdog may know only a proxy's address."""

    async def busy(request: web.Request) -> web.Response:
        try:
            message = msgspec.json.decode(await read_body(request), type=Busy)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise ApiError(400, "bad-body", printable(error)) from None
        record = service.ledger.state.participants.get(message.participant)
        # A recovery worker runs inside another host, and authenticates with that host's token.
        host = record.stands_in if record is not None and record.live else ""
        names = message.participant, host or message.participant
        if not any(is_named(name, request.get(PARTICIPANT_KEY) or "*") for name in names):
            raise ApiError(403, "wrong-token", f"this token belongs to {request[PARTICIPANT_KEY]}")
        service.driver.hub.on_busy_report(message.participant)
        if service.leads and record is not None and record.live and record.boot_id == message.boot_id:
            service.driver.hub.busy(record.session, message)
            service.driver.feed(ParticipantBusy(session=record.session))
        elif service.leader_url is not None:
            with suppress(ApiError):  # the watchdog reports again shortly
                await service.forward.pass_on(request, seconds_max=PASS_ON_SECONDS_MAX)
        return json_answer({})

    service.driver.hub.still_sending = lambda session: service.driver.feed(ParticipantBusy(session=session))
    app.router.add_post("/v1/participant", busy)
