"""Notices that PostgreSQL keeps refusing a worker's login. The worker then ends, so that its platform restarts it.

A password in the URL or the environment cannot change while the process runs. Open connections outlast its rotation,
so any part of the worker may be the first to be refused: the log, the store, a sink or a step. The login is then tried
each second, until it is accepted or the server is unavailable.
"""

from __future__ import annotations

import asyncio
from typing import Final

from participant.runtime.base.threads import in_thread
from protocol.errors import StoreError
from protocol.postgres.connector import Connector
from protocol.postgres.logins import REFUSED_LOGINS

REFUSED_SECONDS: Final = 20.0
"""How long a login may be refused. A rotation changes the server's password a moment before the ``passfile``."""
_POLL_SECONDS: Final = 1.0
_REMEDY: Final = (
    "Start this worker again with a login that the server admits. To rotate a password without a restart, keep it in "
    "a file that the URL names with ?passfile="
)


async def wait_for_lasting_refusal(url: str) -> StoreError:
    """Return the error with which to end the worker. This connects only after another connection was refused."""
    connector = Connector(url, "database")
    examined = 0
    while True:
        await asyncio.sleep(_POLL_SECONDS)
        refusals = REFUSED_LOGINS[connector.login]
        if refusals == examined:
            continue
        examined = refusals
        if reason := await _stays_refused(connector):
            problem = f"the login has been refused for {REFUSED_SECONDS:g} s ({reason})"
            return StoreError("open", connector.where, f"{problem}. {_REMEDY}")


async def _stays_refused(connector: Connector) -> str:
    clock = asyncio.get_running_loop().time
    deadline = clock() + REFUSED_SECONDS
    while True:
        reason = await in_thread(connector.try_login)
        if not reason or clock() >= deadline:
            return reason
        await asyncio.sleep(_POLL_SECONDS)
