"""The databases of this process's ``@transaction`` functions, for retention and erasure."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from protocol.errors import Refused, describe

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection

    from participant.runtime.execution.transactions.records import StepRecords

log = logging.getLogger("cleancut.participant.steps")

TABLES: Final[dict[tuple[object, bool], StepRecords]] = {}
"""By the decorator's argument, and whether its function is async."""


async def expire_records(ledger: str, is_needed: Callable[[str], Awaitable[bool]]) -> None:
    """Delete the rows whose steps have left an effect ledger. A failure is retried at the next call."""
    for table in list(TABLES.values()):
        try:
            await table.expire(ledger, is_needed)
        except Exception as error:  # noqa: BLE001 - each driver has its own errors
            log.warning("old records of @transaction cannot be deleted now: %s", describe(error))


async def erase_records(
    ledger: str, agents: Collection[str], erased: Collection[str], is_needed: Callable[[str], Awaitable[bool]]
) -> None:
    """Delete the rows of erased agents. Raises `Refused` if a database is unavailable."""
    for table in list(TABLES.values()):
        try:
            for agent in sorted(agents):
                await table.erase(ledger, agent, erased, is_needed)
        except Exception as error:  # noqa: BLE001 - each driver has its own errors
            raise Refused("refused", f"its records of @transaction cannot be deleted now: {describe(error)}") from None
