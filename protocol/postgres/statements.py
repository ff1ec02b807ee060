"""SQL that all users of a database share. No I/O."""

from __future__ import annotations

from typing import Final

# ruff: noqa: S608 - statements are made of constants

UNSAFE: Final = """CASE
  WHEN current_setting('fsync') = 'off' AND coalesce(current_setting('neon.timeline_id', true), '') = '' THEN 'fsync'
  WHEN current_setting('synchronous_commit') = 'off' THEN 'synchronous_commit' ELSE '' END"""
"""Yields the setting that would lose commits, if any. On Neon, commits go to its own storage, so fsync is irrelevant.
"""
ASYNC_REPLICAS: Final = """
SELECT FROM pg_stat_replication
WHERE pid NOT IN (SELECT active_pid FROM pg_replication_slots WHERE active AND slot_type = 'logical')
AND (current_setting('synchronous_standby_names') = '' OR current_setting('synchronous_commit') = 'local') LIMIT 1"""
"""Has a row if a standby is connected and commits wait for none."""
SETUP_LOCK: Final = "pg_advisory_xact_lock(hashtext('cleancut_logs'))"
"""Held while a schema or tables are created."""
_OUR_RELATIONS: Final = """relname ^@ 'cleancut_'
  AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = current_schema())"""
STANDBY: Final = "it is a standby, which may lack commits: specify the primary"


class FrequentStatement(str):
    """A statement that is worth preparing, and whose plan is good whatever size the tables have."""

    __slots__ = ()


def create_tables_sql(last_table: str, definitions: str) -> str:
    """A statement that runs `definitions` unless the first schema of the ``search_path`` has `last_table`.

    Many may run it at once. It revokes what default privileges have granted to other roles on the new tables.
    """
    # Query the catalog table: the catalog cache misses tables that others created while this waited for the lock.
    exists = f"EXISTS (SELECT FROM pg_tables WHERE schemaname = current_schema() AND tablename = '{last_table}')"
    return f"""
DO $schema$ DECLARE existing oid[]; granted record; BEGIN
IF current_schema() IS NULL THEN
  RAISE invalid_schema_name USING MESSAGE = format('its search_path, %s, has no schema that exists and that it may use',
    current_setting('search_path')), \
HINT = format('run CREATE SCHEMA ... AUTHORIZATION %I, or GRANT USAGE, CREATE ON SCHEMA ... TO %I',
    current_user, current_user);
ELSIF {exists} THEN
  RETURN;
ELSIF NOT has_schema_privilege(current_schema(), 'CREATE') THEN
  RAISE insufficient_privilege USING MESSAGE = 'it may not make its tables',
    HINT = format('run GRANT CREATE ON SCHEMA %I TO %I, or give it a schema of its own', \
current_schema(), current_user);
END IF;
PERFORM {SETUP_LOCK};
IF {exists} THEN RETURN; END IF;
existing := ARRAY(SELECT oid FROM pg_class WHERE {_OUR_RELATIONS});
{definitions.strip().removesuffix(";")};
FOR granted IN
  SELECT DISTINCT oid::regclass AS relation, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') AS grantee_name
  FROM pg_class, aclexplode(relacl) WHERE {_OUR_RELATIONS} AND oid <> ALL(existing) AND grantee <> relowner
LOOP
  EXECUTE format('REVOKE ALL ON %s FROM %s', granted.relation, granted.grantee_name);
END LOOP;
END $schema$""".replace("%", "%%")


def loses_commits(setting: str) -> str:
    """Return the error message for a setting reported by `UNSAFE`."""
    where = "in its settings" if setting == "fsync" else "there, or for this role with ALTER ROLE ... SET"
    return f"the server runs with {setting}=off, so a crash would lose what was acknowledged: set {setting}=on {where}"
