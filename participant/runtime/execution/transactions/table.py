"""Finds or creates the table of transactional steps in an application's database.

On PostgreSQL, the first of these that exists is used:

    1. ``cleancut_steps`` on the search path, from version 0.5.0. A fleet's table of that name has other columns.
    2. ``cleancut_transactions`` on the search path. It is created if the role cannot have the next one.
    3. ``cleancut_transactions.steps``. Migration tools compare only the default schema, so they leave it alone.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from participant.runtime.execution.transactions.databases import Transaction

_FIND: Final = """
SELECT quote_ident(nspname) || '.' || relname, current_user
FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE EXISTS (SELECT FROM pg_attribute WHERE attrelid = pg_class.oid AND attname = 'result')
AND (
  relname IN ('cleancut_steps', 'cleancut_transactions') AND nspname = ANY(current_schemas(false))
  OR relname = 'steps' AND nspname = 'cleancut_transactions' AND has_schema_privilege(pg_namespace.oid, 'USAGE')
)
ORDER BY relname, array_position(current_schemas(false), nspname)
"""
_OWN_SCHEMA: Final = (
    "SELECT has_schema_privilege(oid, 'CREATE') FROM pg_namespace WHERE nspname = 'cleancut_transactions'"
)


class Table(NamedTuple):
    """How to reach the table, whatever search path and role a function has set."""

    name: str
    """Quoted, with its schema."""
    role: str | None
    """The role that found it. None on SQLite."""


async def find_table(transaction: Transaction) -> Table | None:
    """Return the table, if it exists."""
    if await transaction.is_sqlite():
        rows = await transaction.rows("SELECT name, NULL FROM sqlite_master WHERE name = 'cleancut_steps'")
    else:
        rows = await transaction.rows(_FIND)
    return Table(*rows[0]) if rows else None


async def create_table(transaction: Transaction) -> None:
    """Create the table. Several workers may do so at once."""
    name = "cleancut_steps"
    if not await transaction.is_sqlite():
        await transaction.execute("SELECT pg_advisory_xact_lock(hashtext('cleancut_transactions'))")
        name = "cleancut_transactions.steps" if await _get_own_schema(transaction) else "cleancut_transactions"
    await transaction.execute(
        f"CREATE TABLE IF NOT EXISTS {name} (id TEXT PRIMARY KEY, ledger TEXT, agent TEXT, result BYTEA)"
    )
    await transaction.execute(f"CREATE INDEX IF NOT EXISTS {name.rpartition('.')[2]}_agent ON {name} (agent)")


async def _get_own_schema(transaction: Transaction) -> bool:
    """Create the schema if the role may. Return whether it can create the table there."""
    if existing := await transaction.column(_OWN_SCHEMA):
        return all(existing)
    if not all(await transaction.column("SELECT has_database_privilege(current_database(), 'CREATE')")):
        return False
    await transaction.execute("CREATE SCHEMA IF NOT EXISTS cleancut_transactions")
    return True
