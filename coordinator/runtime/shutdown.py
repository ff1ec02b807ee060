"""Keeps a coordinator up after SIGTERM while participants leave that got the signal, too.

A participant needs a last epoch, and so a quorum. When a machine shuts down, all get the signal at the same moment. A
participant says so at once, in a heartbeat. Only the leader hears that, so a follower asks the leader.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from coordinator.runtime.http.signed_requests import signer

if TYPE_CHECKING:
    import ssl

    from coordinator.runtime.api.running import RunningCoordinator

log = logging.getLogger("cleancut.service")

HEARING_SECONDS: Final = 0.5
"""Participants have so long to say that they end. A coordinator that is restarted alone loses no more than this."""
STAY_SECONDS_MAX: Final = 30.0
"""As long as a participant tries to leave, unless its program says otherwise."""
_LOOK_SECONDS: Final = 0.1
_ASK_SECONDS_MAX: Final = 2.0


async def see_participants_off(service: RunningCoordinator, tls: ssl.SSLContext | None) -> None:
    """Return when no participant that is ending needs this coordinator any more.

    Args:
        service: The coordinator, which works on meanwhile.
        tls: Checks the certificate of an HTTPS leader; None: as this machine does.
    """
    participants, loop = service.ledger.participants, asyncio.get_running_loop()
    heard_by, told = loop.time() + HEARING_SECONDS, False
    with suppress(TimeoutError):
        async with asyncio.timeout(STAY_SECONDS_MAX):
            # While a member is lost no epoch commits, so nobody can leave.
            while (participants.live_count or service.driver.hub.ending) and not participants.lost_members():
                await asyncio.sleep(_LOOK_SECONDS)
                if loop.time() < heard_by:
                    continue
                if not (ending := service.driver.hub.ending if service.leads else await _ask_leader(service, tls)):
                    return
                if not told:
                    told = True
                    log.info("ending after %s, which must leave first; a second signal ends at once", ", ".join(ending))


async def _ask_leader(service: RunningCoordinator, tls: ssl.SSLContext | None) -> list[str]:
    import aiohttp

    if service.leader_url is None:
        return []
    signed = (signer(service.keys.token("viewer")),)
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_ASK_SECONDS_MAX)) as session,
            session.get(
                f"{service.leader_url}/v1/status", middlewares=signed, ssl=tls or True, allow_redirects=False
            ) as answer,
        ):
            return list((await answer.json()).get("ending") or ())
    except (TimeoutError, aiohttp.ClientError, OSError, ValueError):
        return []
