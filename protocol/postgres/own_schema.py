"""Decides which schema has Cleancut's tables when the URL names none. No I/O.

Migration tools drop unknown tables from ``public``, and REST gateways expose it, so a new cluster gets the schema
``cleancut``. A ``search_path`` that leads anywhere but ``public`` counts as the user's choice, because that is how
roles and poolers keep clusters apart. Existing tables stay where they are.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from protocol.postgres.statements import SETUP_LOCK

# ruff: noqa: S608 - statements are made of constants

NAME: Final = "cleancut"
_COMMENT: Final = "Used by Cleancut when its URL names no schema"
_OUR_TABLES: Final = """SELECT FROM pg_tables
  WHERE tablename IN ('cleancut_cluster', 'cleancut_logs', 'cleancut_objects')"""
SURVEY: Final = f"""
SELECT pg_backend_pid(), current_schema()::text,
  EXISTS ({_OUR_TABLES} AND schemaname = ANY(current_schemas(false)) AND schemaname <> '{NAME}'),
  EXISTS ({_OUR_TABLES} AND schemaname = '{NAME}'),
  obj_description(oid, 'pg_namespace') IS NOT DISTINCT FROM '{_COMMENT}',
  has_schema_privilege(oid, 'USAGE') IS TRUE, has_schema_privilege(oid, 'CREATE') IS TRUE
FROM (SELECT) AS one LEFT JOIN pg_namespace ON nspname = '{NAME}'"""
CREATE: Final = f"""
DO $schema$ DECLARE grantee_name text; BEGIN
PERFORM {SETUP_LOCK};
IF EXISTS (SELECT FROM pg_namespace WHERE nspname = '{NAME}') THEN RETURN; END IF;
CREATE SCHEMA {NAME};
COMMENT ON SCHEMA {NAME} IS '{_COMMENT}';
FOR grantee_name IN
  SELECT DISTINCT coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') FROM pg_namespace, aclexplode(nspacl)
  WHERE nspname = '{NAME}' AND grantee <> nspowner
LOOP
  EXECUTE 'REVOKE ALL ON SCHEMA {NAME} FROM ' || grantee_name;
END LOOP;
EXCEPTION WHEN insufficient_privilege THEN RETURN;
END $schema$"""
"""Does nothing if the role may not create a schema. Many may run it at once."""


class Survey(NamedTuple):
    """The result of `SURVEY`, under the role's own ``search_path``."""

    backend_pid: int
    current_schema: str | None
    tables_in_path: bool
    tables_in_own: bool
    created_by_cleancut: bool
    may_use: bool
    may_create: bool

    @property
    def is_final(self) -> bool:
        """False while another process may still create a cluster in either schema."""
        return self.current_schema != "public" or self.tables_in_path or self.tables_in_own

    @property
    def uses_own(self) -> bool:
        """Whether statements belong in the schema `NAME`."""
        if self.current_schema != "public":
            return False
        if self.tables_in_path:
            # If both have tables, keep the older choice. `CREATE` only runs while the path has none.
            return self.tables_in_own and self.created_by_cleancut
        return self.tables_in_own or (self.may_use and self.may_create)
