"""The table ``cleancut_steps`` in an application's database, with one row for each committed transactional step.

The row commits with the application's rows, so it tells for certain whether the step has happened. It is inserted
first. A second attempt, such as that of a worker that replaces a frozen one, therefore waits on the primary key until
the first has committed or rolled back.

A row is needed as long as the effect ledger has its step, and is deleted after that.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import TYPE_CHECKING, Any, Final, TypeVar

from participant.runtime.base.threads import in_thread
from participant.runtime.execution.transactions.databases import Database, Transaction, run_blocking
from protocol.errors import describe

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Coroutine

T = TypeVar("T")

log = logging.getLogger("cleancut.participant.steps")

_CREATE: Final = (
    "CREATE TABLE IF NOT EXISTS cleancut_steps (id TEXT PRIMARY KEY, ledger TEXT, agent TEXT, result BYTEA)",
    "CREATE INDEX IF NOT EXISTS cleancut_steps_agent ON cleancut_steps (agent)",
)
_INSERT: Final = "INSERT INTO cleancut_steps (id, ledger, agent) VALUES (:id, :ledger, :agent) ON CONFLICT DO NOTHING"
_DELETE: Final = "DELETE FROM cleancut_steps WHERE id = :id"
_PAGE_ROWS: Final = 500
_PAUSE_SECONDS_MAX: Final = 5.0


class StepRecords:
    """The table in one database."""

    def __init__(self, database: Database) -> None:
        self.database = database
        self._has_table = False
        self._swept_through = ""

    async def run_once(self, row: dict[str, str], work: Callable[[Any], Awaitable[bytes]]) -> bytes:
        """Call `work` in a transaction unless the step has committed before, and return its encoded result.

        If this raises, the attempt has not committed.
        """
        is_committing = False
        try:
            await self._create_table()
            async with self.database.begin() as transaction:
                if (recorded := await _claim(transaction, row)) is not None:
                    return recorded
                result = await work(transaction.handle)
                statement = "UPDATE cleancut_steps SET result = :result WHERE id = :id"
                await transaction.execute(statement, id=row["id"], result=result)
                is_committing = True
        except Exception:
            self._has_table = False  # an application's tests may drop all tables
            # A deferred constraint and a lost connection both fail the commit, but the latter may have succeeded.
            if is_committing and (recorded := await self._confirm(row)) is not None:
                return recorded
            raise
        return result

    async def look_up(self, step_id: str) -> bytes | None:
        """Return a step's encoded result, or None if it has not committed."""
        return await self._from_loop(self._find(step_id))

    async def _find(self, step_id: str) -> bytes | None:
        await self._create_table()
        async with self.database.begin() as transaction:
            # Unlike a query, an insert waits for a commit that is in progress.
            recorded = await _claim(transaction, {"id": step_id, "ledger": "", "agent": ""})
            if recorded is None:
                await transaction.execute(_DELETE, id=step_id)
        return recorded

    async def _confirm(self, row: dict[str, str]) -> bytes | None:
        """Find out whether a commit has succeeded, however long the database is unavailable."""
        pause = 0.05
        while True:
            try:
                return await self._find(row["id"])
            except Exception as error:  # noqa: BLE001 - each driver has its own errors
                log.warning("agent %s waits for its database to confirm a commit: %s", row["agent"], describe(error))
                pause = min(2 * pause, _PAUSE_SECONDS_MAX)
                if self.database.is_async:
                    await asyncio.sleep(pause)
                else:
                    time.sleep(pause)  # noqa: ASYNC251 - a blocking database runs in a thread

    async def _create_table(self) -> None:
        if self._has_table:
            return
        async with self.database.begin() as transaction:
            # Look first, so that a role without CREATE can use a table that a migration has made.
            if not await _table_exists(transaction):
                if not transaction.is_sqlite:
                    await transaction.execute("SELECT pg_advisory_xact_lock(hashtext('cleancut_steps'))")
                for statement in _CREATE:
                    await transaction.execute(statement)
        self._has_table = True

    async def expire(self, ledger: str, is_needed: Callable[[str], Awaitable[bool]]) -> None:
        """Delete rows that are no longer needed. It stops at a page with few of them, and continues there next time."""
        while True:
            condition = f"id > :after ORDER BY id LIMIT {_PAGE_ROWS}"
            ids = await self._from_loop(self._select(ledger, condition, after=self._swept_through))
            self._swept_through = ids[-1] if len(ids) == _PAGE_ROWS else ""
            expired = [step_id for step_id in ids if not await is_needed(step_id)]
            if expired:
                await self._from_loop(self._delete(expired))
            if len(expired) < _PAGE_ROWS // 4 or not self._swept_through:
                return

    async def erase(
        self, ledger: str, agent: str, erased: Collection[str], is_needed: Callable[[str], Awaitable[bool]]
    ) -> None:
        """Delete an erased agent's rows. Those of a new agent with its name stay."""
        ids = await self._from_loop(self._select(ledger, "agent = :agent", agent=agent))
        if unwanted := [step_id for step_id in ids if step_id in erased or not await is_needed(step_id)]:
            await self._from_loop(self._delete(unwanted))

    async def _select(self, ledger: str, condition: str, **parameters: str) -> list[str]:
        async with self.database.begin() as transaction:
            if not await _table_exists(transaction):
                return []
            statement = f"SELECT id FROM cleancut_steps WHERE ledger = :ledger AND {condition}"  # noqa: S608 - constants
            return await transaction.column(statement, ledger=ledger, **parameters)

    async def _delete(self, ids: list[str]) -> None:
        async with self.database.begin() as transaction:
            for step_id in ids:
                await transaction.execute(_DELETE, id=step_id)

    async def _from_loop(self, work: Coroutine[Any, Any, T]) -> T:
        return await (work if self.database.is_async else in_thread(run_blocking, work))


async def _claim(transaction: Transaction, row: dict[str, str]) -> bytes | None:
    """Insert a step's row. If it exists, return its result instead."""
    if await transaction.column(f"{_INSERT} RETURNING id", **row):
        return None
    (result,) = await transaction.column("SELECT result FROM cleancut_steps WHERE id = :id", id=row["id"])
    return bytes(result)


async def _table_exists(transaction: Transaction) -> bool:
    if transaction.is_sqlite:
        return bool(await transaction.column("SELECT 1 FROM sqlite_master WHERE name = 'cleancut_steps'"))
    return all(await transaction.column("SELECT to_regclass('cleancut_steps') IS NOT NULL"))
