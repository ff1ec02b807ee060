"""Delays a coordinator's shutdown after SIGTERM until participants that were also signalled have left.

When a machine shuts down, all processes are signalled at once, but a participant needs a final epoch and therefore a
quorum. It announces its shutdown immediately in a heartbeat. Only the leader receives those, so a follower polls the
leader.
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

ANNOUNCE_SECONDS: Final = 0.5
"""Time for participants to announce their shutdown. It is the only delay if just the coordinator is restarted."""
STAY_SECONDS_MAX: Final = 30.0
"""Matches a participant's default shutdown timeout."""
_POLL_SECONDS: Final = 0.1
_ASK_SECONDS_MAX: Final = 2.0


async def wait_for_leaving_participants(service: RunningCoordinator, tls: ssl.SSLContext | None) -> None:
    """Wait until no participant that is shutting down still needs this coordinator.

    Args:
        service: The coordinator, which keeps running meanwhile.
        tls: Checks the certificate of an HTTPS leader; None uses the system trust store.
    """
    participants = service.ledger.participants
    loop = asyncio.get_running_loop()
    announced_by = loop.time() + ANNOUNCE_SECONDS
    logged = False
    with suppress(TimeoutError):
        async with asyncio.timeout(STAY_SECONDS_MAX):
            # While a member is lost no epoch commits, so nobody can leave.
            while (participants.live_count or service.driver.hub.ending) and not participants.lost_members():
                await asyncio.sleep(_POLL_SECONDS)
                if loop.time() < announced_by:
                    continue
                ending = service.driver.hub.ending if service.leads else await _ask_leader(service, tls)
                if not ending:
                    return
                if not logged:
                    logged = True
                    log.info(
                        "waiting for %s to leave before shutting down; a second signal exits immediately",
                        ", ".join(ending),
                    )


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
    except TimeoutError, aiohttp.ClientError, OSError, ValueError:
        return []
